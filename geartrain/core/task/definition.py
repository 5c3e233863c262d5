"""`Task`, which describes a training problem with ordinary PyTorch objects."""

from __future__ import annotations

import copy
import inspect
import reprlib
import warnings
import weakref
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import Any, TypeVar

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import CosineAnnealingLR, LRScheduler, OneCycleLR, PolynomialLR, ReduceLROnPlateau

from geartrain.common.errors import TaskError
from geartrain.common.metric_names import is_lower_better
from geartrain.common.progress import note_progress
from geartrain.common.sharing import Sharing
from geartrain.common.torch_compat.introspection import tree_leaves
from geartrain.common.torch_compat.rank_view import GroupView
from geartrain.core.model.analysis.model_blocks import find_blocks_without_tracing
from geartrain.core.model.analysis.structure import Block
from geartrain.core.splits import DEFAULT_BATCH_PER_WORKER
from geartrain.core.task.batch import Batch, Batches, SplitFn
from geartrain.core.task.client_batches import ClientBatches
from geartrain.core.task.clients import datasets_of_clients, pooled_source
from geartrain.core.task.data_source import DataSource
from geartrain.core.task.kind import TaskKind
from geartrain.core.task.loss import BatchLoss
from geartrain.core.task.loss_group import call_in_loss_group
from geartrain.core.task.optimizer_mode import enter_train_mode
from geartrain.core.task.parameter_watch import guarded_forward
from geartrain.core.task.partition import Partition, check_indices, check_partition
from geartrain.core.task.pickling import CloudpickleMixin
from geartrain.core.task.rng import fork_rng
from geartrain.core.task.sharded_batches import ShardedBatches

_T = TypeVar("_T")

LossOutput = Tensor | tuple[Tensor, Tensor | float]
"""Return type of a loss function: the mean loss, optionally with the number of items, like tokens, it averages."""

_TASK_METHOD_BY_CONSTRUCTOR_ARGUMENT = {
    "model": "build_model",
    "optimizer": "build_optimizer",
    "lr_scheduler": "build_scheduler",
    "loss": "batch_loss",
    "metrics": "evaluate",
}

_BUILT_MODULES: weakref.WeakValueDictionary[int, nn.Module] = weakref.WeakValueDictionary()
"""Weak references, by id, to the modules built so far, to detect a model function that returns one twice."""


@dataclass(frozen=True)
class _TaskConstructorArgs:
    """The functions and datasets passed to `Task`. They may be None in a subclass that overrides the methods."""

    model: Callable[[], nn.Module] | None = None
    loss: Callable[[Any, Any], LossOutput] | None = None
    optimizer: Callable[[Any], Optimizer] | None = None
    lr_scheduler: Callable[[Optimizer], LRScheduler] | None = None
    metrics: Callable[[Any, Any], Mapping[str, Any]] | None = None
    train_data: DataSource | None = None
    eval_data: DataSource | None = None
    client_eval_data: DataSource | None = None
    eval_batch_size: int = 1
    split_points: Sequence[str] | None = None


