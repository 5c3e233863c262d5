"""Evaluates the snapshots of a run, and finds when it reached a loss."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from pathlib import Path

import torch

import geartrain as gt
from benchmarks.speed.headline.job import SEED, adapters
from geartrain.core.task.evaluation import evaluate_metrics


@dataclass(frozen=True, kw_only=True)
class Point:
    """The held-out loss of the first node's model, after `step` global batches and `seconds` since the launch."""

    step: float
    seconds: float
    loss: float


def load_times(folder: Path) -> dict[int, float]:
    """Return the seconds from the launch until each snapshot, by its number of steps."""
    snapshots = [torch.load(path) for path in folder.glob("snapshot-*.pt")]
    return {snapshot["step"]: snapshot["seconds"] for snapshot in snapshots}


def load_curve(task: gt.Task, folder: Path) -> list[Point]:
    """Return the curve of the finished run in `folder`. It is computed once, and then saved there."""
    path = folder / "curve.json"
    if path.exists():
        return [Point(**point) for point in json.loads(path.read_text())]
    model = task.build_model(SEED).eval()
    curve = []
    for snapshot_path in sorted(folder.glob("snapshot-*.pt")):
        snapshot = torch.load(snapshot_path)
        for parameter, saved in zip(adapters(model).values(), snapshot["adapters"], strict=True):
            parameter.detach().copy_(saved.detach())
        loss = evaluate_metrics(task, model)["loss"]
        curve.append(Point(step=snapshot["step"], seconds=snapshot["seconds"], loss=loss))
    path.write_text(json.dumps([asdict(point) for point in curve]))
    return curve


def first_crossing(curve: Sequence[Point], target: float) -> Point | None:
    """Return where the lines between the points first reach the loss `target`, or None if they never do."""
    if curve[0].loss <= target:
        return curve[0]
    for before, after in pairwise(curve):
        if after.loss <= target:
            fraction = (before.loss - target) / (before.loss - after.loss)
            return Point(
                step=before.step + fraction * (after.step - before.step),
                seconds=before.seconds + fraction * (after.seconds - before.seconds),
                loss=target,
            )
    return None
