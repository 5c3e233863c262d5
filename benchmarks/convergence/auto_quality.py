"""The time that `auto` needs to the final quality of exact training, on the jobs of `auto_jobs.py`.

The baselines are one machine, and the previous `auto`, which chose among four fixed periods. `--input` is a checkout of
commit 25894c37, which has it. Runs are saved in build/auto, so that an interrupted benchmark continues. Delete that
folder after a change.
"""

from __future__ import annotations

import json
import math
import subprocess
import sys
import tempfile
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median

import torch

import geartrain as gt
from benchmarks.common.results import ROOT, Header, Outputs
from benchmarks.convergence.auto_jobs import DESIGN_JOBS, JOBS, WORKERS
from geartrain.common.errors import NonFiniteLossError
from geartrain.compare.tuner import TuningScore, tune_learning_rate
from geartrain.simulator.simulated.compute_pool import default_num_cores
from geartrain.strategies.registry import parse

SAVED_RUNS = ROOT / "build/auto"
LOSS_TOLERANCE = 1.02

MIN_SPEEDUP = 1.01
"""Less than this over one machine is no gain from more nodes."""

SCHEDULE_RATIO = 1.5
MAX_SCHEDULE_CHANGES = 3
"""The schedule is lengthened or shortened by `SCHEDULE_RATIO`, at most this many times."""


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """The result of one whole schedule.

    Attributes:
        loss, accuracy: Of the final model, on held-out data.
        seconds: Simulated time, including the exchange after the last step.
        chosen, workers: The first choice of `auto`, and the number of workers that train.
        changed_to: Its last choice, if it has changed during the run.
        cpu_seconds: What the simulation cost.
    """

    loss: float
    accuracy: float | None = None
    seconds: float
    chosen: str | None = None
    workers: int = 1
    changed_to: str | None = None
    cpu_seconds: float = 0.0


def train(name: str, method: str, workers: int, lr: float, steps: int) -> Outcome:
    """`method` is "single", "auto", "local" for `auto` with `local_data` or, in the other checkout, "previous"."""
    job = JOBS[name]
    task_options = {"local_data": True} if method == "local" else {}
    start = time.process_time()
    try:
        result = gt.train(
            job.task(lr, steps, **task_options),
            strategy="single" if method == "single" else "auto",
            engine="simulated",
            cluster=job.cluster(),
            workers=workers,
            batch=job.batch,
            steps=steps,
            progress=False,
        )
    except NonFiniteLossError:
        return Outcome(loss=math.inf, seconds=math.inf)
    print(result, flush=True)
    changes = getattr(result, "changes", ())  # the previous `auto` has none
    return Outcome(
        loss=result.quality.metrics["loss"],
        accuracy=result.quality.metrics.get("accuracy"),
        seconds=max(rank["time"] for rank in result.nodes.ranks),
        chosen=result.chosen,
        workers=len(result.nodes.ranks),
        changed_to=changes[-1].strategy if changes else None,
        cpu_seconds=time.process_time() - start,
    )


def saved_run(name: str, method: str, workers: int, lr: float, steps: int) -> Outcome:
    """Return the saved outcome, or train."""
    path = SAVED_RUNS / f"{method}-{name}-{workers}-{lr:g}-{steps}.json"
    if not path.exists():
        outcome = train(name, method, workers, lr, steps)
        SAVED_RUNS.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(asdict(outcome)))
    return Outcome(**json.loads(path.read_text()))


def tuned_lr(name: str) -> float:
    """Return a learning rate at which exact training ends better than at half and at twice that rate."""
    job = JOBS[name]

    def score(lr_scale: float, time_limit: float) -> TuningScore:
        return TuningScore(loss=saved_run(name, "single", 1, lr_scale * job.first_lr, job.steps).loss)

    return tune_learning_rate(score, processes=default_num_cores(), report=print) * job.first_lr


def run_schedule(name: str, method: str, workers: int, changes: int = 0) -> Outcome:
    """Return the outcome of the job's schedule, lengthened `changes` times."""
    steps = round(JOBS[name].steps * SCHEDULE_RATIO**changes)
    return saved_run(name, method, workers, tuned_lr(name), steps)


