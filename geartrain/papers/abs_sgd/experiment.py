"""ABS-SGD against synchronous SGD on three clusters of unequal GPUs, in time to accuracy."""

from __future__ import annotations

from dataclasses import dataclass, replace
from statistics import fmean

from geartrain.core.trace.time_breakdown import compute_run_time_breakdown
from geartrain.papers.shared.cifar_models import cifar_resnet18
from geartrain.papers.shared.estimates import (
    amount,
    format_ratios,
    ratio,
    speedups,
)
from geartrain.papers.shared.findings import Findings, ResultTable
from geartrain.papers.shared.image_task import MNIST_EPOCH, ImageTask
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.recipe import EXACT, Method, PaperRecipe, Sources, run_recipe
from geartrain.papers.shared.setups import changed_cluster
from geartrain.simulator.prediction.simulated import run_on_meta_tensors

WORKERS = 4
BATCH = WORKERS * 32
SPEEDS = ((0.5, 1, 1, 1), (0.5, 0.5, 1, 1), (0.25, 0.5, 0.75, 1))
NETWORK = "ethernet-25g"
IMAGES_PER_ALL_REDUCE = 64  # about what a GPU at full speed computes in that time
S_SGD = "ddp:overlap=false,bucket_size=none"

# `run` adds ABS-SGD for each cluster, with the batch that it reaches there.
RECIPE = PaperRecipe(
    title="An MLP on Fashion-MNIST, 8 epochs",
    task=ImageTask(),
    samples=8 * MNIST_EPOCH,
    workers=WORKERS,
    batch=BATCH,
    methods={"S-SGD": replace(EXACT, stops_at_target=True)},
    target=0.86,
    sources=Sources(figures="the abstract"),
)
PUBLISHED_SPEEDUP = 1.3


@dataclass(frozen=True)
class _Round:
    """The means of ABS-SGD's simulated rounds. `busy` is the share of the time that the workers compute."""

    seconds: float
    samples: int
    busy: float


def run(lab: Lab) -> Findings:
    """Time each cluster, and train with the batch that ABS-SGD reaches on it."""
    lab.use_seeds(8)
    clusters = {
        f"ABS-SGD {index}": speeds for index, speeds in enumerate(lab.pick(short=SPEEDS[:1], default=SPEEDS), 1)
    }
    rounds = {name: _simulate_rounds(lab, speeds) for name, speeds in clusters.items()}
    methods = dict(RECIPE.methods)
    for name in clusters:
        # The update is the mean over all samples of a round, so one worker with that batch learns the same.
        batch = rounds[name].samples
        strategy = f"abs_sgd:microbatch_size={batch},max_microbatches=1"
        methods[name] = Method(strategy, workers=1, batch=batch, stops_at_target=True)
    outcome = run_recipe(lab, replace(RECIPE, methods=methods))

    ratios = []
    rows = []
    for name, speeds in clusters.items():
        baseline = min(lab.simulate(_job(speeds, split), S_SGD).step_time for split in ("equal", "speed"))
        outcome.step_times[name] = rounds[name].seconds
        outcome.give_equal_time(lab, name, "S-SGD", step_costs={name: rounds[name].seconds, "S-SGD": baseline})
        ratios.append(speedups([baseline * steps for steps in outcome.steps("S-SGD")], outcome.seconds(name)))
        label = " ".join(f"{speed:g}" for speed in speeds)
        rows.append([label, str(rounds[name].samples), f"{1e3 * baseline:.1f}", format_ratios(ratios[-1])])
    mean_ratios = [fmean(of_seed) for of_seed in zip(*ratios, strict=True)]
    least_busy = 100 * min(each.busy for each in rounds.values())

    headers = ["speeds", "ABS-SGD's batch", "S-SGD [ms]", "speedup"]
    return Findings(
        basis="simulated",
        headline=ratio(f"speedup over synchronous SGD in {outcome.measure}", mean_ratios, PUBLISHED_SPEEDUP),
        baseline=ratio("synchronous SGD, with its better split of the batch", 1.0),
        others=[amount("share of the time that the GPUs compute, on the worst cluster", least_busy, "%", "full use")],
        tables=[ResultTable("Clusters 1 to 3", headers, rows), *outcome.tables()],
        plots=[outcome.plot()],
    )


def _job(speeds: tuple[float, ...], batch_split: str) -> FullSizeJob:
    cluster = changed_cluster(
        NETWORK,
        nodes=[{"device": "gtx-1080ti", "count": WORKERS}],
        overrides={"nodes": [{"node": node, "speed": speed} for node, speed in enumerate(speeds)]},
        batch_split=batch_split,
    )
    return FullSizeJob(workload=cifar_resnet18(), cluster=cluster, workers=WORKERS, batch=BATCH)


def _simulate_rounds(lab: Lab, speeds: tuple[float, ...]) -> _Round:
    """Simulate ABS-SGD. Unlike `Lab.simulate`, this counts the samples, which differ from round to round."""
    num_rounds = lab.pick(short=1, default=12)
    # With a larger micro-batch, or an equal share of the batch, the straggler would prolong every round.
    strategy = f"abs_sgd:microbatch_size={round(IMAGES_PER_ALL_REDUCE * min(speeds))},min_microbatches=1"
    with lab.stage("timing abs_sgd"):
        # The first round sends nothing, and the second has not adapted yet.
        record = run_on_meta_tensors(_job(speeds, "equal").spec(strategy), 2 + num_rounds)
    samples = 0
    for log in record.logs:
        samples += sum(step.values["samples"] for step in log.steps[2:])
    seconds = 0.0
    compute = 0.0
    for rank in compute_run_time_breakdown(record).ranks:
        seconds += sum(step.times.time for step in rank.steps[2:])
        compute += sum(step.times.compute for step in rank.steps[2:])
    return _Round(seconds / WORKERS / num_rounds, round(samples / num_rounds), compute / seconds)
