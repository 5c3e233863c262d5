"""FSDP training with PyTorch's `fully_shard`.

    forward     for each unit: all-gather, compute, reshard, while prefetching the next
    backward    in reverse: all-gather, compute, reduce-scatter the gradients
    update      the task's optimizer on this rank's shards

Source: Zhao et al., PyTorch FSDP (2023, arXiv 2304.11277); Rajbhandari et al., ZeRO (2019, arXiv 1910.02054).
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import CPUOffloadPolicy, FSDPModule, OffloadPolicy, fully_shard
from torch.distributed.tensor import DTensor

from geartrain.common.errors import StrategyError
from geartrain.common.torch_compat import run_backward
from geartrain.distributed.parallel.apply.dtensor_state import build_full_model, local_tensor
from geartrain.distributed.parallel.apply.fsdp_comm import FSDPCollectives, has_device_memory
from geartrain.distributed.parallel.apply.tensor import apply_tp
from geartrain.distributed.parallel.layout import FSDPLayout
from geartrain.models.tracing.tracer import task_tp_pairs
from geartrain.perf.capture.accounting import charge, uncharged
from geartrain.perf.compute.offload import host_copy_cost
from geartrain.perf.graph.fsdp_units import all_shards_nonempty, group_into_units
from geartrain.perf.workload.tp_sharding import divisible_tp_pairs
from geartrain.training.core.backward import step_optimizer, step_optimizer_on_host
from geartrain.training.core.buckets import trainable_parameters
from geartrain.training.core.context import Context
from geartrain.training.core.initial_sync import check_same_weights
from geartrain.training.core.named_state import load_optimizer_state_by_name, optimizer_state_by_name
from geartrain.training.core.worker import StepResult, Worker
from geartrain.training.task.batch import Batch, Batches
from geartrain.training.task.definition import Task
from geartrain.training.task.loss import BatchLoss


def model_units(task: Task, model: nn.Module) -> list[tuple[str, ...]]:
    """Return the module names of each FSDP unit. Raise `StrategyError` for a 0-dim parameter."""
    shapes = {name: tuple(local_tensor(p).shape) for name, p in model.named_parameters() if p.requires_grad}
    for name, parameter in model.named_parameters():
        if parameter.dim() == 0:
            raise StrategyError(
                f"{name} of task {task.name!r} is a single number, which cannot be sharded; make it a tensor of one"
            )
    return group_into_units(task.sharding_blocks(model), shapes)


class FSDPWorker(Worker):
    """Worker that trains a task with fully sharded parameters.

    `model` is sharded during training, and unsharded on every rank for evaluation and at the end.
    """

    def __init__(self, ctx: Context, task: Task, layout: FSDPLayout) -> None:
        self._ctx, self._task, self._num_microbatches = ctx, task, layout.num_microbatches
        self._model = task.build_model(ctx.seed).to(ctx.device)
        check_same_weights(self._model, ctx)
        mesh = layout.mesh(ctx)
        if layout.tp > 1:
            with uncharged():
                apply_tp(self._model, divisible_tp_pairs(task_tp_pairs(task, self._model), layout.tp), mesh["tensor"])
        unit_modules = model_units(task, self._model)
        self._collectives = FSDPCollectives(ctx, mesh, layout.comm_dtype, offload=layout.cpu_offload)
        shapes = [tuple(local_tensor(p).shape) for p in trainable_parameters(self._model)]
        self._all_shards_nonempty = all_shards_nonempty(shapes, layout.dp_shard)
        policy = CPUOffloadPolicy() if layout.cpu_offload and has_device_memory(ctx) else OffloadPolicy()
        _apply_fsdp(self._model, unit_modules, mesh["shard"], layout, self._collectives, policy)
        self.model = self._model
        self._parameters = trainable_parameters(self._model)
        self._local_params = [nn.Parameter(local_tensor(parameter)) for parameter in self._parameters]  # shares storage
        self._optimizer = task.build_optimizer(torch.nn.ParameterList(self._local_params))
        self._update = partial(step_optimizer_on_host if layout.cpu_offload else step_optimizer, task, self._optimizer)
        self._flag = torch.zeros(1, device=ctx.device)

    @property
    def nonfinite_flag(self) -> Tensor:
        """The tensor checked for divergence: a local shard, or an all-reduced flag if a rank has none."""
        if not self._all_shards_nonempty:
            return self._flag
        return next(shard for shard in map(local_tensor, reversed(self._parameters)) if shard.numel())

    def step(self, batches: Batches) -> StepResult:
        batch = batches.take().to(self._ctx.device)
        self.model = self._model
        for parameter in (*self._parameters, *self._local_params):
            parameter.grad = None
        microbatches = batch.split(self._num_microbatches)
        loss = BatchLoss.combine([BatchLoss(self._forward_backward(part), part.weight) for part in microbatches]).mean
        if not self._all_shards_nonempty:
            self._flag.copy_(loss - loss)
            self._collectives.agree(self._flag)
        self._update()
        return StepResult(loss.item(), batch.num_samples)

    def _forward_backward(self, batch: Batch) -> Tensor:
        """Run one micro-batch, accumulate this rank's gradient shards and return the mean loss."""
        loss = self._task.compute_loss(self._model, batch).mean
        # A non-finite loss makes every gradient NaN, so each rank sees it in its own shard.
        flag_nonfinite = loss.detach() - loss.detach()
        run_backward(loss, torch.full_like(loss, batch.weight) + flag_nonfinite)
        self._collectives.wait()
        for local_param, parameter in zip(self._local_params, self._parameters, strict=True):
            if parameter.grad is not None:
                grad, parameter.grad = local_tensor(parameter.grad), None
                local_param.grad = grad if local_param.grad is None else local_param.grad.add_(grad)
        return loss.detach()

    def gather_full_model(self) -> None:
        self.model = build_full_model(self._ctx, self._task, self._model)

    def model_state_dict(self) -> dict[str, Any]:
        return self._model.state_dict()

    def _named_shards(self) -> dict[str, Tensor]:
        names = [name for name, parameter in self._model.named_parameters() if parameter.requires_grad]
        return dict(zip(names, self._local_params, strict=True))

    def state_dict(self) -> dict[str, Any]:
        model, optimizer = self.model_state_dict(), optimizer_state_by_name(self._optimizer, self._named_shards())
        optimizer["state"] = {
            name: {key: _place_like(value, model[name]) for key, value in values.items()}
            for name, values in optimizer["state"].items()
        }
        return {"model": model, "optimizer": optimizer}

    @torch.no_grad()
    def load_state_dict(self, state: dict[str, Any]) -> None:
        for name, tensor in self.model_state_dict().items():
            local_tensor(tensor).copy_(local_tensor(state["model"][name]))
        by_name = {
            name: {key: value.to_local() if isinstance(value, DTensor) else value for key, value in values.items()}
            for name, values in state["optimizer"]["state"].items()
        }
        load_optimizer_state_by_name(self._optimizer, self._named_shards(), {**state["optimizer"], "state": by_name})

    def close(self) -> None:
        self._collectives.close()
        for parameter in (*self._parameters, *self._local_params):
            parameter.grad = None


