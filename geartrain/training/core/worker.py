"""The `Task`, `Batches`, `Worker` and `Service` interfaces.

A `Task` defines the model, optimizer, loss, metric and data. A `Worker` builds its model and optimizer from the task
and runs one training step at a time. A `Service`, such as a parameter server, supports the workers and does not train.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, Protocol

import torch
from torch import Tensor, nn

from geartrain.common.errors import RunError, StrategyError, TaskError
from geartrain.perf.capture.blocks import untraced_blocks
from geartrain.perf.workload.spec import Block
from geartrain.training.core.buckets import find_nonfinite_flag_param


@dataclass(frozen=True)
class Batch:
    """The samples for one forward pass.

    Attributes:
        inputs: Tensor of shape `(num_samples, ...)`.
        targets: Tensor of shape `(num_samples, ...)`.
        weight: Fraction of the global batch, in (0, 1]. The weights of a global batch sum to 1, so summing `weight *
            mean_loss` over ranks gives the global mean loss.
    """

    inputs: Tensor
    targets: Tensor
    weight: float

    @property
    def num_samples(self) -> int:
        return len(self.inputs)


def iter_microbatches(batch: Batch, count: int) -> Iterator[Batch]:
    """Split `batch` into `count` near-equal micro-batches. Raises `StrategyError` if it has too few samples."""
    if batch.num_samples < count:
        raise StrategyError(
            f"a worker's {batch.num_samples} sample(s) cannot be divided among {count} passes; "
            "give a larger batch, or fewer passes"
        )
    inputs, targets = batch.inputs.tensor_split(count), batch.targets.tensor_split(count)
    for micro_inputs, micro_targets in zip(inputs, targets, strict=True):
        yield Batch(micro_inputs, micro_targets, batch.weight * len(micro_inputs) / batch.num_samples)


class Batches(Protocol):
    """One rank's data loader, which yields its shard of a fixed sequence of global batches.

    Global batch k holds the same samples for any number of workers. Worker r gets the r-th contiguous shard, and the
    first `batch % num_workers` workers get one extra sample.
    """

    def take(self, num_samples: int | None = None) -> Batch:
        """Return this rank's shard of the next global batch, or `num_samples` samples from its own stream."""
        ...

    def set_local_batch_sizes(self, sizes: Sequence[int]) -> None:
        """Split future global batches into shards of the given sizes instead of evenly."""
        raise TaskError(
            "the batches of this task can only be dealt in equal shares.\n"
            "  leave out --batch-split (and `batch_split` of the cluster file), "
            "or give them a method set_local_batch_sizes(sizes)"
        )

    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, state: dict[str, Any]) -> None: ...


class Task(ABC):
    """Base class for a training problem: model, optimizer, loss, metric and data.

    All factory methods must be deterministic: the same seed gives the same model on every rank and engine.

    Attributes:
        name: The name used on the command line.
        source: The origin of the data.
        sample_kind: Plural noun for the samples.
        lower_is_better: Names of the metrics for which lower values are better.
        static_graph: Whether forward, backward and the optimizer step run the same operations for all batches of one
            shape. The simulator then traces them once, which halves its run time.
        compute_dtype: The dtype that the model computes in, if different from that of its parameters.
    """

    name: ClassVar[str]
    source: ClassVar[str]
    sample_kind: ClassVar[str] = "samples"
    lower_is_better: ClassVar[frozenset[str]] = frozenset({"bits_per_byte", "error", "loss", "perplexity"})
    static_graph: ClassVar[bool] = False
    compute_dtype: torch.dtype | None = None

    @abstractmethod
    def model(self, seed: int) -> nn.Module:
        """Return a new model initialized from `seed`, leaving the global RNG state unchanged."""

    @abstractmethod
    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        """Return a new optimizer for `params`."""
        ...

    @abstractmethod
    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Return the mean loss over `batch` as a scalar tensor."""

    @abstractmethod
    def metric(self, model: nn.Module) -> dict[str, float]:
        """Return metrics on held-out data, the main one first, e.g. `{"accuracy": 0.97}`. May be empty."""

    @abstractmethod
    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> Batches:
        """Return this worker's data loader. `batch` is the global batch size, at least `num_workers`."""

    def split_points(self) -> Sequence[str] | None:
        """Return the names of the submodules that make up the model, in execution order.

        Pipeline and gear strategies split the model between them. Returns None if the model is not sequential.
        """
        return None

    def sharding_blocks(self, model: nn.Module) -> tuple[Block, ...]:
        """Return the blocks that are all-gathered one at a time when `model` is sharded.

        They follow `split_points()` if defined, and the module structure otherwise.
        """
        return untraced_blocks(model, self.split_points())


