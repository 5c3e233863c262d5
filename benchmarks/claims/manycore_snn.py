"""Spiking networks: step time on a manycore chip and on real cores, memory per rank, and accuracy against time."""

from dataclasses import dataclass

import psutil

import geartrain as gt
from benchmarks.common.accuracy_curves import accuracy_table_and_figure, train_tuned_seeds
from benchmarks.common.results import Header
from benchmarks.common.timing import format_ms
from geartrain.engines.real.engine import RealEngine
from geartrain.models.tasks.registry import get_task
from geartrain.papers.studies.manycore_snn import SpikingStepShape
from geartrain.perf.cluster import load_cluster
from geartrain.perf.cluster.device import load_device
from geartrain.training.task.pickling import CloudpickleMixin

WIDE_TASK = "spiking:hidden_size=2048,lr=0.0003"


def chip(quick):
    shape = SpikingStepShape()
    cluster = load_cluster("ipu-gc200")
    dense = shape.dense_step_seconds(load_device("a100"))
    speedup_title = f"speed-up over a dense A100 ({format_ms(dense)})"
    yield Header("activity", "step on the chip", speedup_title, "simulated step on 4 tiles")
    for activity in (0.1,) if quick else (0.5, 0.1, 0.05, 0.01, 0.005):
        seconds = shape.sparse_step_seconds(cluster, activity)
        options = {"engine": "simulated", "cluster": cluster, "workers": 4, "steps": 2, "evaluate": False}
        run = gt.train("spiking:grad_threshold=-100", strategy=gt.ManycoreSNN(max_activity=activity), **options)
        yield f"{activity:.1%}", format_ms(seconds), f"{dense / seconds:.1f}", format_ms(run.step_time)


def speed(quick):
    task, steps = ("spiking", 3) if quick else (WIDE_TASK, 10)
    runs = [("single", 1), ("manycore_snn", 1), ("ddp", 2), ("manycore_snn", 2)]
    yield Header("strategy", "workers", "step")
    for strategy, workers in runs[-1:] if quick else runs:
        run = gt.train(task, strategy=strategy, workers=workers, batch=32, steps=steps, evaluate=False)
        yield f"`{strategy}`", workers, format_ms(run.step_time)


@dataclass
class RankMemory(CloudpickleMixin):
    """Returns the megabytes of a rank's weights, gradients and Adam state after a step, and of its process."""

    task: gt.Task

    def __call__(self, ctx):
        worker = gt.ManycoreSNN().bind(ctx, self.task)
        worker.step(self.task.batches(0, 1, 32, 0))
        states = worker.state_dict()["optimizer"]["state"].values()
        tensors = [state[key] for state in states for key in ("exp_avg", "exp_avg_sq")]
        tensors += [tensor for weight in worker.model.parameters() for tensor in (weight, weight.grad)]
        nbytes = sum(tensor.to_local().untyped_storage().nbytes() for tensor in tensors)
        return round(nbytes / 1e6), round(psutil.Process().memory_info().rss / 1e6)


def memory(quick):
    probe = RankMemory(get_task("spiking" if quick else WIDE_TASK))
    yield Header("ranks", "weights, gradients and Adam state per rank", "process")
    for workers in (1,) if quick else (1, 2, 4, 8):
        record = RealEngine().run(probe, load_cluster("local"), workers=workers)
        yield workers, *(f"{megabytes} MB" for megabytes in max(record.results))


def accuracy(quick):
    task = get_task("spiking")
    lr_scales = (1,) if quick else (0.1, 0.3, 1, 3)
    options = {"cluster": "dgx-a100", "batch": 32, "steps": 2 if quick else 150, "evaluate_every": 2 if quick else 25}

    def trials():
        yield (baseline := train_tuned_seeds(task, lr_scales, strategy="single", workers=1, **options))
        for limit in (0.1,) if quick else (1.0, 0.1, 0.05):  # these keep the best rate of the dense baseline
            strategy = gt.ManycoreSNN(max_activity=limit)
            yield train_tuned_seeds(task, [baseline[0].task.lr_scale], strategy=strategy, workers=2, **options)

    yield from accuracy_table_and_figure(trials(), 0.9, "docs/images/time-spiking.svg")