class Task(CloudpickleMixin):
    """A training problem: model, data, loss and optimizer.

        task = gt.Task(
            model=lambda: nn.Linear(30, 2),
            train_data=TensorDataset(inputs, labels),
            loss=lambda model, batch: F.cross_entropy(model(batch[0]), batch[1]),
            optimizer=lambda model: torch.optim.AdamW(model.parameters()),
        )

    Strategies use a task only through its methods, which a subclass may override.

    Args:
        model: Returns a new model. The call is seeded, so that all ranks get the same weights.
        train_data: A map-style or iterable dataset, or a function that returns one. Optional if `partition` is a
            function.
        loss: Maps the model and a batch to the loss. One that averages over a varying number of items, such as
            unpadded tokens, may return `(mean loss, number of items)`.
        optimizer: Maps the model to its optimizer.
        eval_data: Finite held-out data. Evaluation reports its mean loss as "loss".
        metrics: Maps the model and a batch of `eval_data` to `{name: mean}`, the main metric first. Batches are
            weighted by their samples, or by `count` where a value is `(mean, count)`.
        lr_scheduler: Maps the optimizer to a scheduler, which is stepped after every optimizer step. A
            `ReduceLROnPlateau` is stepped after every periodic evaluation, by default once per epoch. It follows the
            loss, or with `mode="max"` the first metric for which higher is better.
        ema_decay: Keep an exponential moving average of the weights with this decay per step, such as 0.999. The
            average is the model that is evaluated and returned.
        after_step: Called with the model and the index of the step after every optimizer step, without gradients.
            It may change parameters in place, as for a mean teacher or a weight constraint. Under a sharded layout
            they are DTensors.
        max_grad_norm: Clip gradients to this 2-norm, taken over the entire model.
        collate_fn: Merges a list of samples into a batch, which may be any pytree, as for `DataLoader`.
        shuffle: Whether to reshuffle a map-style `train_data` in each epoch.
        partition: Which client owns which data. "iid": nobody, unless `clients` is given. "sorted" by label, or
            "dirichlet-0.5", where a lower number gives more unequal mixes of classes, make equally large parts. A list
            gives each client's indices into `train_data`. A function maps a client's number, from 0, to its map-style
            dataset, and is called when that is needed. Clients are weighted by their number of samples.
        clients: Their number. Default: the length of that list, or one for each worker. With more clients than
            workers, each worker runs one that is drawn at random in each round.
        eval_partition: Each client's held-out data: a list of indices into `eval_data`, or a function as above.
            Default: `eval_data` is divided so that each client has its own mix of classes, if there are classes.
            Without `eval_data`, metrics and targets use the held-out data of all `clients`, if their number is given.
        loader_workers: Processes per rank that load training batches ahead. They do not change the batches.
        eval_batch_size: Samples per evaluation batch.
        split_batch: Maps `(batch, start, stop)` to the batch of those samples. If given, every worker collates the
            global batch and takes its shard with this function, which also makes the micro-batches.
        autocast: Run `loss` and `metrics` under `torch.autocast` with this dtype. float16 uses loss scaling.
        sync_batch_norm: Compute batch norm statistics over all data-parallel ranks.
        local_data: In an elastic job, each node has its own `train_data` and `eval_data`. A node then counts by the
            size of its dataset instead of by its speed, and streams count equally.
        coupled_loss: Whether a sample's loss depends on the others in its batch, as with in-batch negatives. Workers
            then get whole micro-batches. False declares a mean over the samples, or over the returned number of
            items. Default: test how the gradients of a batch's parts add up.
        split_points: Names of the submodules that make up a sequential model, in execution order.
        lower_is_better: Names of further metrics for which lower values are better.
        name: The name in reports and checkpoints.

    Attributes:
        source: The origin of the data, for reports.
        kind: The family of a specialized task, such as a graph, which decides the strategies that can train it.
        is_timing_only: Whether the task replays the costs of a model in a simulation, and has no weights or data.
        takes_user_model: Whether a subclass in geartrain gets its model and loss from the user, as `Task` itself does.
        quantized: Whether frozen weights are stored in 4 bits. Such a model cannot be split across workers.
        keeps_vocabulary: Whether pretrained embeddings are never resized, so that PEFT adapters are saved without them.
        notes: Warnings about the data, such as truncated samples, which are shown before training.
        sample_preview: A sample for that display. Unlike the notes, it is in no file and no report.
        batch_per_worker: The default local batch size.
        lr_scale: Multiplier of all scheduled learning rates; see `with_lr_scale`.
        tested_sharing: The result of the current run's split test, once it has needed one.

    Raises:
        TaskError: If an argument is invalid.
    """

    name: str = "task"
    source: str = "a user-defined task"
    kind: TaskKind | None = None
    is_timing_only = False
    takes_user_model: bool = False
    quantized = False
    keeps_vocabulary: bool = False
    notes: tuple[str, ...] = ()
    sample_preview: str | None = None
    batch_per_worker: int = DEFAULT_BATCH_PER_WORKER
    lower_is_better: frozenset[str] = frozenset(
        {
            "bits_per_byte",
            "cer",
            "error",
            "eval_loss",
            "loss",
            "mae",
            "mape",
            "mse",
            "nll",
            "perplexity",
            "ppl",
            "rmse",
            "smape",
            "val_loss",
            "wer",
        }
    )
    after_step: Callable[[Any, int], object] | None = None
    ema_decay: float | None = None
    max_grad_norm: float | None = None
    autocast: torch.dtype | None = None
    sync_batch_norm: bool = False
    local_data: bool = False
    coupled_loss: bool | None = None
    lr_scale: float = 1.0
    tested_sharing: Sharing | None = None
    _parts = _TaskConstructorArgs()

    def __init__(
        self,
        *,
        model: Callable[[], nn.Module],
        train_data: Any = None,
        loss: Callable[[Any, Any], LossOutput],
        optimizer: Callable[[Any], Optimizer],
        eval_data: Any = None,
        metrics: Callable[[Any, Any], Mapping[str, Any]] | None = None,
        lr_scheduler: Callable[[Optimizer], LRScheduler] | None = None,
        ema_decay: float | None = None,
        after_step: Callable[[Any, int], object] | None = None,
        max_grad_norm: float | None = None,
        collate_fn: Callable[[list[Any]], Any] | None = None,
        shuffle: bool = True,
        partition: Partition = "iid",
        clients: int | None = None,
        eval_partition: Sequence[Any] | Callable[[int], Any] | None = None,
        loader_workers: int = 0,
        eval_batch_size: int = 32,
        split_batch: SplitFn | None = None,
        autocast: torch.dtype | None = None,
        sync_batch_norm: bool = False,
        local_data: bool = False,
        coupled_loss: bool | None = None,
        split_points: Sequence[str] | None = None,
        lower_is_better: Collection[str] = (),
        name: str | None = None,
    ) -> None:
        _check_arguments(locals())
        train_source = DataSource(
            train_data, collate_fn, split_batch, shuffle, loader_workers, partition=partition, clients=clients
        )
        eval_source = None
        if eval_data is not None:
            eval_source = DataSource(eval_data, collate_fn, task_argument_name="eval_data")
        client_eval_source = None
        if eval_partition is not None:
            _check_eval_partition(eval_partition, train_source, eval_source)
            client_eval_source = DataSource(
                eval_data, collate_fn, task_argument_name="eval_data", partition=eval_partition
            )
        parts = _TaskConstructorArgs(
            model=model,
            loss=loss,
            optimizer=optimizer,
            lr_scheduler=lr_scheduler,
            metrics=metrics,
            train_data=train_source,
            eval_data=eval_source,
            client_eval_data=client_eval_source,
            eval_batch_size=eval_batch_size,
            split_points=split_points,
        )
        # A subclass may set defaults as class attributes.
        attributes = {
            "_parts": parts,
            "name": name or self.name,
            "ema_decay": ema_decay or self.ema_decay,
            "max_grad_norm": max_grad_norm or self.max_grad_norm,
            "autocast": autocast or self.autocast,
            "sync_batch_norm": sync_batch_norm or self.sync_batch_norm,
            "local_data": local_data or self.local_data,
            "coupled_loss": self.coupled_loss if coupled_loss is None else coupled_loss,
            "lower_is_better": self.lower_is_better | set(lower_is_better),
        }
        if after_step is not None:  # otherwise a subclass may define it as a method
            attributes["after_step"] = after_step
        for key, value in attributes.items():
            object.__setattr__(self, key, value)  # a subclass may be a frozen dataclass of options

    def meets_target(self, metric: str, value: float, target: float) -> bool:
        """Return whether `value` of the named metric is at least as good as `target`."""
        if is_lower_better(metric, self.lower_is_better):
            return value <= target
        return value >= target

    def __init_subclass__(cls) -> None:
        """Reject a subclass method like `loss` or `model` that would never be called.

        These are the names of constructor arguments. The methods to override are `batch_loss`, `build_model` and so on.
        """
        members = vars(cls)
        for argument, method in _TASK_METHOD_BY_CONSTRUCTOR_ARGUMENT.items():
            # A subclass with its own constructor, or with the proper method, may call it from there.
            may_be_called = any(name in members for name in ("__init__", "__post_init__", method))
            if inspect.isfunction(members.get(argument)) and not may_be_called:
                raise TaskError(
                    f"{cls.__name__}.{argument} would never be called; use Task({argument}=...), or override {method}"
                )

    def __repr__(self) -> str:
        return f"{type(self).__name__}(name={self.name!r})"

    def unwrap(self, task_class: type[_T]) -> _T:
        """Return this task, or the one that it wraps, as a `task_class`. Raises `TaskError` if it is none.

        `geartrain.check_strategies` wraps tasks, so strategies use this to reach the attributes of a specialized task.
        """
        if not isinstance(self, task_class):
            raise TaskError(f"task {self.name!r} is not a {task_class.__name__}")
        return self

    def with_lr_scale(self, scale: float) -> Task:
        """Return a copy of this task that trains with `scale` times its learning rates."""
        task = copy.copy(self)
        object.__setattr__(task, "lr_scale", self.lr_scale * scale)  # a subclass may be frozen
        return task

    def build_model(self, seed: int) -> nn.Module:
        """Return a new model in training mode, initialized from `seed`. The global RNG state is unchanged."""
        with fork_rng(seed), _no_warning_about_meta_weights():
            make_model = self._require_argument("model", self._parts.model)
            model = _check_return_type("model", make_model(), nn.Module)
        _check_model_is_fresh_instance(model)
        if any(isinstance(parameter, nn.UninitializedParameter) for parameter in model.parameters()):
            raise TaskError("model returned lazy modules; run one batch through the model before returning it")
        if not model.training:  # as from_pretrained returns it; otherwise the submodules keep their modes
            model.train()
        return model

    def build_optimizer(self, model: nn.Module) -> Optimizer:
        """Return a new optimizer for `model`."""
        make_optimizer = self._require_argument("optimizer", self._parts.optimizer)
        optimizer: Any = make_optimizer(model)
        if sum(isinstance(leaf, Optimizer) for leaf in tree_leaves(optimizer)) > 1:
            raise TaskError(
                "optimizer returned several optimizers, but a task has one loss and one optimizer.\n"
                "  use parameter groups; for a GAN, keep your loop and call geartrain.attach for each optimizer"
            )
        enter_train_mode(optimizer)
        return _check_return_type("optimizer", optimizer, Optimizer)

    def build_scheduler(self, optimizer: Optimizer) -> LRScheduler | None:
        """Return a new learning rate scheduler for `optimizer`, or None if the task has no schedule."""
        if self._parts.lr_scheduler is None:
            return None
        return _check_return_type("lr_scheduler", self._parts.lr_scheduler(optimizer), LRScheduler)

    def batch_loss(self, model: nn.Module, batch: Batch) -> LossOutput:
        """Return the raw result of the user's loss function. `compute_loss` adds autocast and the batch's weight."""
        loss_fn = self._require_argument("loss", self._parts.loss)
        return loss_fn(model, _copy_batch_containers(batch))

    def compute_loss(self, model: nn.Module, batch: Batch, *, count_on_device: bool = False) -> BatchLoss:
        """Run the forward pass under autocast, and return the mean loss with its weight in the global batch.

        With `count_on_device`, the item count and the weight of a counted loss are tensors, which the host never reads.
        """
        autocast: AbstractContextManager[Any] = nullcontext()
        if self.autocast is not None:
            tensors = batch.tensors() or [next(model.parameters())]
            autocast = self.autocast_context(tensors[0].device)
        with guarded_forward(model), autocast:
            output = call_in_loss_group(self.batch_loss, model, batch)
            return BatchLoss.from_output(output, batch, count_on_device=count_on_device)

    def autocast_context(self, device: torch.device) -> AbstractContextManager[Any]:
        """Return the task's `torch.autocast` context for `device`, or a no-op context without mixed precision."""
        if self.autocast is None or device.type == "meta":
            return nullcontext()
        # The cache of cast weights would go stale where a strategy updates or gathers weights during forward.
        return torch.autocast(device.type, self.autocast, cache_enabled=False)

    def dry_run_context(self, model: nn.Module) -> AbstractContextManager[None]:
        """Return the context in which the loss and the metrics are tried before a run. Their values are not used."""
        return nullcontext()

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        """Return the metrics on `eval_batches`, the main one first. Empty without any, or for a meta model.

        Call this through `evaluate_metrics`, which sets eval mode and protects the training state.
        """
        has_data = self._parts.eval_data is not None or self._parts.client_eval_data is not None
        if not has_data or next(model.parameters()).is_meta:
            return {}
        return average_batch_metrics(evaluate_batches(self, model))

    def eval_batches(self) -> Iterator[Batch]:
        """Yield the batches of `eval_data`, or without it those of each client's held-out data, if any."""
        parts = self._parts
        if parts.eval_data is not None:
            yield from parts.eval_data.unshuffled_batches(parts.eval_batch_size)
        elif parts.client_eval_data is not None and parts.train_data is not None:
            for source in datasets_of_clients(parts.client_eval_data, parts.train_data.num_clients or 0):
                yield from source.unshuffled_batches(parts.eval_batch_size)

    def evaluate_batch(self, model: nn.Module, batch: Batch) -> dict[str, tuple[float, float]]:
        """Return each metric's mean over `batch` and the number of items that it averages."""
        metrics: Mapping[str, Any] = {}
        if self._parts.metrics:
            with self.autocast_context(next(model.parameters()).device), GroupView().applied():
                metrics = self._parts.metrics(model, _copy_batch_containers(batch))
        means = {}
        try:
            for name, value in metrics.items():
                mean = value
                count = batch.num_samples
                if isinstance(value, tuple):
                    mean, count = value
                means[name] = (float(mean), float(count))
        except (AttributeError, TypeError, ValueError, RuntimeError) as error:
            raise TaskError(
                f'metrics returned {reprlib.repr(metrics)}; return means over the batch, like {{"accuracy": 0.97}}'
            ) from error
        if "loss" not in means:
            loss = self.compute_loss(model, batch)
            items = batch.num_samples if loss.items is None else float(loss.items)
            means["loss"] = (loss.mean.item(), items)
        return means

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> Batches:
        """Return a data-parallel rank's loader. `batch` is the global batch size, at least `num_workers`."""
        source = self._require_argument("train_data", self._parts.train_data)
        if source.has_clients and (num_workers > 1 or source.data is None):
            return ClientBatches(source, rank=rank, num_workers=num_workers, batch=batch, seed=seed)
        if source.has_clients:  # a single worker is the baseline that has all the data
            source = pooled_source(source, batch)
        return ShardedBatches(source, rank=rank, num_workers=num_workers, batch=batch, seed=seed)

    def num_train_samples(self) -> int | None:
        """Return the number of samples in an epoch, or None for a stream or a task that makes its own batches."""
        source = self._parts.train_data
        try:
            return None if source is None else source.size
        except TaskError:
            if type(self).batches is Task.batches:
                raise
            return None  # Its `train_data` need not be a dataset.

    def example_batch(self, num_samples: int) -> Batch:
        """Return a fixed batch of training samples, for tracing and verification. A smaller dataset is repeated."""
        if type(self).batches is Task.batches:  # another loader may be unable to repeat samples
            size = self.num_train_samples()
            if size is not None and size < num_samples:
                return replace(self.batches(0, 1, size, 0).take(num_samples), weight=1.0)
        return self.batches(0, 1, num_samples, 0).take()

    def split_points(self) -> Sequence[str] | None:
        """Return the names of the submodules that make up the model in execution order, or None if not declared."""
        return self._parts.split_points

    def sharding_blocks(self, model: nn.Module) -> tuple[Block, ...]:
        """Return the blocks that are all-gathered one at a time when `model` is sharded.

        They follow `split_points()` if defined, and the module structure otherwise.
        """
        return find_blocks_without_tracing(model, self.split_points())

    def check_model(self) -> None:
        """Raise `TaskError` if the model does not fit the data. Called before workers start; the default accepts it."""

    def schedule_steps(self) -> int | None:
        """Return the number of steps after which the learning-rate schedule ends, or None if that is not known.

        The default knows PyTorch's `OneCycleLR`, `CosineAnnealingLR` and `PolynomialLR`. Override it for others.
        """
        if self._parts.lr_scheduler is None:
            return None
        scheduler = self.build_scheduler(self.build_optimizer(self.build_model(0)))
        if isinstance(scheduler, OneCycleLR):
            return int(scheduler.total_steps)
        if isinstance(scheduler, CosineAnnealingLR):
            return int(scheduler.T_max)
        if isinstance(scheduler, PolynomialLR):
            return int(scheduler.total_iters)
        return None

    def warnings_for_steps(self, steps: int) -> list[str]:
        """Return warnings about a training of this length, such as a schedule that ends early. The default has none."""
        return []

    def save_assets(self, folder: Path) -> None:
        """Save files that belong with the trained model in `folder`, such as a tokenizer. The default saves none."""

    def _require_argument(self, argument: str, part: _T | None) -> _T:
        if part is None:
            raise TaskError(f"task {self.name!r} has no {argument}; pass {argument}= to Task.__init__")
        return part


