"""Device and host memory of low-communication training with default options, measured on the tests' fake GPU.

The device should need at most 2 extra bytes per parameter.
"""

from __future__ import annotations

import importlib
import tempfile
from pathlib import Path

from benchmarks.common.results import Header, Outputs
from geartrain.pool.server import serve

STREAM = "local_sgd:period=2,fragments=2,split_tensors=true,delay=1,codec=int2"
DDP = "ddp:codec=int4,error_feedback=true"
STRATEGIES = {"embedding": ["local_sgd:period=1", STREAM, "powersgd"], "layers": [DDP]}


def memory(quick: bool) -> Outputs:
    gpu_memory = importlib.import_module("tests.strategies.gpu_memory")  # the tests have no type annotations
    width = 16 if quick else 1000
    yield Header("model", "strategy", "device", "predicted", "pinned on the host", "predicted on the host")
    for kind, strategies in STRATEGIES.items():
        model = gpu_memory.Model(kind, width)
        results = zip(
            strategies, gpu_memory.measure(model, strategies), gpu_memory.predict(model, strategies), strict=True
        )
        for strategy, measured, predicted in results:
            values = (measured.device, predicted.device, measured.host, predicted.host)
            yield (kind, f"`{strategy}`", *(f"{value:.2f}" for value in values))
        if quick:
            return

    model = gpu_memory.Model("embedding", width)
    for strategy in (STREAM, DDP):
        with tempfile.TemporaryDirectory() as folder, serve("127.0.0.1:0", Path(folder), min_nodes=2):
            [measured] = gpu_memory.measure(
                model, [strategy], invite=str(Path(folder, "invite")), capacity=32 * model.numel
            )
        yield (
            "embedding, elastic job on a small GPU",
            f"`{strategy}`",
            f"{measured.device:.2f}",
            "-",
            f"{measured.host:.2f}",
            "-",
        )
