"""Training runs of `gt.compare` that are saved in build/, so that an interrupted benchmark continues.

The file knows nothing of the code that made a run. Delete it after a change to a task or a strategy.
"""

from __future__ import annotations

import json
import math
from dataclasses import asdict, dataclass

import geartrain as gt
from benchmarks.common.results import ROOT
from benchmarks.common.tasks import cpu_cluster
from geartrain.compare.single_run import execute_run
from geartrain.tasks.registry import get_task
from geartrain.trainer.run.options import RunOptions

SAVED_RUNS = ROOT / "build/convergence-runs.jsonl"


@dataclass(frozen=True, kw_only=True)
class Setup:
    """One simulated run of a built-in task.

    Attributes:
        batch: The global batch size.
    """

    task: str
    strategy: str
    workers: int
    batch: int
    steps: int
    lr_scale: float = 1.0


def final_metric(setup: Setup, *, save: bool) -> float:
    """Train, and return the task's main metric on held-out data, or NaN if training diverged.

    With `save`, return the saved metric if there is one, and otherwise save it.
    """
    if not save:
        return _train(setup)
    if SAVED_RUNS.exists():
        for line in SAVED_RUNS.read_text().splitlines():
            saved = json.loads(line)
            if saved["setup"] == asdict(setup):
                return saved["metric"]
    metric = _train(setup)
    SAVED_RUNS.parent.mkdir(exist_ok=True)
    with SAVED_RUNS.open("a") as file:
        print(json.dumps({"setup": asdict(setup), "metric": metric}), file=file)
    return metric


def _train(setup: Setup) -> float:
    run = gt.Run(
        task=get_task(setup.task).with_lr_scale(setup.lr_scale),
        strategy=setup.strategy,
        cluster=cpu_cluster(1, "1 Gbit/s", "50 us"),
        workers=setup.workers,
        batch=setup.batch,
    )
    result = execute_run(run, RunOptions(steps=setup.steps, progress=False))
    if result.diverged:
        return math.nan
    return result.quality.metric
