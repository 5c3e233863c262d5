"""HybridSGD against s-step SGD and FedAvg, in time to a training loss.

Learning depends only on the number of replicas, so one worker trains each replica. The step on 2,048 workers is
predicted, because that many are too slow to simulate. Simulations within one node test the prediction.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from statistics import fmean

import numpy as np
from torch import nn

from geartrain.papers.hybridsgd.method import HybridSGD
from geartrain.papers.shared.cpu_clusters import CPU_CORE, SHARED_MEMORY, cpu_cluster
from geartrain.papers.shared.estimates import (
    ratio,
    speedups,
)
from geartrain.papers.shared.findings import BarPlot, Findings, ResultTable
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.payoff import find_payoff
from geartrain.papers.shared.recipe import Method, PaperRecipe, Sources, run_recipe
from geartrain.papers.shared.sparse_linear.libsvm import load_package_word_counts
from geartrain.papers.shared.sparse_linear.task import SparseLinearTask
from geartrain.papers.shared.tuning import Timed, timed_by_training
from geartrain.reports.charts import ChartAxis
from geartrain.simulator.cluster.spec import LinkSpec

# A Cray EX, probably Perlmutter: two 64-core processors and one Slingshot port per node.
CLUSTER = cpu_cluster("cray-ex", CPU_CORE, 128, LinkSpec(bandwidth=25e9, latency=2e-6), SHARED_MEMORY)
WORKERS = 2048  # the paper's figure 9, where its best grid has 16 replicas
REPLICAS = (1, 4, 16, 32)
SIMULATED_WORKERS = 32
UNROLLS = (1, 8, 16, 32)  # the s of figure 9
URL_FEATURES = 3_231_961
URL_NONZEROS_PER_SAMPLE = 116
MINI_BATCH = 32  # of all replicas together
PERIOD = 1024  # updates between two averagings, which is one epoch of the task
TARGET_EPOCHS = 3
MAX_EPOCHS = 20
LR_SCALE = 32  # the task's own learning rate is for single samples


class _JudgedByLoss(SparseLinearTask):
    """The paper's target is the training loss, instead of an accuracy."""

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        return {"loss": super().evaluate(model)["loss"]}


def _random_rows(num_samples: int, num_features: int) -> SparseLinearTask:
    """Return a task with the sparsity of url, for timing only."""
    from scipy import sparse  # optional, and slow to import

    generator = np.random.default_rng(0)
    rows = np.repeat(np.arange(num_samples), URL_NONZEROS_PER_SAMPLE)
    columns = generator.integers(num_features, size=len(rows))
    features = sparse.csr_array((np.ones(len(rows)), (rows, columns)), shape=(num_samples, num_features))
    return SparseLinearTask((features, np.arange(num_samples) % 2))