def time_to_quality(name: str, method: str, workers: int) -> float:
    """Return the seconds of the shortest schedule that ends at the target, or infinity.

    It is interpolated between a schedule that meets the target and the next shorter one, which misses it.
    """
    target = LOSS_TOLERANCE * run_schedule(name, "single", 1).loss
    changes = 0
    if method == "previous" and workers == max(WORKERS):  # these runs cost the most, so begin near the expected length
        changes = 2
    last = run_schedule(name, method, workers, changes)
    meets_target = last.loss <= target
    direction = -1 if meets_target else 1
    while abs(changes + direction) <= MAX_SCHEDULE_CHANGES:
        changes += direction
        current = run_schedule(name, method, workers, changes)
        if (current.loss <= target) != meets_target:
            if math.isinf(last.loss + current.loss):
                return min(last.seconds, current.seconds)
            fraction = (last.loss - target) / (last.loss - current.loss)
            return last.seconds * (current.seconds / last.seconds) ** fraction
        last = current
    return last.seconds if meets_target else math.inf


def train_previous(checkout: Path) -> None:
    """Run this file with the `geartrain` of `checkout`, which saves the runs of its `auto`."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "geartrain").symlink_to(checkout / "geartrain")
        Path(folder, "benchmarks").symlink_to(ROOT / "benchmarks")
        subprocess.run([sys.executable, "-m", __name__], cwd=folder, check=True)


def describe_choice(outcome: Outcome) -> str:
    if outcome.workers == 1:
        return "one machine"
    strategy = parse(outcome.chosen)
    text = f"`{strategy}`"
    if isinstance(strategy, gt.LocalSGD):
        text = f"period {strategy.period}, {strategy.fragments} fragments"
    if outcome.changed_to is not None:
        text += f", then `{outcome.changed_to}`"
    return f"{outcome.workers} nodes, {text}"


def format_ratio(seconds: float, baseline: float) -> str:
    if math.isinf(seconds):
        return "missed"
    if math.isinf(baseline):
        return "-"
    return f"{seconds / baseline:.2f}"


def time_to_final_quality(checkout: Path, quick: bool) -> Outputs:
    yield Header(
        "job",
        "nodes",
        "choice for the job's own steps",
        "its loss against exact",
        "time / one machine",
        "previous / one machine",
        "time / previous",
    )
    if quick:
        train("embeddings", "auto", workers=2, lr=0.01, steps=2)
        return
    train_previous(checkout)

    against_single = []
    against_previous = []
    held_out_against_previous = []
    for name in JOBS:
        single = time_to_quality(name, "single", 1)
        exact_loss = run_schedule(name, "single", 1).loss
        for workers in WORKERS:
            seconds = time_to_quality(name, "auto", workers)
            previous = time_to_quality(name, "previous", workers)
            against_single.append(seconds / single)
            gains_from_nodes = MIN_SPEEDUP * min(seconds, previous) < single
            if gains_from_nodes and math.isfinite(previous):
                against_previous.append(seconds / previous)
                if name not in DESIGN_JOBS:
                    held_out_against_previous.append(seconds / previous)
            outcome = run_schedule(name, "auto", workers)
            yield (
                f"{name} *" if name in DESIGN_JOBS else name,
                workers,
                describe_choice(outcome),
                f"{100 * (outcome.loss / exact_loss - 1):+.1f} %",
                format_ratio(seconds, single),
                format_ratio(previous, single),
                format_ratio(seconds, previous),
            )

    yield Header("measure", "result", "target")
    yield "time / one machine, worst row", format_ratio(max(against_single), 1), 1.1
    yield (
        "time / previous, median of the rows in which either beats one machine",
        f"{median(against_previous):.2f}",
        0.75,
    )
    yield "the same without the two design jobs", f"{median(held_out_against_previous):.2f}", 0.75
    yield from non_iid_accuracy()


def non_iid_accuracy() -> Outputs:
    """Compare the non-IID job's own schedule with exact training, also if its shards must stay on their nodes."""
    exact = run_schedule("non-IID", "single", 1)
    yield Header("non-IID shards", "nodes", "choice", "points below exact (target: 3)", "run time / one machine")
    for method, label in (("auto", "any node can read them"), ("local", "`local_data=True`")):
        for workers in WORKERS:
            outcome = run_schedule("non-IID", method, workers)
            points = f"{100 * (exact.accuracy - outcome.accuracy):.1f}"
            ratio = "-" if method == "local" else format_ratio(outcome.seconds, exact.seconds)
            yield label, workers, describe_choice(outcome), points, ratio


if __name__ == "__main__":
    torch.set_num_threads(1)
    for job_name in JOBS:
        for num_workers in WORKERS:
            time_to_quality(job_name, "previous", num_workers)
