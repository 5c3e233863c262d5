"""HybridSGD against s-step SGD and FedAvg, in time to a training loss.

Learning depends only on the number of replicas, so one worker trains each replica. The step on 2,048 workers is
predicted, because that many are too slow to simulate. The comparison with exact SGD is simulated, within one node.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean

import numpy as np
from torch import nn

from geartrain.display.charts import ChartAxis
from geartrain.models.tasks.sparse_linear.libsvm import load_package_word_counts
from geartrain.models.tasks.sparse_linear.task import SparseLinearTask
from geartrain.papers.checks import gain, speedups
from geartrain.papers.cpu_clusters import CPU_CORE, SHARED_MEMORY, cpu_cluster
from geartrain.papers.findings import BarPlot, Findings, PaperSetting, ResultTable, against_exact
from geartrain.papers.lab import Lab, TrainingJob
from geartrain.papers.recipe import Method, PaperRecipe, Sources, run_recipe
from geartrain.perf.cluster import Placement
from geartrain.perf.cluster.spec import LinkSpec
from geartrain.strategies.sparse.hybridsgd import HybridSGD

PAPER = PaperSetting(
    short_title="HybridSGD",
    citation="Aditya Devarakonda and Ramakrishnan Kannan, Communication-Efficient, 2D Parallel Stochastic Gradient "
    "Descent for Distributed-Memory Optimization (2025, arXiv 2501.07526).",
    topic="graphs, sparse models and spiking networks",
    strategies=("hybridsgd",),
    claim="Splitting both samples and features reaches a target loss up to 5.3 times as fast as s-step SGD, and up to "
    "121 times as fast as FedAvg. It converges better than FedAvg on as many processors.",
    trained="Logistic regression on word counts of 32,768 Debian packages in two classes, each grid at its best "
    "learning rate. The target is the training loss of exact SGD after three epochs.",
    simulated="Steps on random rows with the 3.2 million features of LIBSVM's url, within a node of 128 cores. Those "
    "on 2,048 cores, with 200 Gbit/s between nodes, and those of FedAvg are only predicted.",
    assumed="The data set, the node size, a mini-batch of 32 and averaging every 1,024 updates are our guesses. FedAvg "
    "runs on its best number of workers up to 32, the size of the mini-batch.",
    differences="The default grid minimizes the step time. We add other losses and multiple classes.",
    based_on="The abstract, the figures of the partitioning and of the speedups, and the first author's s-step code.",
    guessed_setting=True,
)

# A Cray EX, probably Perlmutter: two 64-core processors and one Slingshot port per node.
CLUSTER = cpu_cluster("cray-ex", CPU_CORE, 128, LinkSpec(bandwidth=25e9, latency=2e-6), SHARED_MEMORY)
WORKERS = 2048  # the paper's figure 9, where its best grid has 16 replicas
REPLICAS = (1, 4, 16, 32)
WORKERS_IN_NODE = (1, 8, 32, 128)
UNROLLS = (1, 8, 16, 32)  # the s of figure 9
URL_FEATURES = 3_231_961
URL_NONZEROS_PER_SAMPLE = 116
MINI_BATCH = 32  # of all replicas together
PERIOD = 1024  # updates between two averagings, which is one epoch of the task
TARGET_EPOCHS = 3
MAX_EPOCHS = 20
LR_SCALE = 32  # the task's own rate is for single samples


@dataclass(frozen=True)
class _Grid:
    """A strategy on some workers, with the predicted seconds of `PERIOD` updates and one averaging."""

    strategy: HybridSGD
    workers: int
    step_time: float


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


def _fastest_grid(url: SparseLinearTask, replicas: int, worker_counts: Sequence[int]) -> _Grid:
    """Return the number of workers and the s with the shortest predicted step."""
    batch = url.problem.num_samples
    grids = []
    for workers in worker_counts:
        if workers < replicas:
            continue
        placement = Placement(CLUSTER, workers)
        for unroll in UNROLLS:
            strategy = HybridSGD(replicas=replicas, unroll=unroll, period=batch // MINI_BATCH)
            grids.append(_Grid(strategy, workers, strategy.estimate_step_seconds(url.problem, placement, batch)))
    return min(grids, key=lambda grid: grid.step_time)


def _simulate(lab: Lab, url: SparseLinearTask, grid: _Grid) -> float:
    job = TrainingJob(task=url, workers=grid.workers, batch=url.problem.num_samples, steps=2, cluster=CLUSTER)
    return lab.train(job, grid.strategy, seeds=[0]).step_time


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

    epochs = {}
    hybrid = {}
    fedavg = {}
    for replicas in replica_counts:
        name = f"replicas: {replicas}"
        outcome.add(lab, name, Method(f"hybridsgd:replicas={replicas},period={period}", workers=replicas))
        with lab.stage(f"predicting steps with {replicas} replicas"):
            hybrid_step = _fastest_grid(url, replicas, [workers]).step_time
            fedavg_step = _fastest_grid(url, replicas, [replicas]).step_time
        outcome.step_times[name] = hybrid_step
        epochs[replicas] = outcome.steps(name)
        hybrid[replicas] = outcome.seconds(name)
        fedavg[replicas] = [fedavg_step * count for count in epochs[replicas]]

    several = replica_counts[1:]
    best = min(several, key=lambda replicas: fmean(hybrid[replicas]))
    best_fedavg = min(several, key=lambda replicas: fmean(fedavg[replicas]))

    # With one replica, any number of workers gives the iterates of exact SGD.
    counts = lab.pick(short=(4,), default=WORKERS_IN_NODE)
    grids = {replicas: _fastest_grid(url, replicas, counts) for replicas in replica_counts}
    best_in_node = min(several, key=lambda replicas: fmean(epochs[replicas]) * grids[replicas].step_time)
    in_node = {}
    simulated_rows = []
    for replicas in (1, best_in_node):
        grid = grids[replicas]
        step_time = _simulate(lab, url, grid)
        in_node[replicas] = [count * step_time for count in epochs[replicas]]
        times = [f"{1e3 * grid.step_time:.2f}", f"{1e3 * step_time:.2f}"]
        simulated_rows.append([str(replicas), str(grid.workers), *times])

    bars = {f"s-step SGD, {workers} workers": fmean(hybrid[1])}
    for replicas in several:
        bars[f"grid {replicas} x {workers // replicas}"] = fmean(hybrid[replicas])
    bars[f"FedAvg, {best_fedavg} workers"] = fmean(fedavg[best_fedavg])
    bars[f"s-step SGD, {grids[1].workers} workers"] = fmean(in_node[1])
    bars[f"grid {best_in_node} x {grids[best_in_node].workers // best_in_node}"] = fmean(in_node[best_in_node])
    most = replica_counts[-1]
    return Findings(
        checks=[
            gain("speedup over s-step SGD in predicted time to the loss", speedups(hybrid[1], hybrid[best]), 5.3),
            gain("speedup over FedAvg in predicted time to the loss", speedups(fedavg[best_fedavg], hybrid[best]), 121),
            # 4 x 8 is the best grid of 32 workers in figure 9.
            gain(
                f"epochs of FedAvg over those of 4 replicas, on {most} workers",
                speedups(epochs[most], epochs[several[0]]),
                None,
            ),
        ],
        exact=against_exact(
            f"s-step SGD on {grids[1].workers} workers",
            "time to the loss within one node",
            speedups(in_node[1], in_node[best_in_node]),
        ),
        tables=[
            *outcome.tables(),
            ResultTable(
                "Steps of the best grids within one node",
                ["replicas", "workers", "predicted [ms]", "simulated [ms]"],
                simulated_rows,
            ),
        ],
        plots=[BarPlot("Time to the target loss", ChartAxis(title="time", quantity="time"), bars)],
    )