def _tune_unroll(url: SparseLinearTask, replicas: int, job: FullSizeJob) -> tuple[HybridSGD, float]:
    """Return the strategy with the best s, and the predicted seconds of `PERIOD` updates and one averaging."""
    placement = job.placement()
    step_times = {}
    for unroll in UNROLLS:
        strategy = HybridSGD(replicas=replicas, unroll=unroll, period=job.batch // MINI_BATCH)
        step_times[strategy] = strategy.estimate_step_seconds(url.problem, placement, job.batch)
    return min(step_times.items(), key=lambda item: item[1])


def _test_prediction(lab: Lab, url: SparseLinearTask, replica_counts: Sequence[int], job: FullSizeJob) -> ResultTable:
    rows = []
    for replicas in replica_counts:
        strategy, predicted = _tune_unroll(url, replicas, job)
        simulated = timed_by_training(lab, url, str(strategy), steps=2).step_time(job)
        rows.append([str(replicas), f"{1e3 * predicted:.2f}", f"{1e3 * simulated:.2f}"])
    return ResultTable(
        f"Steps on {job.workers} cores of a node", ["replicas", "predicted [ms]", "simulated [ms]"], rows
    )


def run(lab: Lab) -> Findings:
    """Count the epochs to the target for each number of replicas, and multiply them by predicted step times."""
    period = lab.pick(short=8, default=PERIOD)
    workers = lab.pick(short=16, default=WORKERS)
    replica_counts = lab.pick(short=(1, 2), default=REPLICAS)
    words, sections = load_package_word_counts()
    samples = np.random.default_rng(0).permutation(len(sections))[: period * MINI_BATCH]
    data = (words[samples], sections[samples] % 2)
    task = _JudgedByLoss(data, eval_data=data)
    url = _random_rows(len(samples), lab.pick(short=1000, default=URL_FEATURES))

    exact = Method(f"hybridsgd:replicas=1,period={period}", samples=TARGET_EPOCHS * len(samples))
    recipe = PaperRecipe(
        title="Logistic regression, 20 epochs",
        task=task.with_lr_scale(LR_SCALE),
        samples=MAX_EPOCHS * len(samples),
        workers=1,
        batch=len(samples),
        methods={"exact, 3 epochs": exact},
        sources=Sources(model="the abstract", baselines="the abstract", figures="the abstract"),
    )
    outcome = run_recipe(lab, recipe)
    # Every seed reaches this loss.
    outcome.target = math.ceil(1e4 * max(outcome.runs["exact, 3 epochs"].metrics)) / 1e4

    def step_time(replicas: int, job: FullSizeJob) -> float:
        return _tune_unroll(url, replicas, job)[1]

    job = FullSizeJob(workload=None, cluster=CLUSTER, workers=workers, batch=len(samples))
    names = {replicas: f"replicas: {replicas}" for replicas in replica_counts}
    fedavg_steps = {}
    for replicas, name in names.items():
        outcome.add(lab, name, Method(f"hybridsgd:replicas={replicas},period={period}", workers=replicas))
        with lab.stage(f"predicting steps with {replicas} replicas"):
            outcome.step_times[name] = step_time(replicas, job)
            fedavg_steps[name] = step_time(replicas, replace(job, workers=replicas))
    outcome.give_equal_time(lab, *names.values())
    outcome.give_equal_time(lab, *list(names.values())[1:], step_costs=fedavg_steps)
    epochs = {}
    hybrid = {}
    fedavg = {}
    for replicas, name in names.items():
        epochs[replicas] = outcome.steps(name)
        hybrid[replicas] = outcome.seconds(name)
        fedavg[replicas] = [fedavg_steps[name] * count for count in epochs[replicas]]

    several = replica_counts[1:]
    best = min(several, key=lambda replicas: fmean(hybrid[replicas]))
    best_fedavg = min(several, key=lambda replicas: fmean(fedavg[replicas]))

    bars = {f"s-step SGD, {workers} workers": fmean(hybrid[1])}
    for replicas in several:
        bars[f"grid {replicas} x {workers // replicas}"] = fmean(hybrid[replicas])
    bars[f"FedAvg, {best_fedavg} workers"] = fmean(fedavg[best_fedavg])
    in_node = replace(job, workers=lab.pick(short=4, default=SIMULATED_WORKERS))
    most = replica_counts[-1]
    over_fedavg = speedups(fedavg[best_fedavg], hybrid[best])
    fewer_epochs = speedups(epochs[most], epochs[several[0]])  # 4 x 8 is the best grid of 32 workers in figure 9.
    today = find_payoff(
        lab,
        job,
        "HybridSGD",
        Timed("hybridsgd", partial(step_time, best)),
        "latency",
        measure=outcome.measure,
        sample_ratios=speedups(epochs[1], epochs[best]),
        # With one replica, any number of workers gives the iterates of exact SGD.
        baselines=[Timed("s-step SGD", partial(step_time, 1))],
    )
    return Findings(
        basis="predicted",
        headline=ratio("speedup over s-step SGD in predicted time to the loss", speedups(hybrid[1], hybrid[best]), 5.3),
        baseline=ratio("FedAvg", speedups(hybrid[1], fedavg[best_fedavg])),
        others=[
            ratio("speedup over FedAvg in predicted time to the loss", over_fedavg, 121),
            ratio(f"epochs of FedAvg over those of 4 replicas, on {most} workers", fewer_epochs),
        ],
        tables=[*outcome.tables(), _test_prediction(lab, url, (1, best), in_node), today.table],
        plots=[BarPlot("Time to the target loss", ChartAxis(title="time", quantity="time"), bars), today.plot],
    )