BatchMetrics = Mapping[str, Sequence[float]]
"""The result of `Task.evaluate_batch`: each metric's mean and the number of items that it averages."""


def has_same_model(task: Task, other: Task) -> bool:
    """Return whether one task is a copy of the other with the same model, such as that of `with_lr_scale`."""
    if type(task) is not type(other) or task._parts.model is not other._parts.model:
        return False
    names = (vars(task).keys() & vars(other).keys()) - {"lr_scale", "tested_sharing", "_parts"} | {"build_model"}
    return all(vars(task).get(name) is vars(other).get(name) for name in names)


def evaluates_by_batches(task: Task) -> bool:
    """Return whether `task.evaluate` is the average over batches of `eval_data`, which ranks can divide among them."""
    return type(task).evaluate is Task.evaluate and task._parts.eval_data is not None


def plateau_mode(task: Task) -> str | None:
    """Return the `mode` of the task's `ReduceLROnPlateau`, or None if it has another schedule or none."""
    if task._parts.lr_scheduler is None and type(task).build_scheduler is Task.build_scheduler:
        return None
    try:
        scheduler = task.build_scheduler(torch.optim.SGD([torch.zeros(1)]))  # the model may be slow to build
    except Exception:  # the schedule needs the task's parameter groups
        scheduler = task.build_scheduler(task.build_optimizer(task.build_model(0)))
    return scheduler.mode if isinstance(scheduler, ReduceLROnPlateau) else None


