"""Traces a task with an item encoder, whose work depends on how often the items recur and not only on shapes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import dataclass, fields, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.flop_counter import FlopCounterMode

from geartrain.common.errors import UntraceableTaskError
from geartrain.common.usercode.stack_frames import as_user_error
from geartrain.core.model.side_effects import override_attributes
from geartrain.core.task.definition import Task
from geartrain.core.task.evaluation import isolated_evaluation
from geartrain.core.task.rng import fork_rng
from geartrain.papers.gear_training.item_encoder import chunk_size_of, find_item_ids
from geartrain.simulator.models.tracing.meta_device import check_models_fit_in_ram
from geartrain.simulator.models.tracing.tracer import task_workload, trace_step
from geartrain.simulator.models.workload_cache import cached_if_registered
from geartrain.simulator.workload.spec import Workload

FindEncoderFn = Callable[[nn.Module], nn.Module]

_SAMPLES_PER_BATCH = 32
_MIN_BATCHES = 4
_MAX_BATCHES = 512
_MAX_HEAD_FLOP = 2e10
"""Counting the ids runs the head, which may be expensive too."""

_MAX_GROUP_SIZE = 8
"""Items per sample of the encoder's trace. With several, the two traced batches are padded to similar lengths."""

_MAX_TRACED_SAMPLES = 4


@dataclass(frozen=True, kw_only=True)
class ItemPopularity:
    """How often the items are used, in groups of equally popular ones.

    Attributes:
        uses_per_sample: The mean number of uses that an item of each group gets from one sample.
        num_items: The size of each group.
    """

    uses_per_sample: tuple[float, ...]
    num_items: tuple[float, ...]

    @property
    def lookups_per_sample(self) -> float:
        return float(np.dot(self.uses_per_sample, self.num_items))

    def distinct_items(self, samples: float) -> float:
        """Return the expected number of different items in so many samples."""
        return float(np.dot(-np.expm1(-samples * np.array(self.uses_per_sample)), self.num_items))


@dataclass(frozen=True, kw_only=True, eq=False)
class ItemWorkload(Workload):
    """The step of an `ItemEncoderTask`, with what a prediction needs to treat its encoder separately.

    Attributes:
        encoder_name: The submodule that encodes items.
        encoder: Its passes, where a sample is `group_size` items. None if it is frozen.
        encoding_bytes: The size of one item's encoding.
        encoding_numel: Its number of elements.
        num_calls: Calls of the encoder in a forward pass.
        chunk_size: The most items that `cached_gear` encodes at once.
    """

    encoder_name: str
    encoder: Workload | None
    group_size: int
    encoding_bytes: int
    encoding_numel: int
    num_calls: int
    chunk_size: int
    popularity: ItemPopularity

    def is_in_encoder(self, name: str) -> bool:
        """Return whether the layer or parameter with this name belongs to the encoder."""
        return f"{name.partition('#')[0]}.".startswith(f"{self.encoder_name}.")


@dataclass
class _ObservedIds:
    """The ids that the first samples of a task pass to its encoder. `encoding` is that of one of them."""

    uses: Counter[int]
    num_samples: int = 0
    num_batches: int = 0
    num_calls: int = 0
    encoding: Tensor | None = None


class _NotItemIdsError(Exception):
    """The encoder is not called as `ItemEncoderTask` describes."""


def trace_item_task(task: Task, find_encoder: FindEncoderFn, seed: int) -> Workload:
    """Return an `ItemWorkload`, or a plain workload if the task does not call its encoder with item ids.

    Raises:
        UntraceableTaskError: If the model or its encoder cannot be traced.
    """
    try:
        check_models_fit_in_ram(task, 2, "predict a smaller model", seed)
        with fork_rng(seed):
            return _trace(task, find_encoder, seed)
    except _NotItemIdsError:
        return task_workload(task, seed)
    except UntraceableTaskError:
        raise
    except Exception as error:
        raise UntraceableTaskError(f"task {task.name!r} cannot be traced: {as_user_error(error) or error}") from error


