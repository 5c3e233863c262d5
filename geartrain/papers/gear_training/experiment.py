"""Gear Training in both of our readings, against asynchronous SGD, which is the baseline that its abstract names.

The abstract gives no model, cluster or number. So there is no full-size job, and the small tasks are timed themselves.
"""

from __future__ import annotations

import math
from dataclasses import replace
from statistics import fmean

from geartrain.papers.gear_training.package_recommendation import PackagesRecommend
from geartrain.papers.shared.estimates import ratio
from geartrain.papers.shared.findings import Findings, ResultTable
from geartrain.papers.shared.image_task import MNIST_EPOCH
from geartrain.papers.shared.lab import FullSizeJob, Lab, TrainedRuns, TrainingJob
from geartrain.papers.shared.recipe import EXACT, Method, Outcome, PaperRecipe, Sources, run_recipe
from geartrain.simulator.cluster.files import parse_cluster
from geartrain.simulator.models.workload_cache import cached_task_workload
from geartrain.tasks.fashion_mnist import FashionMNIST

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

UNCACHED = "cached_gear:ttl=1,accumulate=1"  # exact training, which also counts the encoder's items
PACKAGES = PaperRecipe(
    title="A recommender of packages, 600 steps",
    task=PackagesRecommend(),
    samples=600 * WORKERS,
    workers=WORKERS,
    batch=WORKERS,
    cluster=CLUSTER,
    methods={
        "cached_gear": Method("cached_gear"),
        ASYNC: Method(ASYNC_STRATEGY),
        # The loss does not depend on the split of a batch, so one worker learns what four would.
        "exact": Method(UNCACHED, workers=1),
        "frozen encoder": Method("cached_gear:accumulate=none"),
    },
    target=0.47,
    num_evaluations=6,
    sources=RECIPE.sources,
)
BACKWARD_COST = 2  # in forward passes


def run(lab: Lab) -> Findings:
    """Train each reading on its task."""
    images = run_recipe(lab, RECIPE)
    job = FullSizeJob(workload=cached_task_workload(RECIPE.task), cluster=CLUSTER, workers=WORKERS, batch=RECIPE.batch)
    images.time_steps(lab, job, steps=12)
    packages = _train_recommender(lab)
    return Findings(
        basis="simulated",
        headline=images.speedup(lab, "gear", ASYNC),
        baseline=ratio("exact DDP", fmean(images.seconds(ASYNC)) / fmean(images.seconds("exact"))),
        others=[
            images.quality_in_equal_time(lab, "gear", ASYNC),
            packages.speedup(lab, "cached_gear", ASYNC),
        ],
        tables=[*images.tables(), *packages.tables(), _encoder_table(packages)],
        plots=[images.plot(), packages.plot()],
    )


def _train_recommender(lab: Lab) -> Outcome:
    task = lab.pick(short=PackagesRecommend(min_dependents=100), default=PACKAGES.task)
    outcome = run_recipe(lab, replace(PACKAGES, task=task))
    outcome.step_times = {name: runs.step_time for name, runs in outcome.runs.items()}
    start = TrainingJob(task=task, cluster=CLUSTER, workers=WORKERS, batch=PACKAGES.batch, steps=10)
    exact_strategies = lab.pick(short=["ddp"], default=["ddp", UNCACHED])
    outcome.step_times["exact"] = min(lab.train(start, strategy).step_time for strategy in exact_strategies)
    return outcome


def _encoder_table(outcome: Outcome) -> ResultTable:
    rows = []
    for name, trained in outcome.runs.items():
        work = "-" if name == ASYNC else f"{100 * _encoder_work(trained) / _encoder_work(outcome.runs['exact']):.0f}"
        recall = fmean(run.quality.metrics.get("recall_new", math.nan) for run in trained.runs)
        rows.append([name, work, f"{recall:.3f}"])
    return ResultTable("The recommender's encoder", ["method", "work [%]", "recall of new items"], rows)


def _encoder_work(trained: TrainedRuns) -> float:
    """Return the encoder's work in a whole run, in forward passes of one item."""
    totals = []
    for run in trained.runs:
        forwards = sum(run.quality.strategy_metrics["items_encoded"].values())
        backwards = sum(run.quality.strategy_metrics["items_backpropagated"].values())
        totals.append(forwards + BACKWARD_COST * backwards)
    return fmean(totals)
