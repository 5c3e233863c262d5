"""`ShardedShapes`: what `FSDPWorker` sends and when, for a model without numbers.

PyTorch's `fully_shard` refuses such models. Here hooks say which unit runs, and gradients, as they arrive, which unit
is done; the same collectives follow, in the same order, with the same copies in and out of flat tensors. A test holds
the two against each other.

Workers whose parts have as many rows do the same in every step. Where a task has nothing but shapes, one `Motions` goes
through a step for all of them, and each worker repeats what was written down.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property, lru_cache, partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from geartrain.common.cache import IdentityKey, LRUCache
from geartrain.common.torch_compat import run_backward, without_dispatch
from geartrain.distributed.parallel.apply.fsdp import model_units
from geartrain.distributed.parallel.apply.fsdp_comm import FSDPCollectives
from geartrain.distributed.parallel.layout import FSDPLayout
from geartrain.distributed.parallel.replay.fsdp_copies import into_gather, into_sum, out_of_gather
from geartrain.distributed.parallel.replay.tape import ReplayCollectives, Written, WrittenCollectives
from geartrain.distributed.parallel.replay.tensor import GroupSums
from geartrain.models.tasks.workload_task import WorkloadTask
from geartrain.models.tracing.tracer import task_workload
from geartrain.perf.capture.accounting import charge, charge_all, charged_to
from geartrain.perf.compute.offload import host_copy_cost
from geartrain.perf.graph.fsdp_units import (
    all_shards_nonempty,
    local_shard_rows,
    padded_shard_numel,
    unit_param_indices,
)
from geartrain.perf.workload.spec import Block
from geartrain.perf.workload.tp_sharding import shard_workload
from geartrain.training.core.backward import step_optimizer, step_optimizer_on_host
from geartrain.training.core.buckets import trainable_parameters
from geartrain.training.core.context import Context
from geartrain.training.core.worker import StepResult, Worker
from geartrain.training.task.batch import Batch, Batches
from geartrain.training.task.definition import Task


@dataclass(eq=False)
class _Unit:
    """Parameters that travel together.

    Attributes:
        parameters: whole ones, as the model has them.
        parts: this worker's of each, flat and padded.
        sizes: their elements.
        reshard: they are given back after forward.
        present: they are whole at the moment.
        under_way: their gather and what it writes into.
        arrived: gradients of this step.
        done: they have been summed.
    """

    parameters: Sequence[nn.Parameter]
    parts: Sequence[Tensor]
    sizes: tuple[int, ...]
    reshard: bool
    present: bool = False
    under_way: tuple[dist.Work, Tensor] | None = None
    arrived: set[nn.Parameter] = field(default_factory=set)
    done: bool = False

    @property
    def numel(self) -> int:
        """Of this worker's parts."""
        return sum(self.sizes)


@dataclass(frozen=True)
class _Layout:
    """Where a model's parameters belong; the same on all ranks.

    Attributes:
        held: of each unit the positions of its parameters.
        rest: those of no unit.
        watched: modules with parameters, and the unit of each.
    """

    held: Sequence[Sequence[int]]
    rest: Sequence[int]
    watched: Sequence[tuple[str, int]]


_LAYOUTS: LRUCache[_Layout] = LRUCache(16)


def _layout(task: Task, model: nn.Module) -> _Layout:
    names, listed = model_units(task, model), [name for name, _ in model.named_parameters()]
    held = [unit_param_indices(unit, listed) for unit in names]
    owners = [name for name, module in model.named_modules() if any(True for _ in module.parameters(recurse=False))]
    parts = [Block(modules=tuple(unit), shape=()) for unit in names]
    return _Layout(
        held=held,
        rest=sorted(set(range(len(listed))).difference(*held)),
        watched=[(name, at) for at, part in enumerate(parts) for name in owners if part.contains(name)],
    )


class ShardedShapes(Worker):
    """One worker; arguments as of `FSDPWorker`."""

    def __init__(self, ctx: Context, task: Task, sharding: FSDPLayout) -> None:
        self._device = ctx.device
        self._collectives = FSDPCollectives(ctx, sharding.mesh(ctx), sharding.comm_dtype, offload=sharding.cpu_offload)
        self._motions: Motions | Repeated
        if isinstance(task, WorkloadTask) and task.recorded:
            self._motions = Repeated(task, sharding, self._collectives)
        else:
            self._motions = Motions(task, sharding, self._collectives, ctx.device, ctx.seed)
        self.model = self._motions.model

    def step(self, batches: Batches) -> StepResult:
        batch = batches.take().to(self._device)
        self._motions.step(batch)
        return StepResult(None, batch.num_samples)

    def gather_full_model(self) -> None:
        self._motions.assemble()

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        return

    def close(self) -> None:
        self._motions.close()
        self._collectives.close()


