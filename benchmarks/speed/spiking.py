"""Spiking networks: step time on real cores, and memory per rank."""

from dataclasses import dataclass

import psutil

import geartrain as gt
from benchmarks.common.results import Header
from benchmarks.common.timing import format_ms
from geartrain.core.task.pickling import CloudpickleMixin
from geartrain.runtime.real.engine import RealEngine
from geartrain.tasks.registry import get_task

WIDE_TASK = "spiking:hidden_size=2048,lr=0.0003"


def speed(quick):
    task, steps = ("spiking", 3) if quick else (WIDE_TASK, 10)
    runs = [("single", 1), ("manycore_snn", 1), ("ddp", 2), ("manycore_snn", 2)]
    yield Header("strategy", "workers", "step")
    for strategy, workers in runs[-1:] if quick else runs:
        run = gt.train(task, strategy=strategy, workers=workers, batch=32, steps=steps, evaluate=False)
        yield f"`{strategy}`", workers, format_ms(run.timing.step_time)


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
        record = RealEngine(isolated=True).run(probe, workers=workers)
        yield workers, *(f"{megabytes} MB" for megabytes in max(record.results))
