"""SymSGD and HybridSGD: speed against scikit-learn, and memory per rank."""

import math
import time
import tracemalloc
from dataclasses import dataclass
from statistics import median

import numpy as np
import psutil
from scipy import sparse
from sklearn.linear_model import SGDClassifier

import geartrain as gt
from benchmarks.common.results import Header
from benchmarks.common.timing import format_ms, time_call
from geartrain.core.task.pickling import CloudpickleMixin
from geartrain.papers.shared.sparse_linear.libsvm import load_package_word_counts
from geartrain.runtime.real.engine import RealEngine
from geartrain.simulator.cluster import load_cluster
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.costs.resolution import resolve_with_costs
from geartrain.simulator.engine import RealEngineAdapter
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.trainer.loop.trainer import Trainer

EPOCHS = 5


def make_wide_data(samples=32768, features=10**6, nonzeros=100):
    """Return a binary problem whose feature frequencies follow Zipf's law."""
    rng = np.random.default_rng(0)
    columns = (features ** rng.random(samples * nonzeros)).astype(np.int32)
    indptr = nonzeros * np.arange(samples + 1, dtype=np.int32)
    matrix = sparse.csr_array((np.ones(len(columns)), columns, indptr), shape=(samples, features))
    matrix.sum_duplicates()
    matrix.data[:] = 1
    scores = matrix @ rng.normal(size=features)
    return matrix, scores > np.median(scores)


def make_dense_data(samples=16384, features=128, classes=100):
    rng = np.random.default_rng(0)
    matrix = rng.normal(size=(samples, features)) / features**0.5
    return sparse.csr_array(matrix), (matrix @ rng.normal(size=(features, classes))).argmax(1)


def make_tiny_data():
    return make_wide_data(samples=8192, features=1000, nonzeros=5)


def load_binary_packages():
    words, sections = load_package_word_counts()
    return words, sections % 2


def time_scikit_learn_epoch(task):
    """Return the seconds of one more epoch, which excludes input validation."""
    data = task.problem.source.load()
    features = sparse.csr_matrix((data.features.data, data.features.indices, data.features.indptr), data.features.shape)

    def fit(epochs):
        options = {"learning_rate": "constant", "eta0": task.problem.default_lr, "shuffle": False, "tol": None}
        classifier = SGDClassifier("log_loss", penalty=None, max_iter=epochs, **options)
        return time_call(lambda: classifier.fit(features, data.labels)).wall

    return median(fit(1 + EPOCHS) - fit(1) for _ in range(3)) / EPOCHS


@dataclass
class TimedTrainers(CloudpickleMixin):
    """Runs the training loop for each strategy.

    Returns the seconds per epoch with all overheads, the CPU seconds of an epoch's steps, and the last step's loss.
    """

    strategies: list
    task: gt.Task
    batch: int
    epochs: int

    def __call__(self, ctx):
        return [self.time_epoch(ctx, strategy) for strategy in self.strategies]

    def time_epoch(self, ctx, strategy):
        steps = math.ceil(self.task.problem.num_samples / self.batch)
        worker = strategy.bind(ctx, self.task)
        untimed_step = worker.step
        cpu_seconds = []

        def timed_step(batches):
            start = time.process_time()
            result = untimed_step(batches)
            cpu_seconds.append(time.process_time() - start)
            return result

        worker.step = timed_step
        total_steps = self.epochs * steps + 1
        result = Trainer(strategy=strategy, task=self.task, steps=total_steps, batch=self.batch)(ctx, worker)
        ends = [entry.end for entry in ctx.control_plane.current_rank_log().steps[-total_steps:]]
        return float(np.median(np.diff(ends[::steps]))), steps * median(cpu_seconds), result.final_loss