class Motions:
    """Goes through the steps of one worker.

    Args:
        task, sharding: as of `FSDPWorker`.
        collectives: what the worker sends with.
        device, seed: of the worker.
    """

    def __init__(
        self, task: Task, sharding: FSDPLayout, collectives: ReplayCollectives, device: torch.device, seed: int
    ) -> None:
        self._sums = None
        if sharding.tp > 1:
            whole = task.workload if isinstance(task, WorkloadTask) else task_workload(task)
            task = WorkloadTask(shard_workload(whole, sharding.tp))
        self._device, self._task, self._ahead, self._passes = device, task, sharding.prefetch, sharding.num_microbatches
        model = task.build_model(seed)
        self.model = model if all(p.is_meta for p in model.parameters()) else model.to(device)
        if sharding.tp > 1:
            self._sums = GroupSums(self.model, whole, sharding.tp, collectives.sum_maps)
        self._collectives = collectives
        self._parameters = trainable_parameters(self.model)
        own = [_part(p, self._collectives) for p in self._parameters]
        self._own = dict(zip(self._parameters, own, strict=True))
        self._optimizer = task.build_optimizer(torch.nn.ParameterList(own))
        self._offload = sharding.cpu_offload
        self._update = partial(step_optimizer, task, self._optimizer)
        if sharding.cpu_offload:
            state = task.workload.optimizer_state if isinstance(task, WorkloadTask) else None
            self._update = partial(step_optimizer_on_host, task, self._optimizer, state)
        self._all_hold_some = all_shards_nonempty([tuple(p.shape) for p in self._parameters], sharding.dp_shard)
        self._root, self._units = self._laid_out(
            _LAYOUTS.get_or_compute(IdentityKey(task), lambda: _layout(task, self.model)), sharding
        )
        self._unit_of = {p: at for at, unit in enumerate(self._units) for p in unit.parameters}
        self._here = len(self._units)
        self._hooks: list[RemovableHandle] = [p.register_post_accumulate_grad_hook(self._arrived) for p in self._own]

    def _laid_out(self, layout: _Layout, sharding: FSDPLayout) -> tuple[_Unit, list[_Unit]]:
        """What belongs to no unit, and the units; hooks say when each runs."""
        parameters, last = list(self.model.parameters()), len(layout.held) - 1
        units = [
            self._unit([parameters[k] for k in held], sharding.reshard and at < last)
            for at, held in enumerate(layout.held)
        ]
        for name, at in layout.watched:
            self._watch(self.model.get_submodule(name), at)
        return self._unit([parameters[k] for k in layout.rest], reshard=False), units

    def _watch(self, module: nn.Module, at: int) -> None:
        self._hooks = [*getattr(self, "_hooks", []), module.register_forward_pre_hook(lambda *_: self._enter(at))]

    def _unit(self, parameters: Sequence[nn.Parameter], reshard: bool) -> _Unit:
        size = self._collectives.size
        parts = [_empty(padded_shard_numel(p.shape, size), dtype=p.dtype) for p in parameters]
        return _Unit(parameters, parts, tuple(part.numel() for part in parts), reshard)

    def step(self, batch: Batch) -> None:
        """Forward, backward and update."""
        for part in self._own.values():
            part.grad = None
        for each in batch.split(self._passes):
            self._pass(each)
        if not self._all_hold_some:
            self._collectives.agree(torch.empty(1, device=self._device))
        self._update()

    def _pass(self, batch: Batch) -> None:
        if self._sums:
            self._sums.samples = batch.num_samples
        for unit in self._all():
            unit.done, unit.present = False, False
            unit.arrived.clear()
        self._use(self._root)
        self._gather_ahead(range(min(self._ahead, len(self._units))))
        loss = self._task.compute_loss(self.model, batch).mean
        for unit in self._units:
            unit.present = unit.present and not unit.reshard
        self._here = len(self._units)
        self._go_back_to(len(self._units) - 1)
        run_backward(loss, torch.full_like(loss, batch.weight))
        for unit in self._all():
            self._sum(unit)
        for unit in self._units:
            if unit.under_way:  # gathered ahead of a backward that did not come to it
                unit.under_way[0].wait()
                unit.under_way = None
        self._collectives.wait()
        self._add_gradients()

    def _all(self) -> list[_Unit]:
        return [self._root, *self._units]

    # --- parameters -------------------------------------------------------------------------------------------------

    def _enter(self, at: int) -> None:
        """A module of a unit runs, in forward."""
        unit = self._units[at]
        if not unit.present:
            self._use(unit)
            self._gather_ahead(range(at + 1, min(at + 1 + self._ahead, len(self._units))))

    def _gather_ahead(self, which: Sequence[int]) -> None:
        for at in which:
            self._gather(self._units[at])

    def _gather(self, unit: _Unit) -> None:
        if unit.present or unit.under_way or not unit.parts:
            return
        size, kept = self._collectives.size, unit.parts[0].dtype
        travels = self._task.compute_dtype or kept
        charge_all(into_gather(unit.sizes, size, kept, travels))
        if self._offload:
            charge(host_copy_cost(unit.numel * kept.itemsize))
        mine, whole = (_empty(count, dtype=travels) for count in (unit.numel, size * unit.numel))
        unit.under_way = self._collectives.gather(whole, mine), whole

    @torch.no_grad()
    def _use(self, unit: _Unit) -> None:
        """Wait until a unit is whole."""
        self._gather(unit)
        if unit.under_way:
            work, whole = unit.under_way
            work.wait()
            charge_all(out_of_gather(unit.sizes, self._collectives.size, whole.dtype))
            unit.under_way = None
        unit.present = True

    # --- gradients --------------------------------------------------------------------------------------------------

    def _go_back_to(self, at: int) -> None:
        """Backward comes to a unit."""
        while self._here > max(at, 0):
            self._here -= 1
            self._use(self._units[self._here])
            self._gather_ahead(range(self._here - 1, max(-1, self._here - 1 - self._ahead), -1))

    def _arrived(self, parameter: Any) -> None:
        at = self._unit_of.get(parameter)
        unit = self._root if at is None else self._units[at]
        unit.arrived.add(parameter)
        if at is None:
            return
        for later in range(self._here, at, -1):
            self._leave(later)
        if at and len(unit.arrived) == sum(p.requires_grad for p in unit.parameters):
            self._leave(at)

    def _leave(self, at: int) -> None:
        if at < len(self._units) and not self._units[at].done:
            self._sum(self._units[at])
            self._go_back_to(at - 1)

    @torch.no_grad()
    def _sum(self, unit: _Unit) -> None:
        """Sum the gradients of a unit, once."""
        gradients = [p.grad for p in unit.parameters if p in unit.arrived and p.grad is not None]
        if unit.done or not gradients:
            return
        unit.done, size = True, self._collectives.size
        shapes, dtype = tuple(tuple(gradient.shape) for gradient in gradients), gradients[0].dtype
        numel = sum(padded_shard_numel(shape, size) for shape in shapes)
        charge_all(into_sum(shapes, numel, size, dtype))
        self._collectives.reduce(_empty(numel, dtype=dtype), _empty(size * numel, dtype=dtype))

    @torch.no_grad()
    def _add_gradients(self) -> None:
        for parameter, part in self._own.items():
            if parameter.grad is not None:
                mine, parameter.grad = _empty(*part.shape, dtype=part.dtype), None
                part.grad = mine if part.grad is None else part.grad.add_(mine)

    def assemble(self) -> None:
        """Every parameter is gathered, one after another."""
        for parameter in self.model.parameters():
            numel, size = padded_shard_numel(parameter.shape, self._collectives.size), self._collectives.size
            part, whole = (_empty(count, dtype=parameter.dtype) for count in (numel, size * numel))
            self._collectives.gather(whole, part, exact=True).wait()

    def close(self) -> None:
        """Leave the model as it was."""
        for hook in self._hooks:
            hook.remove()
        if self._sums:
            self._sums.close()
        for parameter in self._parameters:
            parameter.grad = None


