"""The base class of strategies for sparse linear tasks."""

from __future__ import annotations

import math

from geartrain.compare.conformance.claims import Claims
from geartrain.core.strategy import Strategy
from geartrain.core.strategy_api import Task
from geartrain.papers.shared.sparse_linear.task import SPARSE_LINEAR_TASKS, SparseLinearTask
from geartrain.papers.shared.sparse_linear.worker import import_sgd_kernels
from geartrain.simulator.descriptions import describes


class SparseLinearStrategy(Strategy):
    """A strategy whose step is many SGD updates of a linear model, after which all workers agree on the weights."""

    task_kind = SPARSE_LINEAR_TASKS
    on_resize = "parts"
    attach_unsupported_reason = "it runs its own compiled loop over the samples of a SparseLinearTask"

    def check_task(self, task: Task, num_workers: int) -> None:
        import_sgd_kernels()  # compiles once, so that the workers load the result from Numba's cache

    def samples_per_step(self, task: Task, batch: int) -> int:
        num_samples = task.unwrap(SparseLinearTask).problem.num_samples
        batches_per_epoch = math.ceil(num_samples / batch)
        return round(num_samples / batches_per_epoch)


@describes(SparseLinearStrategy)
class SparseLinearClaims(Claims):
    """The results that `SparseLinearStrategy` must reproduce."""

    matches_single_process = False  # a plain loop takes one update per batch
