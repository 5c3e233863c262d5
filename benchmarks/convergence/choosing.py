"""How well `compare --search` chooses, on the jobs of `choice_jobs.py`, with default options.

Each measurement is saved in build/choice, so that an interrupted benchmark continues. Delete it after a change.
"""

from __future__ import annotations

import itertools
import json
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from statistics import fmean
from typing import Any

import geartrain as gt
from benchmarks.common.results import ROOT, Header, Outputs
from benchmarks.convergence.choice_jobs import MODELS, Model, clusters
from geartrain.compare.compare import build_grid
from geartrain.compare.runner import run_grid
from geartrain.simulator.progress_display import ProgressUpdate
from geartrain.simulator.progress_reporter import NullProgress
from geartrain.trainer.run.options import RunOptions

SAVED = ROOT / "build/choice"
NEW_SEEDS = (4, 5, 6)

EXHAUSTIVE_JOBS = (("CNN", "slow"), ("recommender", "unequal"))
STRATEGIES = (
    "local_sgd:period=4,codec=int8",
    "powersgd",
    "local_sgd:period=8,delay=8,codec=int8",
    "local_sgd:period=16,codec=int8",
    "diloco:period=10,codec=int8",
    "top_k",
    "ddp:codec=int8",
    "gear",
    "spp",
    "ddp",
)
BATCH_FACTORS_AND_LR_SCALES = ((1, 2), (1, 1), (0.5, 1), (0.5, 2), (2, 2), (2, 4))
MAX_STEPS = 600

LOST = 1.5
"""A candidate trains until it has the target, or until this multiple of the best time so far, when it has lost."""

QUICK_MODEL = Model(task="digits", workers=2, batch=64, target_metric=0.3)


def saved(name: str, measure: Callable[[], Any], quick: bool) -> Any:
    """Return the JSON value that is saved under `name`, or else measure and save it."""
    path = SAVED / f"{name}.json"
    if quick:
        return measure()
    if not path.exists():
        value = measure()
        SAVED.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(value, indent=1))
    return json.loads(path.read_text())


def job_arguments(model: Model, cluster: str) -> dict[str, Any]:
    targets = {"target_loss": model.target_loss, "target_metric": model.target_metric}
    return {"task": model.task, "cluster": clusters()[cluster], "workers": model.workers, "jobs": 1, **targets}


@dataclass
class CPUClock:
    """Reads from the progress of a search the CPU seconds of its race, and those of each training of tuned `ddp`."""

    start: float = field(default_factory=time.process_time)
    race: float | None = None
    ddp: list[float] = field(default_factory=list)
    previous: float = 0.0
    done: int = 0

    def __call__(self, update: ProgressUpdate) -> None:
        now = time.process_time()
        if self.race is None and update.text.startswith("one worker alone"):  # the first run of the confirmation
            self.race = now - self.start
        if update.done > self.done and update.text.startswith("ddp on"):
            self.ddp.append(now - self.previous)
        self.previous = now
        self.done = update.done


def run_search(model: Model, cluster: str, quick: bool) -> dict[str, Any]:
    options: dict[str, Any] = {"budget": 4, "strategies": "local_sgd"} if quick else {}
    clock = CPUClock()
    result = gt.search(**job_arguments(model, cluster), progress=clock, **options)
    print(result.details(), flush=True)
    return {**result.as_json(), "race_cpu": clock.race, "ddp_cpu": fmean(clock.ddp)}


def mean_time(model: Model, cluster: str, setting: dict[str, Any], seeds: Sequence[int], steps: int) -> float:
    """Return the mean time to the target of one setting, or infinity if a seed fails or misses it in `steps`."""
    job = dict(setting)
    lr_scale = job.pop("lr_scale")
    targets = {"target_loss": model.target_loss, "target_metric": model.target_metric}
    options = RunOptions(steps=steps, evaluate_every=job.pop("evaluate_every", 0), progress=False, **targets)
    job.setdefault("workers", model.workers)
    run = gt.Run(task=model.task, cluster=clusters()[cluster], **job)
    # This is `compare`, without the training of one worker that it would add each time.
    grid = build_grid([run], options, seeds, (), 1, follow_schedule=False, runs_here=True, run_lr_scales=[lr_scale])
    results = run_grid(replace(grid, baseline=None), NullProgress()).results
    return fmean(result.timing.time_to_target or math.inf for result in results)


def best_of_all(name: str, model: Model, cluster: str, quick: bool) -> list[dict[str, Any]]:
    """Train every candidate on the seed of the race, and return the three fastest."""
    timed = []
    grid = list(itertools.product(BATCH_FACTORS_AND_LR_SCALES, STRATEGIES))
    for index, ((factor, lr_scale), strategy) in enumerate(grid[:1] if quick else grid):
        setting = {"strategy": strategy, "batch": int(factor * model.batch), "lr_scale": lr_scale}
        if cluster == "unequal":
            setting["batch_split"] = "speed"
        limit = LOST * min((seconds for seconds, _ in timed), default=math.inf)
        seconds = saved(f"{name}-{cluster}-{index}", partial(time_until_lost, model, cluster, setting, limit), quick)
        timed.append((seconds, setting))
    timed.sort(key=lambda entry: entry[0])
    return [setting for seconds, setting in timed[:3] if seconds <= LOST * timed[0][0]]


def time_until_lost(model: Model, cluster: str, setting: dict[str, Any], limit: float) -> float:
    job = {key: value for key, value in setting.items() if key != "lr_scale"}
    try:
        step_time = (
            gt.Run(task=model.task, cluster=clusters()[cluster], workers=model.workers, **job).predict().step_time
        )
    except gt.ConfigurationError:
        return math.inf
    return mean_time(model, cluster, setting, [0], math.ceil(min(MAX_STEPS, limit / step_time)))


def describe(setting: dict[str, Any]) -> str:
    return f"`{setting['strategy']}`, {setting['batch']}, {setting['lr_scale']:g}"


def search_against_all(quick: bool) -> Outputs:
    yield Header(
        "job", "winner of the search, batch, lr scale", "seconds", "best of 60", "seconds ", "ratio", "cost of the race"
    )
    for name, cluster in EXHAUSTIVE_JOBS[:1] if quick else EXHAUSTIVE_JOBS:
        model = QUICK_MODEL if quick else MODELS[name]
        seeds = NEW_SEEDS[:1] if quick else NEW_SEEDS
        found = saved(f"{name}-{cluster}-search", partial(run_search, model, cluster, quick), quick)
        winner = {key: value for key, value in found["winner"].items() if key != "steps"}
        times = []
        for index, setting in enumerate([winner, *best_of_all(name, model, cluster, quick)]):
            measure = partial(mean_time, model, cluster, setting, seeds, MAX_STEPS)
            times.append((saved(f"{name}-{cluster}-new-seeds-{index}", measure, quick), setting))
        ours = times[0][0]
        theirs, best = min(times[1:], key=lambda entry: entry[0])
        cost = f"{found['race_cpu'] / found['ddp_cpu']:.0f} trainings"
        job = f"{name}, {cluster}"
        yield job, describe(winner), f"{ours:.3g}", describe(best), f"{theirs:.3g}", f"{ours / theirs:.2f}", cost
