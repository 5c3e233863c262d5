"""`ShardedWorker`: trains a task with PyTorch's `fully_shard`, so that each worker keeps a part of every parameter.

    forward     for each unit: gather it, compute, give it back            the next one is gathered meanwhile
    backward    last to first: gather it again, compute, sum its gradients, each worker gets its part
    update      the task's optimizer, on this worker's part

Source: Zhao et al., PyTorch FSDP (2023, arXiv 2304.11277); Rajbhandari et al., ZeRO (2019, arXiv 1910.02054).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import CPUOffloadPolicy, FSDPModule, OffloadPolicy, fully_shard
from torch.distributed.tensor import DTensor

from geartrain.common.errors import StrategyError
from geartrain.common.torch_compat import backward_with
from geartrain.distributed.parallel.apply.dtensor_state import local, of_parts, whole_model
from geartrain.distributed.parallel.apply.fsdp_comm import ShardCollectives, lies_apart
from geartrain.distributed.parallel.apply.tensor import split_maps
from geartrain.distributed.parallel.fsdp_units import all_hold_some, units
from geartrain.distributed.parallel.layout import Sharding
from geartrain.models.tracing.tracer import task_splits
from geartrain.perf.capture.accounting import charge, uncharged
from geartrain.perf.compute.hosts import copy_work
from geartrain.perf.workload.split import usable
from geartrain.training.core.backward import mean_loss, on_device, update, update_on_host
from geartrain.training.core.buckets import trainable
from geartrain.training.core.context import Context
from geartrain.training.core.initial_sync import check_equal
from geartrain.training.core.worker import Batch, Batches, StepResult, Task, Worker, in_passes


def model_units(task: Task, model: nn.Module) -> list[tuple[str, ...]]:
    """The modules of each unit of a task's model; StrategyError where a parameter has no rows to share out."""
    shapes = {name: tuple(local(p).shape) for name, p in model.named_parameters() if p.requires_grad}
    for name, parameter in model.named_parameters():
        if parameter.dim() == 0:
            raise StrategyError(
                f"{name} of task {task.name!r} is a single number, which cannot be sharded; make it a tensor of one"
            )
    return units(task.parts(model), shapes)


class ShardedWorker(Worker):
    """One worker of a task whose parameters are sharded.

    `model` is the sharded one while it is trained. For an evaluation and at the end it is whole, on every worker.

    Args:
        ctx, task: as in `Strategy.bind`.
        sharding: how.
    """

    def __init__(self, ctx: Context, task: Task, sharding: Sharding) -> None:
        self._ctx, self._task, self._passes = ctx, task, sharding.passes
        self._model = task.model(ctx.seed).to(ctx.device)
        check_equal(self._model, ctx)
        mesh = sharding.mesh(ctx)
        if sharding.tensor > 1:
            with uncharged():
                split_maps(self._model, usable(task_splits(task, self._model), sharding.tensor), mesh["tensor"])
        gathered = model_units(task, self._model)
        self._collectives = ShardCollectives(ctx, mesh, sharding.wire, offload=sharding.offload)
        shapes = [tuple(local(p).shape) for p in trainable(self._model)]
        self._all_hold_some = all_hold_some(shapes, sharding.size)
        policy = CPUOffloadPolicy() if sharding.offload and lies_apart(ctx) else OffloadPolicy()
        _shard(self._model, gathered, mesh["shard"], sharding, self._collectives, policy)
        self.model = self._model
        self._parameters = trainable(self._model)
        self._own = [nn.Parameter(local(parameter)) for parameter in self._parameters]  # the same memory
        self._optimizer = task.optimizer(self._own)
        self._update = partial(update_on_host if sharding.offload else update, task, self._optimizer)
        self._flag = torch.zeros(1, device=ctx.device)

    @property
    def nonfinite_flag(self) -> Tensor:
        """An element of this worker's own part; where some worker has none, a number that all have agreed on."""
        if not self._all_hold_some:
            return self._flag
        return next(part for part in map(local, reversed(self._parameters)) if part.numel())

    def step(self, batches: Batches) -> StepResult:
        batch = on_device(batches.take(), self._ctx.device)
        self.model = self._model
        for parameter in (*self._parameters, *self._own):
            parameter.grad = None
        parts = list(in_passes(batch, self._passes))
        loss = mean_loss(parts, [self._pass(part) for part in parts])
        if not self._all_hold_some:
            self._flag.copy_(loss - loss)
            self._collectives.agree(self._flag)
        self._update()
        return StepResult(loss.item(), batch.num_samples)

    def _pass(self, batch: Batch) -> Tensor:
        """Forward and backward; adds up this worker's part of the gradients, and returns the mean loss."""
        loss = self._task.loss(self._model, batch)
        # 0, or NaN where the loss is not finite: then every gradient is NaN, and each worker finds it in its part.
        flag_nonfinite = loss.detach() - loss.detach()
        backward_with(loss, torch.full_like(loss, batch.weight) + flag_nonfinite)
        self._collectives.wait()
        for own, parameter in zip(self._own, self._parameters, strict=True):
            if parameter.grad is not None:
                mine, parameter.grad = local(parameter.grad), None
                own.grad = mine if own.grad is None else own.grad.add_(mine)
        return loss.detach()

    def assemble(self) -> None:
        self.model = whole_model(self._ctx, self._task, self._model)

    def state_dict(self) -> dict[str, Any]:
        model = {name: _packed(local(tensor), tensor) for name, tensor in self._model.state_dict().items()}
        optimizer = self._optimizer.state_dict()
        return {
            "model": model,
            "optimizer": {**optimizer, "state": of_parts(optimizer["state"], self._parameters, _packed)},
        }

    @torch.no_grad()
    def load_state_dict(self, state: dict[str, Any]) -> None:
        own = self._model.state_dict()
        for name, saved in state["model"].items():
            local(own[name]).copy_(saved[PART] if isinstance(saved, Mapping) else saved)
        optimizer = dict(state["optimizer"])
        kept = optimizer["state"]
        optimizer["state"] = {
            index: {key: item[PART] if isinstance(item, Mapping) else item for key, item in one.items()}
            for index, one in kept.items()
        }
        self._optimizer.load_state_dict(optimizer)

    def close(self) -> None:
        self._collectives.close()
        for parameter in (*self._parameters, *self._own):
            parameter.grad = None


