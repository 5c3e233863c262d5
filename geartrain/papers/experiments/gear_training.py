"""Gear Training in both of our readings, against asynchronous SGD, which is the baseline that its abstract names.

The abstract gives no model, cluster or number. So there is no full-size job, and the small tasks are timed themselves.
"""

from __future__ import annotations

import math
from dataclasses import replace
from statistics import fmean

from geartrain.display.charts import ChartAxis
from geartrain.models.tasks.fashion_mnist import FashionMNIST
from geartrain.models.tasks.workload_cache import cached_task_workload
from geartrain.papers.checks import ClaimCheck, gain, speedups
from geartrain.papers.findings import Findings, LinePlot, PaperSetting, ResultTable
from geartrain.papers.image_task import MNIST_EPOCH
from geartrain.papers.lab import FullSizeJob, Lab, TrainedRuns, TrainingJob
from geartrain.papers.recipe import EXACT, Method, PaperRecipe, Sources, run_recipe
from geartrain.perf.cluster.files import parse_cluster

PAPER = PaperSetting(
    short_title="Our two readings of Gear Training",
    citation="Hao Dong and others, Gear Training: A new way to implement high-performance model-parallel training "
    "(2018, arXiv 1806.03925).",
    topic="model parallelism",
    strategies=("gear", "cached_gear"),
    claim="Training the parts of a model separately, at different speeds, is a high-performance alternative to "
    "asynchronous SGD. The abstract gives no figure.",
    trained="A small CNN on Fashion-MNIST with gear, and a recommender of Debian packages with cached_gear, both with "
    "default options.",
    simulated="The same two models on four workers of 10 GFLOP/s at 1 Gbit/s, and a fifth machine for the server of "
    "asynchronous SGD.",
    assumed="We could read only the abstract, so the whole setting is ours, and we take the claim to mean less time to "
    "a given quality. The recommender has one seed, and its learning rates are searched only in the full form. The "
    "result depends on the cluster: in a first run, with far slower devices by mistake, both speedups were 1.1x.",
    differences="Both algorithms are our readings. gear updates the last layers several times per batch. cached_gear "
    "follows a recollection of the paper that we could not verify.",
    based_on="The abstract.",
    guessed_setting=True,
)

# A GPU would spend the steps of such small models on kernel launches, so the simulated devices are slow ones.
CLUSTER = parse_cluster("""
name = "boards"
summary = "small computers on one Ethernet switch"
source = "chosen"

[[nodes]]
name = "node"
count = "any"

[nodes.device]
name = "board"
source = "chosen"
flops.fp32 = "10 GFLOP/s"
memory = "4 GiB"
memory_bandwidth = "10 GB/s"

[topology]
kind = "star"
link = { bandwidth = "1 Gbit/s", latency = "50 us" }
""")
WORKERS = 4

# The cost model's choice for this cluster. It is fixed, so that the same training serves for every bandwidth.
GEAR = "gear:split_points=hidden,speeds=1-8"
ASYNC = "asynchronous SGD"
ASYNC_STRATEGY = "async_sgd:lr_schedule=static"
RECIPE = PaperRecipe(
    title="A CNN on Fashion-MNIST, 2 epochs",
    task=FashionMNIST(),
    samples=2 * MNIST_EPOCH,
    workers=WORKERS,
    batch=128,
    cluster=CLUSTER,
    methods={"gear": Method(GEAR, one_worker_suffices=True), ASYNC: Method(ASYNC_STRATEGY), "exact": EXACT},
    target=0.85,
    num_evaluations=15,
    sources=Sources(baselines="the abstract", figures="none in the abstract"),
)

# Exact training passes this recall after about 250 steps. The others get twice the steps.
TARGET_RECALL = 0.47
PACKAGES = TrainingJob(task="packages-recommend", cluster=CLUSTER, workers=WORKERS, batch=4, steps=300)

UNCACHED = "cached_gear:ttl=1,accumulate=1"  # exact training, which also counts the encoder's items
FROZEN = "cached_gear:accumulate=none"
BACKWARD_COST = 2  # in forward passes