class _CustomAllGather:
    """Adapter that routes the all-gathers of `fully_shard` through `FSDPCollectives`."""

    def __init__(self, collectives: FSDPCollectives) -> None:
        self._collectives = collectives

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        return torch.empty(*size, dtype=dtype, device=device)

    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: dist.ProcessGroup, async_op: bool = False
    ) -> dist.Work:
        if self._collectives.offload:
            charge(host_copy_cost(input_tensor.nbytes))
        return self._collectives.gather(output_tensor, input_tensor)


class _CustomReduceScatter(_CustomAllGather):
    """Adapter that routes the reduce-scatters of `fully_shard` through `FSDPCollectives`."""

    def __call__(  # type: ignore[override]
        self, output_tensor: Tensor, input_tensor: Tensor, group: dist.ProcessGroup, op: Any, async_op: bool = False
    ) -> None:
        self._collectives.reduce(output_tensor, input_tensor)


def _apply_fsdp(
    model: nn.Module,
    names: Sequence[Sequence[str]],
    mesh: DeviceMesh,
    layout: FSDPLayout,
    collectives: FSDPCollectives,
    policy: OffloadPolicy,
) -> None:
    """Shard a model unit by unit, in place."""
    groups = [[model.get_submodule(name) for name in unit] for unit in names]
    for group in groups:
        # The last one would be gathered again at once.
        reshard = layout.reshard and group is not groups[-1]
        fully_shard(
            group if len(group) > 1 else group[0], mesh=mesh, reshard_after_forward=reshard, offload_policy=policy
        )
    fully_shard(model, mesh=mesh, reshard_after_forward=False, offload_policy=policy)
    first_modules: list[Any] = [group[0] for group in groups]
    for module in (model, *first_modules):
        _install_collectives(module, collectives)
    prefetch = layout.prefetch
    root: Any = model
    root.set_modules_to_forward_prefetch(first_modules[:prefetch])
    for position, module in enumerate(first_modules):
        module.set_modules_to_forward_prefetch(first_modules[position + 1 : position + 1 + prefetch])
        module.set_modules_to_backward_prefetch(first_modules[max(0, position - prefetch) : position][::-1])


def shard_as_one_unit(model: nn.Module, mesh: DeviceMesh, collectives: FSDPCollectives) -> None:
    """Shard `model` in place as a single FSDP unit, all-gathered once per step."""
    fully_shard(model, mesh=mesh, reshard_after_forward=False)
    _install_collectives(model, collectives)


def _install_collectives(module: nn.Module, collectives: FSDPCollectives) -> None:
    assert isinstance(module, FSDPModule)
    module.set_custom_all_gather(_CustomAllGather(collectives))  # type: ignore[arg-type]
    module.set_custom_reduce_scatter(_CustomReduceScatter(collectives))  # type: ignore[arg-type]
    module.set_gradient_divide_factor(1.0)  # Losses are weighted, so the sum is already the mean.
    module.set_force_sum_reduction_for_comms(True)


def _place_like(shard: Any, like: DTensor) -> Any:
    """Return `shard` as a DTensor placed like `like`, or unchanged if it has another shape."""
    if not isinstance(shard, Tensor) or shard.shape != like.to_local().shape:
        return shard
    return DTensor.from_local(shard, like.device_mesh, like.placements, shape=like.shape, stride=like.stride())
