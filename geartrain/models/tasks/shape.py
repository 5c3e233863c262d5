"""The shape of a task's step, traced once and not in every process."""

from __future__ import annotations

from geartrain.models.tasks import TASKS
from geartrain.models.trace_cache import cached_workload
from geartrain.perf.workload.spec import Workload
from geartrain.training.core.worker import Task


def task_shape(task: Task, seed: int = 0) -> Workload:
    """What `task_workload` says of a task, read if it was kept.

    Only tasks that come with the package are kept: what decides another one stands in files that nobody knows. Their
    shapes are the same for every seed. However fast one is traced, that loads what takes as long as PyTorch itself.
    """

    def trace() -> Workload:
        from geartrain.models.tracing.tracer import task_workload

        return task_workload(task, seed)

    return (
        cached_workload(f"task {task.name} {vars(task)}", trace, worth=0.0) if type(task) in TASKS.values() else trace()
    )
