"""Conversions between `DTensor` shards and full tensors, and an optimizer over local shards."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, Replicate

from geartrain.distributed.parallel.apply.grad_sync import ReplicaGradSync, all_reduce_flattened
from geartrain.perf.capture.accounting import uncharged
from geartrain.training.core.backward import step_optimizer
from geartrain.training.core.buckets import trainable_parameters
from geartrain.training.core.context import Context
from geartrain.training.task.definition import Task


def local_tensor(tensor: Any) -> Tensor:
    """Return a detached view of this rank's shard, or of the tensor itself if it is not a DTensor."""
    shard: Tensor = tensor.to_local().detach() if isinstance(tensor, DTensor) else tensor.detach()
    return shard


def gather_like(shard: Tensor, like: Any) -> Tensor:
    """All-gather `shard`, placed like the DTensor `like`. All ranks must call this together.

    Return `shard` unchanged if `like` is not a DTensor with the same local shape.
    """
    if not isinstance(like, DTensor) or shard.shape != like.to_local().shape:
        return shard
    # Pass the global shape, since shards may be uneven.
    shape, stride = like.shape, like.stride()
    return gather_full_tensor(
        DTensor.from_local(shard, like.device_mesh, like.placements, run_check=False, shape=shape, stride=stride)
    )


def local_shard(full: Tensor, like: Any) -> Tensor:
    """Return this rank's shard of `full`, placed like the DTensor `like`.

    Return `full` unchanged if `like` is not a DTensor of the same shape.
    """
    if not isinstance(like, DTensor) or full.shape != like.shape:
        return full
    shard = full
    for mesh_dim, placement in enumerate(like.placements):
        if placement.is_shard():
            shard_dim: int = placement.dim  # type: ignore[attr-defined]
            shards, group_rank = (
                shard.chunk(like.device_mesh.size(mesh_dim), shard_dim),
                like.device_mesh.get_local_rank(mesh_dim),
            )
            shard = shards[group_rank] if group_rank < len(shards) else shard.narrow(shard_dim, 0, 0)
    return shard.contiguous()


def gather_full_tensor(tensor: Any) -> Tensor:
    """Return the unsharded value of a DTensor, all-gathering one mesh dimension at a time."""
    if not isinstance(tensor, DTensor):
        return tensor.detach()  # type: ignore[no-any-return]
    if tensor.device.type != tensor.device_mesh.device_type:  # offloaded to the CPU
        tensor = tensor.to(tensor.device_mesh.device_type)
    placements = list(tensor.placements)
    for mesh_dim in range(len(placements)):
        placements[mesh_dim] = Replicate()
        tensor = tensor.redistribute(placements=placements)
    return local_tensor(tensor)


def full_state_dict(model: nn.Module) -> dict[str, Tensor]:
    """Return the model's unsharded state dict on every rank."""
    return {name: gather_full_tensor(tensor) for name, tensor in model.state_dict().items()}


@torch.no_grad()
def build_full_model(ctx: Context, task: Task, model: nn.Module) -> nn.Module:
    """Return a new unsharded model with the weights of the sharded `model`, for evaluation."""
    with uncharged():
        full_model = task.build_model(ctx.seed).to(ctx.device)
        full_model.load_state_dict(full_state_dict(model))
    return full_model


def map_optimizer_state(
    state: Mapping[int, Mapping[str, Any]], parameters: list[Any], transform: Any
) -> dict[int, dict[str, Any]]:
    """Return optimizer state with `transform(tensor, parameter)` applied to each tensor."""
    return {
        index: {
            key: transform(item, parameters[index]) if isinstance(item, Tensor) else item
            for key, item in param_state.items()
        }
        for index, param_state in state.items()
    }


class LocalShardOptimizer:
    """Runs the task's optimizer on this rank's parameter shards, if it has any.

    Args:
        task: Creates the optimizer.
        model: Model whose parameters may be DTensors.
    """

    def __init__(self, task: Task, model: nn.Module) -> None:
        self._task, self._model, self._parameters = task, model, trainable_parameters(model)
        self._local_params = [nn.Parameter(local_tensor(parameter)) for parameter in self._parameters]  # shares storage
        self._optimizer = (
            task.build_optimizer(torch.nn.ParameterList(self._local_params)) if self._local_params else None
        )

    def zero_grad(self) -> None:
        """Set all gradients to None."""
        for parameter in (*self._parameters, *self._local_params):
            parameter.grad = None

    def all_reduce_gradients(self, replica_sync: ReplicaGradSync, flag: Tensor) -> None:
        """Sum the gradients and `flag` over DP replicas.

        Partial gradients from sequence parallelism are first summed over their TP group.
        """
        partial = dict[dist.ProcessGroup, list[Tensor]]()
        for local_param, parameter in zip(self._local_params, self._parameters, strict=True):
            gradient = parameter.grad
            local_param.grad = None if gradient is None else local_tensor(gradient)
            if isinstance(gradient, DTensor) and local_param.grad is not None:
                for mesh_dim, placement in enumerate(gradient.placements):
                    if placement.is_partial():
                        partial.setdefault(gradient.device_mesh.get_group(mesh_dim), []).append(local_param.grad)
        for group, gradients in partial.items():
            all_reduce_flattened(gradients, group)
        replica_sync.all_reduce(
            [local_param.grad for local_param in self._local_params if local_param.grad is not None], flag
        )

    def gradients(self, positions: Sequence[int]) -> list[Tensor]:
        """Return the local gradient shards at `positions` after the all-reduce, with zeros if missing."""
        grads = []
        for local_param in (self._local_params[position] for position in positions):
            local_param.grad = torch.zeros_like(local_param) if local_param.grad is None else local_param.grad
            grads.append(local_param.grad)
        return grads

    def step(self) -> None:
        if self._optimizer:
            step_optimizer(self._task, self._optimizer)

    def state_dict(self) -> dict[str, Any]:
        """Return the unsharded model and optimizer state, identical on all ranks that shard it."""
        with uncharged(), torch.no_grad():
            optimizer = self._optimizer.state_dict() if self._optimizer else {"state": {}}
            param_state = map_optimizer_state(optimizer["state"], self._parameters, gather_like)
            return {"model": full_state_dict(self._model), "optimizer": {**optimizer, "state": param_state}}

    @torch.no_grad()
    def load_state_dict(self, state: dict[str, Any]) -> None:
        for name, tensor in self._model.state_dict().items():
            local_tensor(tensor).copy_(local_shard(state["model"][name], tensor))
        if self._optimizer:
            param_state = map_optimizer_state(state["optimizer"]["state"], self._parameters, local_shard)
            self._optimizer.load_state_dict({**state["optimizer"], "state": param_state})
