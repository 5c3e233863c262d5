"""What a training method is written with; what its closed form needs is in `geartrain.distributed.cost_terms`.

A method is a `Strategy`: a frozen dataclass of settings, whose types (`Count`, `Share`, `Size`, ...) say what they may
be. Its `attach` returns an `Attachment`, which says what happens at each point of a training step; for a method that
exchanges gradients `exchanged` makes it, of a `BucketExchange`. A method with servers or a program of its own has a
`bind`, which returns a `Worker` or a `Service`.
"""

from geartrain.common.errors import StrategyError
from geartrain.perf.cluster.placement import ServicePlace
from geartrain.training.core.context import Context
from geartrain.training.core.hooks import Alone, Attachment, BucketExchange, GradientAttachment, Loop, exchanged
from geartrain.training.core.options import Count, Momentum, Positive, Range, Ranks, Share, Size
from geartrain.training.core.stateful import Stateful
from geartrain.training.core.strategy import Equivalence, Needs, Paper, Roles, Strategy
from geartrain.training.core.task_worker import TaskWorker
from geartrain.training.core.worker import Batch, Batches, Service, StepResult, Task, Worker

__all__ = [
    "Alone",
    "Attachment",
    "Batch",
    "Batches",
    "BucketExchange",
    "Context",
    "Count",
    "Equivalence",
    "GradientAttachment",
    "Loop",
    "Momentum",
    "Needs",
    "Paper",
    "Positive",
    "Range",
    "Ranks",
    "Roles",
    "Service",
    "ServicePlace",
    "Share",
    "Size",
    "Stateful",
    "StepResult",
    "Strategy",
    "StrategyError",
    "Task",
    "TaskWorker",
    "Worker",
    "exchanged",
]