def time_epochs(engine, task, strategies, workers, epochs):
    """Return the seconds per epoch, the CPU seconds of the busiest rank and the loss, each by strategy."""
    cluster = load_cluster("local")
    batch = workers * task.batch_per_worker
    resolved = [resolve_with_costs(each, None, Placement(cluster, workers), batch, task=task) for each in strategies]
    results = engine.run(TimedTrainers(resolved, task, batch, epochs), cluster, workers=workers).results
    seconds, cpu_seconds, losses = np.transpose(results)
    return seconds.max(1), cpu_seconds.max(1), losses.mean(1)


def speed(quick):
    loaders = {
        "128 dense features, 100 classes": make_dense_data,
        "packages, 58 classes": load_package_word_counts,
        "packages, 2 classes": load_binary_packages,
        "32,768 samples with up to 100 of a million features": make_wide_data,
    }
    strategies = [gt.HybridSGD(), gt.SymSGD(), gt.SymSGD(asynchronous=True)]
    real = RealEngineAdapter(RealEngine(isolated=True))
    simulated = SimulatedEngine(DEFAULT_COMPUTE)
    yield Header(
        "data",
        "scikit-learn",
        "one worker",
        "strategy",
        "two workers (speed-up)",
        "CPU time of the busier one",
        "simulated speed-up",
        "loss over one worker's",
    )
    for label, load in ({"tiny": make_tiny_data} if quick else loaders).items():
        task = gt.SparseLinearTask(load)
        scikit_learn = format_ms(time_scikit_learn_epoch(task))
        # On one worker, all three run the same loop. The fastest run is the baseline.
        one, one_cpu, one_loss = np.min(time_epochs(real, task, strategies, 1, EPOCHS), axis=1)
        two, two_cpu, two_loss = time_epochs(real, task, strategies, 2, EPOCHS)
        simulated_one = time_epochs(simulated, task, strategies[:1], 1, 1)[0][0]
        simulated_two = time_epochs(simulated, task, strategies, 2, 1)[0]
        for index, strategy in enumerate(strategies):
            yield (
                *((label, scikit_learn, format_ms(one)) if index == 0 else ("", "", "")),
                f"`{strategy}`",
                f"{format_ms(two[index])} ({one / two[index]:.2g})",
                f"{format_ms(two_cpu[index])} ({one_cpu / two_cpu[index]:.2g})",
                f"{simulated_one / simulated_two[index]:.2g}",
                f"{two_loss[index] / one_loss:.3f}",
            )


@dataclass
class RankMemory(CloudpickleMixin):
    """Returns, for each strategy, the peak megabytes of a rank's data and model during a step, and of its process."""

    task: gt.Task

    def __call__(self, ctx):
        strategies = (gt.SymSGD(), gt.HybridSGD(replicas=ctx.num_workers), gt.HybridSGD(replicas=1, unroll=128))
        strategies[0].bind(ctx, self.task)  # so that imports are not counted
        return [self.measure(ctx, strategy) for strategy in strategies]

    def measure(self, ctx, strategy):
        batches = self.task.batches(ctx.rank, ctx.num_workers, 4096, 0)
        tracemalloc.start()
        worker = strategy.bind(ctx, self.task)
        worker.prepare_data(batches)
        tracemalloc.reset_peak()
        worker.step(batches)
        peak = tracemalloc.get_traced_memory()[1] + worker.model.weight.nbytes
        tracemalloc.stop()
        return round(peak / 1e6), round(psutil.Process().memory_info().rss / 1e6)


def memory(quick):
    probe = RankMemory(gt.SparseLinearTask(make_tiny_data if quick else make_wide_data))
    yield Header("ranks", "`symsgd`", "`hybridsgd`, one replica per rank", "`hybridsgd:replicas=1`", "process")
    for workers in (1,) if quick else (1, 2, 4, 8):
        results = RealEngine(isolated=True).run(probe, workers=workers).results
        peaks, processes = np.max(results, axis=0).T
        yield workers, *(f"{megabytes} MB" for megabytes in (*peaks, max(processes)))