class _Gather:
    """What `fully_shard` calls for an all-gather."""

    def __init__(self, collectives: ShardCollectives) -> None:
        self._collectives = collectives

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        return torch.empty(*size, dtype=dtype, device=device)

    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: dist.ProcessGroup, async_op: bool = False
    ) -> dist.Work:
        if self._collectives.offload:
            charge(copy_work(input_tensor.nbytes))
        return self._collectives.gather(output_tensor, input_tensor)


class _Reduce(_Gather):
    """What it calls for a reduce-scatter."""

    def __call__(  # type: ignore[override]
        self, output_tensor: Tensor, input_tensor: Tensor, group: dist.ProcessGroup, op: Any, async_op: bool = False
    ) -> None:
        self._collectives.reduce(output_tensor, input_tensor)


def _shard(
    model: nn.Module,
    names: Sequence[Sequence[str]],
    mesh: DeviceMesh,
    sharding: Sharding,
    collectives: ShardCollectives,
    policy: OffloadPolicy,
) -> None:
    """Shard a model unit by unit, in place."""
    groups = [[model.get_submodule(name) for name in unit] for unit in names]
    for group in groups:
        # The last one would be gathered again at once.
        reshard = sharding.reshard and group is not groups[-1]
        fully_shard(
            group if len(group) > 1 else group[0], mesh=mesh, reshard_after_forward=reshard, offload_policy=policy
        )
    fully_shard(model, mesh=mesh, reshard_after_forward=False, offload_policy=policy)
    firsts: list[Any] = [group[0] for group in groups]
    for part in (model, *firsts):
        _sum_by(part, collectives)
    ahead = sharding.prefetch
    root: Any = model
    root.set_modules_to_forward_prefetch(firsts[:ahead])
    for position, part in enumerate(firsts):
        part.set_modules_to_forward_prefetch(firsts[position + 1 : position + 1 + ahead])
        part.set_modules_to_backward_prefetch(firsts[max(0, position - ahead) : position][::-1])


def shard_whole(model: nn.Module, mesh: DeviceMesh, collectives: ShardCollectives) -> None:
    """Shard a model as one unit, in place: it is gathered once, and stays whole through a step."""
    fully_shard(model, mesh=mesh, reshard_after_forward=False)
    _sum_by(model, collectives)


def _sum_by(part: nn.Module, collectives: ShardCollectives) -> None:
    assert isinstance(part, FSDPModule)
    part.set_custom_all_gather(_Gather(collectives))  # type: ignore[arg-type]
    part.set_custom_reduce_scatter(_Reduce(collectives))  # type: ignore[arg-type]
    part.set_gradient_divide_factor(1.0)  # losses are weighted: what is summed is the mean
    part.set_force_sum_reduction_for_comms(True)


# --- what a worker saves --------------------------------------------------------------------------------------------

PART, ROWS = "part", "rows of all"


def _packed(part: Tensor, like: Any) -> Any:
    """A worker's part of what is sharded as `like`, with how many rows all parts have together."""
    sharded = isinstance(like, DTensor) and part.shape == like.to_local().shape
    return {PART: part, ROWS: like.shape[0]} if sharded else part


def cut_anew(states: Sequence[Any], place: int, size: int) -> Any:
    """The state of one of `size` workers, from those of another number that shared the same model."""
    first = states[0]
    if isinstance(first, Mapping) and ROWS in first:
        whole = torch.cat([state[PART] for state in states])
        parts = whole.chunk(size)
        return {PART: parts[place].clone() if place < len(parts) else whole[:0], ROWS: first[ROWS]}
    if isinstance(first, Mapping):
        return {key: cut_anew([state[key] for state in states], place, size) for key in first}
    if isinstance(first, list):
        return [cut_anew(items, place, size) for items in zip(*states, strict=True)]
    return first
