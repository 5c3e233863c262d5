"""Simulate records of modded-nanogpt, which are compiled with `torch.compile`, and compare with their logs.

    git clone https://github.com/KellerJordan/modded-nanogpt FOLDER
    python -m benchmarks compiled-scripts --input FOLDER

Each log begins with its script. The only edit is a shorter validation, which is not timed. The tokens are random. The
measured time is the median of the early steps, since later ones have longer attention windows.

The constants for compiled code in `geartrain.simulator.graph.framework_overhead` were chosen on the records marked
"fit".
"""

from __future__ import annotations

import contextlib
import io
import re
import statistics
import tempfile
from itertools import pairwise
from pathlib import Path

import numpy as np
from geartrain.user_scripts.result import ScriptRun

import geartrain as gt
from benchmarks.common.results import Header, Outputs

FIT = (
    "track_1_short/2024-10-18_PyTorch25/d4bfb25f",
    "track_1_short/2024-11-08_CastBf16/a833bed8",
    "track_1_short/2024-12-10_MFUTweaks/04df8c70",
    "track_1_short/2025-01-04_SoftCap/31d6c427",
    "track_1_short/2025-01-26_BatchSize/0bdd5ee9",
)
HELD_OUT = (
    "track_1_short/2024-10-14_ModernArch/dabaaddd",
    "track_1_short/2024-11-10_UNetDoubleLr/c87bb826",
    "track_1_short/2024-11-19_FlexAttention/8384493d",
    "track_1_short/2025-01-16_Sub3Min/1d3bd93b",
    "track_1_short/2025-05-25_EvenFasterReduce/6ae86d05",
    "track_2_medium/2025-02-08_WeightDecay/b01743db",
    "track_3_optimization/results/1bd8db7a",
)
_END_OF_DOCUMENT = 50256
_MEAN_DOCUMENT_TOKENS = 700


def write_tokens(folder: Path) -> None:
    """Write a shard of random documents for training, and one for validation."""
    random = np.random.default_rng(0)
    tokens = random.integers(_END_OF_DOCUMENT, size=6 << 20, dtype=np.uint16)
    tokens[random.random(len(tokens)) < 1 / _MEAN_DOCUMENT_TOKENS] = _END_OF_DOCUMENT
    header = np.zeros(256, dtype=np.int32)
    header[:3] = 20240520, 1, len(tokens)
    data = folder / "data/fineweb10B"
    data.mkdir(parents=True)
    (folder / "logs").mkdir()  # some records expect it
    for name in ("train_000001", "val_000000"):
        (data / f"fineweb_{name}.bin").write_bytes(header.tobytes() + tokens.tobytes())


def measured_step_time(log: str) -> float:
    """Return the median seconds per step from step 20 to 60 or, in a log of few steps, to the fourth line."""
    times = {}
    for step, time, unit in re.findall(r"^step:(\d+)/.*train_time:([\d.]+)(m?s)", log, re.MULTILINE):
        if int(step) >= 20:
            times.setdefault(int(step), float(time) * (1e-3 if unit == "ms" else 1.0))
    early = [item for index, item in enumerate(times.items()) if item[0] <= 60 or index < 4]
    return statistics.median((end - begin) / (last - first) for (first, begin), (last, end) in pairwise(early))


def simulate_log(log: str, folder: Path) -> ScriptRun:
    """Simulate the script of a log on eight H100s, in a folder with `write_tokens`'s shards."""
    script = next(part for part in re.split(r"={100}\n", log) if "import torch" in part)
    script = re.sub(r"(val_tokens.*= )(10485760|20 \* 524288)", r"\g<1>2097152", script)
    (folder / "train.py").write_text(script)
    with contextlib.chdir(folder), contextlib.redirect_stdout(io.StringIO()):
        return gt.simulate("train.py", gpu="h100", workers=8, shapes_only=True, repeatable=True, steps=3)


def step_time_errors(repository: Path, quick: bool) -> Outputs:
    yield Header("record", "use", "step (ms)", "published", "error", "in the range")
    with tempfile.TemporaryDirectory() as folder:
        write_tokens(Path(folder))
        for record in (*FIT, *HELD_OUT)[: 1 if quick else None]:
            log = next((repository / "records").glob(f"{record}*.txt")).read_text()
            measured = measured_step_time(log)
            diagnosis = simulate_log(log, Path(folder)).diagnosis
            assert diagnosis.step_time is not None and diagnosis.step_time_range is not None
            low, high = diagnosis.step_time_range
            yield (
                record.rpartition("/")[0].removeprefix("track_1_short/"),
                "fit" if record in FIT else "held out",
                f"{diagnosis.step_time * 1e3:.1f}",
                f"{measured * 1e3:.1f}",
                f"{diagnosis.step_time / measured - 1:+.1%}",
                "yes" if low <= measured <= high else "no",
            )