def run(lab: Lab) -> Findings:
    """Train each reading on its task."""
    images = run_recipe(lab, RECIPE)
    job = FullSizeJob(workload=cached_task_workload(RECIPE.task), cluster=CLUSTER, workers=WORKERS, batch=RECIPE.batch)
    images.time_steps(lab, job, steps=12)
    exact = images.payoff(lab, job, "gear", "bandwidth")
    images.step_times["exact"] = exact.step_time
    package_check, package_table, package_plot = _compare_on_packages(lab)
    return Findings(
        checks=[images.check_speedup("gear", ASYNC, None), images.check_accuracy("gear", ASYNC), package_check],
        exact=exact,
        tables=[*images.tables(), package_table],
        plots=[images.plot(), package_plot],
    )


def _train(lab: Lab, job: TrainingJob, strategy: str, lr_scale: float = 1.0) -> TrainedRuns:
    job = replace(job, steps=lab.pick(short=2, default=job.steps))
    if lab.length == "full":
        return lab.train_tuned(f"Packages: {strategy}", job, strategy, TARGET_RECALL)
    return lab.train(replace(job, lr_scales=(lr_scale,)), strategy)


def _format_mean(values: list[float], digits: int) -> str:
    mean = fmean(values)
    return f"{mean:.{digits}f}" if math.isfinite(mean) else "missed"


def _compare_on_packages(lab: Lab) -> tuple[ClaimCheck, ResultTable, LinePlot]:
    """Compare `cached_gear` with asynchronous SGD, with exact training, and with a frozen encoder."""
    short_job = replace(PACKAGES, task="packages-recommend:min_dependents=100", workers=2, batch=2)
    job = lab.pick(short=short_job, default=replace(PACKAGES, evaluate_every=100))
    # The loss does not depend on the split of a batch, so one worker learns what four would.
    exact = _train(lab, replace(job, workers=1), UNCACHED)
    timing_job = replace(job, steps=lab.pick(short=2, default=10))
    exact_strategies = lab.pick(short=["ddp"], default=["ddp", UNCACHED])
    exact_step_time = min(lab.train(timing_job, name, seeds=[0]).step_time for name in exact_strategies)
    longer_job = replace(job, steps=2 * job.steps)
    trained = {
        "exact": exact,
        "cached_gear": _train(lab, longer_job, "cached_gear"),
        "frozen encoder": _train(lab, longer_job, FROZEN),
        # It divides Adam's rate by 4, for a quarter of the batch. The square root rule would divide by 2.
        "asynchronous SGD": _train(lab, replace(longer_job, target_metric=TARGET_RECALL), ASYNC_STRATEGY, lr_scale=2),
    }

    seconds = {}
    rows = []
    curves = {}
    for name, runs in trained.items():
        step_time = exact_step_time if name == "exact" else runs.step_time
        seconds[name] = [step_time * count for count in runs.steps_to_reach(TARGET_RECALL)]
        curves[name] = runs.curve(step_time)
        steps = fmean(run.steps for run in runs.runs)
        row = [name, f"{steps:.0f}", "-", f"{steps * step_time:.0f}", _format_mean(seconds[name], 0)]
        if name != "asynchronous SGD":
            row[2] = f"{100 * _encoder_work(runs) / _encoder_work(exact):.0f}"
        for metric in ("recall", "recall_new"):
            row.append(_format_mean([100 * run.metrics.get(metric, math.nan) for run in runs.runs], 1))
        rows.append(row)

    over_async = speedups(seconds["asynchronous SGD"], seconds["cached_gear"])
    headers = ["training", "steps", "encoder [%]", "time [s]", "to 47 % [s]", "known", "new"]
    axes = (
        ChartAxis(title="training time", quantity="time"),
        ChartAxis(title="recall at 10, known items", include_zero=False),
    )
    return (
        gain("speedup of cached_gear over asynchronous SGD in time to 47 % recall", over_async, None),
        ResultTable("Packages: encoder work, time, and recall at 10 [%] of known and new items", headers, rows),
        LinePlot("cached_gear on package recommendation", *axes, curves, target=TARGET_RECALL),
    )


def _encoder_work(trained: TrainedRuns) -> float:
    """Return the encoder's work in a whole run, in forward passes of one item."""
    totals = []
    for run in trained.runs:
        forwards = sum(run.strategy_metrics["items_encoded"].values())
        backwards = sum(run.strategy_metrics["items_backpropagated"].values())
        totals.append(forwards + BACKWARD_COST * backwards)
    return fmean(totals)