def _trace(task: Task, find_encoder: FindEncoderFn, seed: int) -> ItemWorkload:
    model = task.build_model(seed)
    encoder = find_encoder(model)
    observed = _observe_ids(task, model, encoder)
    assert observed.encoding is not None, "the encoder was called"
    popularity = _estimate_popularity(observed, task.num_train_samples())
    items = torch.tensor(list(observed.uses))
    group_size = max(1, min(_MAX_GROUP_SIZE, len(items) // _MAX_TRACED_SAMPLES))

    def trace_model() -> Workload:
        if not _skips_repeated_ids(encoder, items):
            return task_workload(task, seed)
        line = _fit_distinct_items(popularity, observed.num_calls / observed.num_batches, task.batch_per_worker)
        traced = task_workload(_with_distinct_items(task, find_encoder, items, line), seed)
        return replace(traced, recipe=replace(traced.recipe, seq_len=0))  # an item's tokens are not a sample's

    def encode(module: nn.Module, samples: int) -> Tensor:
        with task.autocast_context(torch.device("cpu")):
            encodings: Tensor = module(_first_items(items, samples * group_size))
        return encodings.sum()

    def trace_encoder() -> Workload:
        return trace_step(encoder, encode, name=f"the encoder of {task.name}", source=task.source, meta=False)

    workload = cached_if_registered(task, "step with recurring items", trace_model)
    encoder_workload = None
    if any(parameter.requires_grad for parameter in encoder.parameters()):
        encoder_workload = cached_if_registered(task, "encoder", trace_encoder)
        encoder_workload = replace(encoder_workload, optimizer_state=workload.optimizer_state)
    return ItemWorkload(
        **{field.name: getattr(workload, field.name) for field in fields(Workload)},
        encoder_name=next(name for name, module in model.named_modules() if module is encoder),
        encoder=encoder_workload,
        group_size=group_size,
        encoding_bytes=observed.encoding.nbytes,
        encoding_numel=observed.encoding.numel(),
        num_calls=max(1, round(observed.num_calls / observed.num_batches)),
        chunk_size=chunk_size_of(encoder),
        popularity=popularity,
    )


def _first_items(items: Tensor, count: int) -> Tensor:
    return items[torch.arange(count) % len(items)]


# --- how often the items recur ---


def _observe_ids(task: Task, model: nn.Module, encoder: nn.Module) -> _ObservedIds:
    """Run the loss on up to an epoch, with one fixed encoding in place of the encoder."""
    observed = _ObservedIds(Counter())
    encode = encoder.forward

    def count_ids(*args: Any, **kwargs: Any) -> Tensor:
        ids = find_item_ids(args, kwargs)
        if ids is None:
            raise _NotItemIdsError
        if ids.numel() == 0:
            return torch.as_tensor(encode(ids))
        if observed.encoding is None:
            observed.encoding = _encode_first_item(encode, ids)
        observed.uses.update(ids.flatten().tolist())
        observed.num_calls += 1
        return observed.encoding.expand(*ids.shape, *observed.encoding.shape).clone()

    epoch = task.num_train_samples() or _MAX_BATCHES * _SAMPLES_PER_BATCH
    batch_size = min(_SAMPLES_PER_BATCH, epoch)
    batches = task.batches(0, 1, batch_size, 0)

    def run_batch() -> None:
        task.compute_loss(model, batches.take())
        observed.num_batches += 1
        observed.num_samples += batch_size

    # The model stays in training mode, in which it may sample negatives.
    with torch.no_grad(), override_attributes(encoder, {"forward": count_ids}):
        run_batch()
        num_batches = min(epoch // batch_size, _MAX_BATCHES)
        if num_batches > 1:
            affordable = int(_MAX_HEAD_FLOP // max(1, _count_flop(run_batch)))
            for _ in range(2, min(num_batches, max(_MIN_BATCHES, affordable))):
                run_batch()
    if not observed.uses:
        raise _NotItemIdsError
    return observed


def _encode_first_item(encode: Callable[[Tensor], Any], ids: Tensor) -> Tensor:
    few = ids[(slice(2),) * ids.dim()]  # batch norm may refuse a single one
    encodings = encode(few)
    if not isinstance(encodings, Tensor) or encodings.shape[: few.dim()] != few.shape:
        raise _NotItemIdsError
    return encodings[(0,) * few.dim()]


def _estimate_popularity(observed: _ObservedIds, epoch: int | None) -> ItemPopularity:
    """Group the items by their observed uses.

    An item that was seen once in a part of the data stands for the many that were not seen. They are assumed to be used
    once per epoch, which errs on the side of too little reuse.
    """
    coverage = observed.num_samples / (epoch or _MAX_BATCHES * observed.num_samples)
    uses_per_sample = []
    num_items = []
    for uses, count in sorted(Counter(observed.uses.values()).items()):
        share = coverage if uses == 1 else 1.0
        uses_per_sample.append(share * uses / observed.num_samples)
        num_items.append(count / share)
    return ItemPopularity(uses_per_sample=tuple(uses_per_sample), num_items=tuple(num_items))


# --- the step of a strategy without a cache ---


def _count_flop(function: Callable[[], object]) -> int:
    with FlopCounterMode(display=False) as counter:
        function()
    return int(counter.get_total_flops())


def _skips_repeated_ids(encoder: nn.Module, items: Tensor) -> bool:
    """Return whether the encoder does less work for one id twice than for two ids."""
    pair = _first_items(items, 2)
    with isolated_evaluation(encoder):
        return _count_flop(lambda: encoder(pair[[0, 0]])) < 0.75 * _count_flop(lambda: encoder(pair))


def _fit_distinct_items(popularity: ItemPopularity, num_calls: float, batch_per_worker: int) -> Sequence[float]:
    """Return `(fixed, per_id)`: a line through the distinct items of a call, for the usual local batch sizes.

    A workload is linear in the batch size, but the number of distinct items levels off. Relative errors are minimized.
    """
    sizes = np.geomspace(max(1, batch_per_worker / 4), max(32, 4 * batch_per_worker), num=8) / num_calls
    distinct = np.array([popularity.distinct_items(size) for size in sizes])
    per_id, fixed = np.polyfit(sizes * popularity.lookups_per_sample, distinct, deg=1, w=1 / distinct)
    return max(0.0, fixed), max(0.0, per_id)


def _with_distinct_items(task: Task, find_encoder: FindEncoderFn, items: Tensor, line: Sequence[float]) -> Task:
    """Return a copy of `task` whose encoder gets as many distinct items as `line` says, whatever ids it is given.

    The tracer repeats samples to enlarge a batch, so an encoder that skips repeated ids would seem to cost the same.
    """
    fixed, per_id = line
    shapes = []

    def replace_ids(_: nn.Module, args: Any, kwargs: Any) -> tuple[tuple[Tensor], dict[str, Any]]:
        ids = args[0] if args else next(iter(kwargs.values()))
        shapes.append(ids.shape)
        count = max(1, round(fixed + per_id * ids.numel()))
        return (_first_items(items, count).to(ids.device),), {}

    def restore_shape(_: nn.Module, args: Any, encodings: Tensor) -> Tensor:
        shape = shapes.pop()
        rows = torch.arange(shape.numel(), device=encodings.device) % len(encodings)
        return encodings[rows].view(*shape, *encodings.shape[1:])

    def build_model(seed: int) -> nn.Module:
        model = task.build_model(seed)
        find_encoder(model).register_forward_pre_hook(replace_ids, with_kwargs=True)
        find_encoder(model).register_forward_hook(restore_shape)
        return model

    traced = copy(task)
    vars(traced)["build_model"] = build_model
    return traced