def _part(parameter: nn.Parameter, collectives: ReplayCollectives) -> nn.Parameter:
    """This worker's part of a parameter; it may have no rows."""
    mine = local_shard_rows(parameter.shape[0], collectives.size, collectives.place)
    return nn.Parameter(_empty(mine, *parameter.shape[1:], dtype=parameter.dtype))


# --- what is written down for all -----------------------------------------------------------------------------------


class Repeated:
    """What another worker did whose parts have as many rows; arguments as of `Motions`."""

    def __init__(self, task: WorkloadTask, sharding: FSDPLayout, collectives: FSDPCollectives) -> None:
        extents = {parameter.shape[0] for parameter in task.workload.parameters}
        alike = tuple(local_shard_rows(extent, collectives.size, collectives.place) for extent in sorted(extents))
        self._collectives = collectives
        self._notes = _NOTES.get_or_compute(
            (IdentityKey(task), sharding, alike), lambda: _Notes(task, sharding, collectives.size, collectives.place)
        )
        self.model = self._notes.model

    def step(self, batch: Batch) -> None:
        """Forward, backward and update."""
        self._notes.step(batch).repeat(self._collectives)

    def assemble(self) -> None:
        """Every parameter is gathered, one after another."""
        self._notes.assembled.repeat(self._collectives)

    def close(self) -> None:
        """The model is nobody's own."""


class _Notes:
    """Of the workers that do the same."""

    def __init__(self, task: WorkloadTask, sharding: FSDPLayout, size: int, place: int) -> None:
        self._written = WrittenCollectives(size, place)
        with charged_to(None):
            self._motions = Motions(task, sharding, self._written, torch.device("meta"), 0)
        self.model = self._motions.model
        self._steps: dict[int, Written] = {}

    def step(self, batch: Batch) -> Written:
        """One with so many samples."""
        count = batch.num_samples
        if count not in self._steps:
            self._steps[count] = self._written.written(lambda: self._motions.step(batch))
        return self._steps[count]

    @cached_property
    def assembled(self) -> Written:
        """All parameters are gathered."""
        return self._written.written(self._motions.assemble)


_NOTES: LRUCache[_Notes] = LRUCache(64)


@lru_cache(maxsize=1 << 14)
def _empty(*shape: int, dtype: torch.dtype) -> Tensor:
    """A tensor without numbers, which all ranks can share."""
    with without_dispatch():
        return torch.empty(shape, dtype=dtype, device="meta")
