"""Measure the CPU time that the preflight check adds to a small task, in new interpreters.

It should stay under two seconds.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
from unittest.mock import patch

import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from benchmarks.common.results import Header, Outputs
from geartrain.compare.conformance import preflight
from geartrain.simulator.simulated.host_gpus import can_use_torch_after_fork


def _cpu_seconds() -> float:
    return sum(os.times()[:4])


def _train_and_print_cost(child: str) -> None:
    inputs = torch.randn(2048, 16, generator=torch.Generator().manual_seed(0))
    task = gt.Task(
        model=lambda: nn.Sequential(nn.Linear(16, 512), nn.ReLU(), nn.Linear(512, 2)),
        train_data=TensorDataset(inputs, (inputs[:, 0] * inputs[:, 1] > 0).long()),
        loss=lambda model, batch: nn.functional.cross_entropy(model(batch[0]), batch[1]),
        optimizer=lambda model: torch.optim.AdamW(model.parameters(), lr=0.01),
    )
    findings = preflight.PreflightCheck.findings

    def timed_findings(self: preflight.PreflightCheck) -> None:
        start = _cpu_seconds()
        assert not findings(self), "both checks must run, and pass"
        print(start, _cpu_seconds() - start)
        sys.exit()

    with (
        tempfile.TemporaryDirectory() as folder,
        patch.object(preflight.PreflightCheck, "findings", timed_findings),
        patch.object(preflight, "can_use_torch_after_fork", lambda: child == "fork"),
    ):
        gt.train(task, strategy="fsdp", workers=2, device="cpu", steps=100, out=folder)


def cost(quick: bool) -> Outputs:
    children = {"spawn": "a new interpreter (with a GPU, or on macOS)"}
    if can_use_torch_after_fork():
        children = {"fork": "a fork (Linux without a GPU)", **children}
    yield Header("the check runs in", "CPU time before it", "the check", "ratio")
    for child in list(children)[: 1 if quick else None]:
        before = []
        added = []
        for _ in range(1 if quick else 3):
            output = subprocess.check_output([sys.executable, "-m", __name__, child], text=True).split()
            before.append(float(output[0]))
            added.append(float(output[1]))
        start = statistics.median(before)
        seconds = statistics.median(added)
        yield children[child], f"{start:.1f} s", f"{seconds:.1f} s", f"{seconds / start:.2f}"


if __name__ == "__main__":
    _train_and_print_cost(sys.argv[1])
