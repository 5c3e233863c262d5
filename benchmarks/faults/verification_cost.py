"""The time that the split test and the audits add to a job on two equal nodes, whose passes sleep."""

from __future__ import annotations

import statistics
import tempfile
import time
from functools import partial
from pathlib import Path
from unittest import mock

import torch
from torch import nn
from torch.utils.data import DataLoader

import geartrain as gt
from benchmarks.common.results import Header, Outputs
from geartrain.attach.elastic_steps import ElasticSteps
from geartrain.pool.server import serve
from tests.script_nodes import ScriptNode, run_nodes

BATCH = 32
STEPS_PER_EPOCH = 100
SECONDS_PER_SAMPLE = 0.005


def _train(node: ScriptNode, num_epochs: int, steps_per_epoch: int, has_tests: bool) -> list[tuple[float, bool]]:
    """Return the time of each step, and whether it was a usual one, which both nodes shared without an audit."""
    if not has_tests:
        mock.patch.object(ElasticSteps, "prepare_shares").start()
    torch.manual_seed(0)
    model = nn.Linear(8, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    steps = []
    Path("ready").touch()
    while len(list(Path("..").glob("*/ready"))) < 2:  # starting a process is no part of the tests
        time.sleep(0.005)
    with gt.attach(model, optimizer, strategy="ddp", checkpoint_every=0) as job:
        loader = job.shard(DataLoader(torch.randn(BATCH * steps_per_epoch, 8), BATCH, shuffle=True))  # type: ignore[arg-type,var-annotated]
        last = time.perf_counter()
        was_audit = False
        for _ in job.epochs(num_epochs):
            for rows in loader:
                is_audit = job.ctx.elastic is not None and job.ctx.elastic.is_audit_due
                time.sleep(SECONDS_PER_SAMPLE * len(rows))
                optimizer.zero_grad()
                (model(rows) - rows.sin().sum(1, keepdim=True)).square().mean().backward()
                optimizer.step()
                now = time.perf_counter()
                steps.append((now - last, len(rows) < BATCH and not (is_audit or was_audit)))  # its report follows
                last, was_audit = now, is_audit
    return steps


def _measure(quick: bool, min_nodes: int, has_tests: bool) -> tuple[int, float, float]:
    """Return the number of unusual steps, by how much they exceed the median step, and that median."""
    script = partial(_train, num_epochs=1 if quick else 5, steps_per_epoch=6 if quick else STEPS_PER_EPOCH)
    with (
        tempfile.TemporaryDirectory() as folder,
        serve("127.0.0.1:0", Path(folder, "server"), min_nodes=min_nodes) as server,
    ):
        main, _ = run_nodes(partial(script, has_tests=has_tests), server, Path(folder), join_step=None)
    median = statistics.median(seconds for seconds, _ in main.result)
    unusual = [seconds for index, (seconds, is_usual) in enumerate(main.result) if index == 0 or not is_usual]
    return len(unusual), sum(unusual) - median * len(unusual), median


def added_time(quick: bool) -> Outputs:
    num_steps = 6 if quick else 5 * STEPS_PER_EPOCH
    yield Header(
        "during the first test, the main node", "median step", "steps not shared as usual", "added time", "of the job"
    )
    for min_nodes, name in [(1, "trains alone (the default)"), (2, "waits (`--min-nodes 2`)")][quick:]:
        _, start, _ = _measure(quick, min_nodes, has_tests=False)
        count, excess, median = _measure(quick, min_nodes, has_tests=True)
        added = excess - start
        yield name, f"{1000 * median:.0f} ms", count, f"{added:.1f} s", f"{100 * added / (num_steps * median):.1f} %"
