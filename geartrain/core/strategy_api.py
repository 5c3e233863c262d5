"""Public API for writing strategies.

A `Strategy` is a frozen dataclass of options whose type annotations define the valid values. Its `attach` method
returns `StepHooks`, which run at fixed points of each training step. Strategies that synchronize gradients can build
these from a `BucketExchange` with `bucketed_hooks`. Strategies that need servers or their own training step override
`bind` and return a `Worker` or a `Service`.
"""

from geartrain.common.errors import StrategyError
from geartrain.core.context import Context
from geartrain.core.hooks import NoOpHooks, StepHooks, TrainingLoop
from geartrain.core.options.fields import Count, Momentum, Positive, Proportion, Range, RankCount, Size
from geartrain.core.services import ServicePlacement
from geartrain.core.stateful import Stateful
from geartrain.core.strategy import Paper, Requirements, Roles, Strategy
from geartrain.core.sync.gradient_sync import BucketExchange, GradientSyncHooks, bucketed_hooks
from geartrain.core.task.batch import Batch, Batches
from geartrain.core.task.definition import Task
from geartrain.core.task_worker import TaskWorker
from geartrain.core.worker import Service, StepResult, Worker

__all__ = [
    "NoOpHooks",
    "StepHooks",
    "Batch",
    "Batches",
    "BucketExchange",
    "Context",
    "Count",
    "GradientSyncHooks",
    "TrainingLoop",
    "Momentum",
    "Requirements",
    "Paper",
    "Positive",
    "Range",
    "RankCount",
    "Roles",
    "Service",
    "ServicePlacement",
    "Proportion",
    "Size",
    "Stateful",
    "StepResult",
    "Strategy",
    "StrategyError",
    "Task",
    "TaskWorker",
    "Worker",
    "bucketed_hooks",
]