def num_eval_samples(task: Task) -> int | None:
    """Return the size of `eval_data`, or None if there is none or it is a stream."""
    source = task._parts.eval_data
    return None if source is None else source.size


def data_sources(task: Task) -> dict[str, DataSource]:
    """Return the datasets that geartrain itself loads for `task`, by the names of their arguments."""
    sources = {}
    if type(task).batches is Task.batches and task._parts.train_data is not None:
        sources["train_data"] = task._parts.train_data
    if evaluates_by_batches(task) and task._parts.eval_data is not None:
        sources["eval_data"] = task._parts.eval_data
    return sources


def num_clients(task: Task) -> int:
    """Return the number of clients that `task` gives, or 0 if it has none or one for each worker."""
    source = data_sources(task).get("train_data")
    return 0 if source is None else source.num_clients or 0


def has_clients(task: Task) -> bool:
    """Return whether the training data of `task` belongs to clients."""
    source = data_sources(task).get("train_data")
    return source is not None and source.has_clients


def held_out_sources(task: Task) -> tuple[DataSource | None, DataSource | None]:
    """Return `eval_data`, and the source whose partition is `eval_partition`; see `Clients.held_out`."""
    return task._parts.eval_data, task._parts.client_eval_data


def eval_batch_size(task: Task) -> int:
    """Return the task's argument of that name."""
    return task._parts.eval_batch_size


