"""A user's loop on two nodes of an elastic job, against the same loop without geartrain on the faster one.

Loading, training and evaluating are sleeps, so the ideal is known, and the cores are free for the job's own work.
"""

from __future__ import annotations

import random
import tempfile
import time
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

import geartrain as gt
from benchmarks.common.loopback_nodes import run_as_nodes
from benchmarks.common.results import Header, Outputs


@dataclass(frozen=True, kw_only=True)
class Script:
    """The times are seconds per sample on the main node. Evaluating takes a third of the time of training."""

    batch: int
    steps_per_epoch: int
    epochs: int
    train_seconds: float
    load_seconds: float = 0.0
    loader_workers: int = 0
    jitter: float = 0.0
    held_out_samples: int = 0


@dataclass(frozen=True, kw_only=True)
class Scenario:
    label: str
    script: Script
    slowdown: float = 1.0
    evaluates_on_all_nodes: bool = False


LOADING = Script(
    batch=100, steps_per_epoch=40, epochs=2, train_seconds=0.005, load_seconds=0.008, loader_workers=2, jitter=0.1
)
EVALUATING = Script(batch=100, steps_per_epoch=12, epochs=7, train_seconds=0.005, held_out_samples=480)
SCENARIOS = (
    Scenario(label="equal, with loader workers and 10 % jitter", script=LOADING),
    Scenario(label="four times slower; the main node evaluates", script=EVALUATING, slowdown=4),
    Scenario(
        label="four times slower; both evaluate",
        script=EVALUATING,
        slowdown=4,
        evaluates_on_all_nodes=True,
    ),
)


@dataclass(frozen=True)
class Seconds:
    """From before `attach` until after `finish`, and from the end of the first epoch to that of the last."""

    whole: float
    later_epochs: float


class SleepingRows(Dataset):
    def __init__(self, script: Script) -> None:
        self._script = script

    def __len__(self) -> int:
        return self._script.batch * self._script.steps_per_epoch

    def __getitems__(self, indices: list[int]) -> list[Tensor]:
        time.sleep(self._script.load_seconds * len(indices))
        return [torch.tensor([index / len(self)]) for index in indices]


def run_script(script: Script, invite: Path | None = None, *, is_main: bool = True, evaluates: bool = True) -> Seconds:
    """Train. Without an invite, the loop is plain PyTorch."""
    torch.manual_seed(0)
    noise = random.Random(is_main)
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    context = "fork" if script.loader_workers else None  # as in a script; this process itself was spawned
    loader = DataLoader(
        SleepingRows(script),
        script.batch,
        shuffle=True,
        num_workers=script.loader_workers,
        multiprocessing_context=context,
    )
    start = time.monotonic()
    epochs = range(script.epochs)
    if invite is not None:
        job = gt.attach(model, optimizer, ctx=gt.init(join=invite, main=is_main))
        loader = job.shard(loader)
        epochs = job.epochs(script.epochs)
    epoch_ends = []
    for _ in epochs:
        for rows in loader:
            time.sleep(script.train_seconds * len(rows) * noise.uniform(1 - script.jitter, 1 + script.jitter))
            optimizer.zero_grad()
            (model(rows) - rows).square().mean().backward()
            optimizer.step()
        if evaluates:
            time.sleep(script.train_seconds / 3 * script.held_out_samples)
        epoch_ends.append(time.monotonic())
    if invite is not None:
        job.finish()
    return Seconds(time.monotonic() - start, epoch_ends[-1] - epoch_ends[0] if epoch_ends else 0.0)


def speedups(quick: bool) -> Outputs:
    yield Header("second node", "alone, s", "two nodes, s", "speedup", "after the first epoch")
    seconds_alone: dict[Script, Seconds] = {}
    for scenario in SCENARIOS[:1] if quick else SCENARIOS:
        script = replace(scenario.script, steps_per_epoch=3) if quick else scenario.script
        if script not in seconds_alone:
            [seconds_alone[script]] = run_as_nodes([partial(run_script, script)])
        slower = replace(script, train_seconds=scenario.slowdown * script.train_seconds)
        with tempfile.TemporaryDirectory() as folder, gt.serve("127.0.0.1:0", folder) as server:
            main = partial(run_script, script, server.invite_path)
            other = partial(
                run_script, slower, server.invite_path, is_main=False, evaluates=scenario.evaluates_on_all_nodes
            )
            seconds, _ = run_as_nodes([main, other])
        alone = seconds_alone[script]
        yield (
            scenario.label,
            f"{alone.whole:.1f}",
            f"{seconds.whole:.1f}",
            f"{alone.whole / seconds.whole:.2f}",
            f"{alone.later_epochs / seconds.later_epochs:.2f}",
        )
