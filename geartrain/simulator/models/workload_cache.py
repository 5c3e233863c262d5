"""On-disk cache of the traced step costs of training tasks, so that not every process has to trace them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol, runtime_checkable

from geartrain.common.errors import UntraceableTaskError
from geartrain.core.task.definition import Task
from geartrain.simulator.models.trace_cache import cached_workload
from geartrain.simulator.workload.spec import Workload
from geartrain.tasks.registry import is_registered


@runtime_checkable
class TracesItself(Protocol):
    """A `Task` whose cost does not follow from the shapes of a batch alone."""

    def trace_workload(self, seed: int) -> Workload:
        """Return the costs of a training step. Raises `UntraceableTaskError` if they cannot be found."""


@runtime_checkable
class ReadsModelFiles(Protocol):
    """A built-in `Task` whose options only name a model. That name may stand for another model later, or elsewhere."""

    def model_config_text(self) -> str:
        """Return what determines the model's layers."""


def cached_if_registered(task: Task, part: str, trace: Callable[[], Workload]) -> Workload:
    """Return the result of `trace`. That of a built-in task is kept on disk, under the name `part`."""
    if not is_registered(task):
        return trace()
    config = task.model_config_text() if isinstance(task, ReadsModelFiles) else ""
    return cached_workload(f"{part} of task {task!r} {config}", trace, min_seconds=0.0)


def cached_task_workload(task: Task, seed: int = 0) -> Workload:
    """Return the traced costs of a task's training step, from the disk cache if possible.

    Only built-in tasks are cached, since others may depend on unknown files. Their workloads do not depend on the seed.
    Even fast traces are cached, because tracing imports modules that take as long to load as PyTorch.
    """
    if isinstance(task, TracesItself):
        return task.trace_workload(seed)

    def trace() -> Workload:
        from geartrain.simulator.models.tracing.tracer import task_workload

        return task_workload(task, seed)

    return cached_if_registered(task, "step", trace)


def task_workload_if_traceable(task: Task, seed: int = 0) -> Workload | None:
    """Return the traced costs of a task's training step, or None if tracing fails. Training works without them."""
    try:
        return cached_task_workload(task, seed)
    except UntraceableTaskError:
        return None