def with_train_data_as_shard(task: Task) -> Task:
    """Return a copy of `task` whose stream is not divided among the workers, because each has built its own."""
    source = replace(data_sources(task)["train_data"], is_shard=True)
    task = copy.copy(task)
    object.__setattr__(task, "_parts", replace(task._parts, train_data=source))  # a subclass may be frozen
    return task


def with_eval_batch_size(task: Task, batch_size: int) -> Task:
    """Return a copy of `task` with another `eval_batch_size`."""
    task = copy.copy(task)
    object.__setattr__(task, "_parts", replace(task._parts, eval_batch_size=batch_size))  # a subclass may be frozen
    return task


def sample_eval_batches(task: Task, num_samples: int, batch_size: int) -> list[Batch]:
    """Return `num_samples` samples of `eval_data`, in batches of `batch_size`, which must divide that number.

    They are evenly spaced, since the data may be sorted. Of a stream, they are the first ones.
    """
    source = task._parts.eval_data
    assert source is not None, "the caller has checked `evaluates_by_batches`"
    if source.size is None:
        return list(islice(source.unshuffled_batches(batch_size), num_samples // batch_size))
    indices = torch.arange(num_samples) * source.size // num_samples
    return [Batch(source.load(part), len(part)) for part in indices.split(batch_size)]


def evaluate_batches(task: Task, model: nn.Module, first: int = 0, stride: int = 1) -> list[BatchMetrics]:
    """Return the metrics of the evaluation batches number `first`, `first + stride`, and so on."""
    return evaluate_selected_batches(task, model, lambda index: index % stride == first)


def evaluate_selected_batches(task: Task, model: nn.Module, is_selected: Callable[[int], bool]) -> list[BatchMetrics]:
    """Return the metrics of the evaluation batches whose index `is_selected`."""
    device = next(model.parameters()).device
    results: list[BatchMetrics] = []
    for index, batch in enumerate(task.eval_batches()):
        note_progress()
        if is_selected(index):
            with fork_rng(index):  # so that a random loss does not depend on which rank computes it
                results.append(task.evaluate_batch(model, batch.to(device)))
    return results


def average_batch_metrics(batches: Sequence[BatchMetrics]) -> dict[str, float]:
    """Return each metric's mean over the items of all batches."""
    sums = defaultdict[str, float](float)
    counts = defaultdict[str, float](float)
    for metrics in batches:
        for name, (mean, count) in metrics.items():
            sums[name] += mean * count if count else 0.0  # the mean over no items may be NaN
            counts[name] += count
    return {name: total / counts[name] for name, total in sums.items() if counts[name]}


def _copy_batch_containers(batch: Batch) -> Any:
    """Return the batch's data in new containers, so that user code may call `batch.pop("labels")`."""
    return batch.map(lambda tensor: tensor).data


def _check_return_type(argument: str, value: Any, expected: type[_T]) -> _T:
    if not isinstance(value, expected):
        raise TaskError(f"{argument} returned a {type(value).__name__}; return a torch {expected.__name__}")
    return value


@contextmanager
def _no_warning_about_meta_weights() -> Iterator[None]:
    """In a dry run on the meta device, hide the warning that `load_state_dict` has no effect. It does in training."""
    if torch.get_default_device().type != "meta":
        yield
        return
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*copying from a non-meta parameter")
        yield


def _check_model_is_fresh_instance(model: nn.Module) -> None:
    """Raise `TaskError` if `model` reuses a trainable module, which simulated ranks and later runs would share."""
    for name, module in model.named_modules():
        if not any(parameter.requires_grad for parameter in module.parameters(recurse=False)):
            continue  # a frozen module may be shared
        if id(module) in _BUILT_MODULES:
            description = type(module).__name__
            if name:
                description += f" ({name!r})"
            raise TaskError(
                f"model returned the same {description} in two calls; "
                "build a new model in each call, or return copy.deepcopy(model)"
            )
        _BUILT_MODULES[id(module)] = module


def loss_closure_and_globals(task: Task) -> dict[str, Any]:
    """Return the global and closure variables that the task's `loss` argument reads, if it is a plain function."""
    if not inspect.isfunction(task._parts.loss):
        return {}
    variables = inspect.getclosurevars(task._parts.loss)
    return {**variables.globals, **variables.nonlocals}


# --- validation of the constructor's arguments ------------------------------------------------------------------------


def _is_function_with_arity(value: Any, num_args: int) -> bool:
    if not callable(value) or isinstance(value, nn.Module):
        return False
    if isinstance(value, type) and issubclass(value, torch.optim.Optimizer):  # takes parameters, not a model
        return False
    try:
        inspect.signature(value).bind(*range(num_args))
    except TypeError:
        return False
    except ValueError:  # some built-in functions have no signature
        pass
    return True


def _is_string_collection(value: Any) -> bool:
    return isinstance(value, Collection) and not isinstance(value, str) and all(isinstance(v, str) for v in value)


_ValidationRule = tuple[Callable[[Any], bool], str]
_BOOLEAN_ARGUMENT_RULE: _ValidationRule = (lambda v: isinstance(v, bool), "True or False")
_REQUIRED_ARGUMENT_RULES: dict[str, _ValidationRule] = {
    "model": (
        lambda v: _is_function_with_arity(v, 0),
        "a function that returns a new model, like lambda: copy.deepcopy(model)",
    ),
    "loss": (lambda v: _is_function_with_arity(v, 2), "a function (model, batch) -> mean loss"),
    "optimizer": (lambda v: _is_function_with_arity(v, 1), "a function like lambda model: AdamW(model.parameters())"),
    "loader_workers": (lambda v: type(v) is int and v >= 0, "an integer of 0 or more"),
    "eval_batch_size": (lambda v: type(v) is int and v >= 1, "an integer of 1 or more"),
    "lower_is_better": (_is_string_collection, "a list of metric names"),
    "shuffle": _BOOLEAN_ARGUMENT_RULE,
    "sync_batch_norm": _BOOLEAN_ARGUMENT_RULE,
    "local_data": _BOOLEAN_ARGUMENT_RULE,
}
_OPTIONAL_ARGUMENT_RULES: dict[str, _ValidationRule] = {
    "metrics": (lambda v: _is_function_with_arity(v, 2), "a function (model, batch) -> {name: value}"),
    "lr_scheduler": (lambda v: _is_function_with_arity(v, 1), "a function (optimizer) -> LRScheduler"),
    "after_step": (lambda v: _is_function_with_arity(v, 2), "a function (model, step) that updates the model in place"),
    "ema_decay": (lambda v: isinstance(v, float) and 0 < v < 1, "a number between 0 and 1, such as 0.999"),
    "clients": (lambda v: type(v) is int and v >= 1, "an integer of 1 or more"),
    "coupled_loss": _BOOLEAN_ARGUMENT_RULE,
    "collate_fn": (callable, "a function (list of samples) -> batch"),
    "split_batch": (lambda v: _is_function_with_arity(v, 3), "a function (batch, start, stop) -> batch"),
    "max_grad_norm": (lambda v: isinstance(v, int | float) and v is not True and v > 0, "a positive number, or None"),
    "autocast": (lambda v: v in (torch.bfloat16, torch.float16), "torch.bfloat16, torch.float16 or None"),
    "split_points": (_is_string_collection, "a list of submodule names"),
    "name": (lambda v: isinstance(v, str) and bool(v), "a non-empty string"),
}


def _check_arguments(arguments: Mapping[str, Any]) -> None:
    """Raise a `TaskError` that names the first invalid argument and what it should be."""
    for name, (is_valid, expected) in (_REQUIRED_ARGUMENT_RULES | _OPTIONAL_ARGUMENT_RULES).items():
        value = arguments[name]
        if value is None and name in _OPTIONAL_ARGUMENT_RULES:
            continue
        if not is_valid(value):
            raise TaskError(f"Task: {name} is {_describe_value(value)}; give {expected}")
    if arguments["train_data"] is None and not callable(arguments["partition"]):
        raise TaskError("Task: train_data is missing; give a dataset, or as partition a function (client) -> dataset")
    if arguments["metrics"] is not None and arguments["eval_data"] is None and arguments["eval_partition"] is None:
        raise TaskError("Task: metrics is given without eval_data; pass the dataset to compute them on")


def _check_eval_partition(partition: Any, train_data: DataSource, eval_data: DataSource | None) -> None:
    if not train_data.has_clients:
        raise TaskError("Task: eval_partition is given, but there are no clients; give partition or clients too")
    if isinstance(partition, str):
        raise TaskError(f"Task: eval_partition is {partition!r}; give lists of indices or a function, or leave it out")
    check_partition(partition, train_data.num_clients, "eval_partition")
    if not callable(partition):
        if eval_data is None or eval_data.size is None:
            raise TaskError("Task: eval_partition has indices, which need a map-style eval_data")
        check_indices(partition, eval_data.size, "eval_data", allow_empty=True)


def _describe_value(value: Any) -> str:
    if inspect.isfunction(value):
        return f"a function of ({', '.join(inspect.signature(value).parameters)})"
    if isinstance(value, type):
        return f"the class {value.__name__}"
    if isinstance(value, str | int | float | list | torch.dtype | None):
        return reprlib.repr(value)
    return f"an instance of {type(value).__name__}"
