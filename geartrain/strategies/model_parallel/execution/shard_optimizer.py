"""The task's optimizer, run on this rank's shards."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import distribute_tensor
from torch.optim import Optimizer

from geartrain.common.torch_compat.modules import has_gradient_hooks
from geartrain.core.gradients.backward import step_in_place
from geartrain.core.layout import ParallelLayout
from geartrain.core.model.local_shards import LocalShards, as_dtensor_like, is_dtensor, local_tensor
from geartrain.core.optim.muon import MuonWithAdamW
from geartrain.core.optim.optimizer_step import OptimizerStep
from geartrain.core.optim.shardability import is_optimizer_shardable
from geartrain.core.task.deferred_init import reject_gradient_hooks
from geartrain.core.task.definition import Task
from geartrain.core.task.optimizer_mode import has_eval_mode


class ShardOptimizerStep(OptimizerStep):
    """Builds the optimizer for the whole model, with its names and shapes, and then restricts it to local shards.

    Plain tensors avoid DTensor's dispatch overhead, and let fused kernels span parameters on different meshes.

    Args:
        parameters: The parameters of `model` that this rank holds, by name.
        norm_group, norm_exclude: See `OptimizerStep`.
    """

    def __init__(
        self,
        task: Task,
        model: nn.Module,
        parameters: Mapping[str, nn.Parameter],
        norm_group: dist.ProcessGroup | None,
        norm_exclude: Iterable[Tensor],
    ) -> None:
        sharded = {name: p for name, p in parameters.items() if is_dtensor(p) and not has_gradient_hooks(p)}
        super().__init__(task, model, norm_group=norm_group, norm_exclude=norm_exclude)
        for name, parameter in sharded.items():  # the task's optimizer function may have added hooks
            reject_gradient_hooks(name, parameter)
        self._held = parameters
        self.shards = LocalShards(parameters)
        local = self.shards.local
        state = self.optimizer.state
        for parameter, shard in local.items():
            if parameter in state:  # some optimizers create their state in the constructor
                state[shard] = _dtensors_to_local(state[parameter])
        self.replace_parameters({parameter: [shard] for parameter, shard in local.items()})
        self._named_parameters = {name: local[parameter] for name, parameter in parameters.items()}
        # The gradient norm needs the placements.
        self.parameters = [parameter for parameter in parameters.values() if parameter.requires_grad]

    def update(self) -> None:
        self.shards.refresh_views()
        super().update()

    def eval_mode_weights(self) -> dict[Tensor, Tensor]:
        if not has_eval_mode(self.optimizer):
            return {}
        self.shards.refresh_views()
        by_shard = super().eval_mode_weights()
        weights: dict[Tensor, Tensor] = {}
        for parameter, shard in self.shards.local.items():
            if shard in by_shard:
                weights[parameter] = as_dtensor_like(by_shard[shard], parameter)
        return weights

    def zero_grad(self) -> None:
        super().zero_grad()
        self.shards.release_gradients()

    def finish(self) -> None:
        """Apply an update that is still running in the background to the model."""

    def close(self) -> None:
        """Stop background work."""

    def state_dict(self) -> dict[str, Any]:
        """Return the state by parameter name, with DTensors for sharded values."""
        state = super().state_dict()
        placed = {}
        for name, values in state["state"].items():
            placed[name] = {key: self._state_to_dtensor(name, value) for key, value in values.items()}
        return {**state, "state": placed}

    def _state_to_dtensor(self, name: str, value: Any) -> Any:
        """Shard a state tensor like its parameter if it has one value per element, as momentum does."""
        if isinstance(value, Tensor) and value.shape == self._named_parameters[name].shape:
            return as_dtensor_like(value, self._held[name])
        return value

    def load_state_dict(self, state: dict[str, Any]) -> None:
        local = {name: _dtensors_to_local(values) for name, values in state["state"].items()}
        super().load_state_dict({**state, "state": local})


def updates_gathered_tensors(optimizer: Optimizer, layout: ParallelLayout) -> bool:
    """Return whether `optimizer` is a Muon that `GatheringOptimizerStep` can run on the shards of `layout`."""
    if not isinstance(optimizer, torch.optim.Muon | MuonWithAdamW) or not layout.can_gather_for_update:
        return False
    return is_optimizer_shardable(optimizer, "partial_steps")


class GatheringOptimizerStep(ShardOptimizerStep):
    """Can run an optimizer that needs whole tensors, by gathering one parameter, its gradient and its state at a time.

    Every rank computes the same update and keeps its own shard of the result.

    Attributes:
        gathers: Whether to do so. Otherwise the optimizer updates the shards.
    """

    def __init__(self, *args: Any, layout: ParallelLayout) -> None:
        super().__init__(*args)
        self.gathers = updates_gathered_tensors(self.optimizer, layout)

    @torch.no_grad()
    def _step_optimizer(self) -> None:
        if not self.gathers:
            super()._step_optimizer()
            return
        # All ranks have gradients for the same parameters, so their collectives match.
        gradients = {name: p.grad for name, p in self._named_parameters.items() if p.grad is not None}
        for name in gradients:
            self._named_parameters[name].grad = None
        for name, gradient in gradients.items():
            if is_dtensor(self._held[name]):
                self._step_gathered(self._held[name], self._named_parameters[name], gradient)
            else:
                self._step_one(self._named_parameters[name], gradient)

    def _step_one(self, parameter: nn.Parameter, gradient: Tensor) -> None:
        parameter.grad = gradient
        step_in_place(self.optimizer)
        parameter.grad = None

    def _step_gathered(self, sharded: Any, shard: nn.Parameter, gradient: Tensor) -> None:
        def gather(part: Any) -> Any:
            distributed: Any = as_dtensor_like(part, sharded)
            return distributed.full_tensor().clone()  # the clone waits for the collective

        def own_part(whole: Tensor) -> Tensor:
            distributed = distribute_tensor(whole, sharded.device_mesh, sharded.placements, src_data_rank=None)
            return distributed.to_local().clone()

        state = self.optimizer.state[shard]
        memory = shard.data
        for key, value in state.items():
            if isinstance(value, Tensor) and value.shape == memory.shape:
                state[key] = gather(value)
        shard.data = gather(memory)
        self._step_one(shard, gather(gradient))
        for key, value in state.items():
            if isinstance(value, Tensor) and value.shape == sharded.shape:
                state[key] = own_part(value)
        shard.data = memory.copy_(own_part(shard.data))


def _dtensors_to_local(values: Mapping[str, Any]) -> dict[str, Any]:
    return {key: local_tensor(value) if is_dtensor(value) else value for key, value in values.items()}