def evaluate_metrics(task: Task, model: nn.Module) -> dict[str, float]:
    """Return `task.metric(model)` as floats. Raises `RunError` if it is not a dict of numbers."""
    metrics: Any = task.metric(model)
    try:
        return {str(name): float(value) for name, value in metrics.items()}
    except (AttributeError, TypeError, ValueError) as error:
        raise RunError(
            f"the metric of task {task.name!r} returned {str(metrics)[:60]!r}\n"
            '  return numbers by name, the main one first, like {"accuracy": 0.97}, or {} where there is none'
        ) from error


@dataclass(frozen=True)
class StepResult:
    """The result of one training step on one worker.

    Attributes:
        loss: Mean loss over this worker's samples. None if it had no samples or ran on meta tensors.
        samples: Number of samples that this worker processed.
        updates: Number of model updates applied.
        staleness: Age, in updates, of the weights used to compute the gradient. None if not applicable.
        values: Extra values to log for the step, e.g. `{"consensus_distance": 0.3}`.
    """

    loss: float | None
    samples: int
    updates: int = 1
    staleness: float | None = None
    values: Mapping[str, float] = field(default_factory=dict)


class Worker(ABC):
    """Base class for running a strategy on a training rank. Create all state in the constructor.

    Attributes:
        model: The model being trained.
    """

    model: nn.Module

    @property
    def nonfinite_flag(self) -> Tensor:
        """A tensor whose first element becomes NaN when any worker's loss is non-finite; see `is_nonfinite`."""
        return find_nonfinite_flag_param(self.model)

    @abstractmethod
    def step(self, batches: Batches) -> StepResult:
        """Run one training step on the next samples from `batches`."""
        ...

    @abstractmethod
    def state_dict(self) -> dict[str, Any]:
        """Return the state needed to resume exactly: model, optimizer, residuals, counters and in-flight data.

        The entries "model" (see `model_state_dict`) and "optimizer" (see `optimizer_state_by_name`) of all workers are
        saved as one PyTorch distributed checkpoint. Other entries may hold tensors, arrays and plain values.
        """

    @abstractmethod
    def load_state_dict(self, state: dict[str, Any]) -> None: ...

    def model_state_dict(self) -> dict[str, Any]:
        """Return this worker's part of the model under the original model's `state_dict` keys, without gathering it.

        Sharded tensors are DTensors, and a pipeline stage has only its own keys. Called on all workers at the same
        point, to export the final model and to find the shards to load from a checkpoint.
        """
        return self.model.state_dict()

    def pause(self) -> None:
        """Prepare to pause for checkpointing or evaluation, so that no rank is left waiting for this one.

        Called on all workers after the same step.
        """
        return

    def apply_pending_updates(self) -> None:
        """Apply deferred updates so that `model` can be read between steps. Must not change the training result.

        Called on all workers at the same point, before periodic evaluation and before checkpointing.
        """
        return

    def finish(self) -> None:
        """Complete in-flight communication so that `model` has its final weights. Called once, after the last step."""
        return

    def gather_full_model(self) -> None:
        """Gather the full weights into `model` if this worker holds only a shard. The next step uses the shard again.

        Called on all workers at the same point before every evaluation, including the final one.
        """
        return

    def close(self) -> None:
        """Remove hooks, shut down services and stop background tasks. Called once, even after an error."""
        return


class Service(ABC):
    """Base class for running a strategy on a non-training rank, such as a parameter server."""

    @abstractmethod
    def run(self) -> None:
        """Serve requests until the workers report that they have finished."""

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        return
