"""Attaches a strategy across the replicas of a model that `fully_shard` has sharded."""

from __future__ import annotations

from collections.abc import Callable, Iterator, MutableMapping
from dataclasses import replace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.common.errors import StrategyError
from geartrain.core.context import Context
from geartrain.core.hooks import StepHooks, TrainingLoop
from geartrain.core.model.local_shards import LocalShards, as_dtensor_like, is_dtensor
from geartrain.core.optim.optimizer_wrapper import OptimizerWrapper
from geartrain.core.strategy import Strategy, check_supports_sharded_replicas, is_sharding_invariant


def sharded_replica_context(strategy: Strategy, model: nn.Module, ctx: Context) -> Context | None:
    """Return a `Context` of the ranks that hold this rank's FSDP shard in each model replica.

    Returns None unless the model is sharded over a device mesh of only some workers. Each such mesh is one replica.
    """
    parameters: list[Any] = [parameter for parameter in model.parameters() if parameter.requires_grad]
    meshes = {parameter.device_mesh for parameter in parameters if is_dtensor(parameter)}
    if not meshes:
        return None
    # The largest mesh spans the replica. Some parameters may be sharded over only a part of it.
    ranks = max((mesh.mesh.flatten() for mesh in meshes), key=len)
    if len(ranks) >= ctx.num_workers and ctx.elastic is None:  # an elastic job has replicas on other nodes
        return None
    from geartrain.core.sync.sharded_replicas import replica_context

    check_supports_sharded_replicas(strategy)
    is_fully_sharded = all(_is_fully_sharded(parameter, len(ranks)) for parameter in parameters)
    if not is_fully_sharded and not is_sharding_invariant(strategy):
        raise StrategyError(
            f"some parameters are replicated within a sharded replica, and {strategy.name} would make their copies "
            "differ.\n  shard all parameters over the whole mesh, or use diloco or local_sgd"
        )
    gathered = [torch.empty_like(ranks, device=ctx.device) for _ in range(ctx.num_workers)]
    dist.all_gather(gathered, ranks.to(ctx.device).contiguous(), group=ctx.workers)
    replicas = sorted({tuple(replica.tolist()) for replica in gathered})
    ranks_by_shard = list(zip(*replicas, strict=True))
    return replica_context(ctx, ranks_by_shard)


def _is_fully_sharded(parameter: Any, replica_size: int) -> bool:
    spans_replica = is_dtensor(parameter) and parameter.device_mesh.size() == replica_size
    return spans_replica and not any(placement.is_replicate() for placement in parameter.placements)


def attach_to_shards(strategy: Strategy, ctx: Context, loop: TrainingLoop) -> StepHooks:
    """Attach `strategy` to an FSDP model, presenting this rank's shards to it as ordinary parameters."""
    from geartrain.core.sync.sharded_replicas import LocalShardStepHooks

    shards = LocalShards(dict(loop.model.named_parameters()))
    model = shards.as_module(dict(loop.model.named_buffers()), ctx.device)
    local_loop = replace(loop, model=model, optimizer=_ShardOptimizerView(loop.optimizer, shards))
    return LocalShardStepHooks(strategy.attach(ctx, local_loop), local_loop, shards)


class _ShardOptimizerView(OptimizerWrapper):
    """Shows a strategy the local shards as the optimizer's parameters, while the optimizer steps the DTensors."""

    def __init__(self, wrapped: Optimizer, shards: LocalShards) -> None:
        def step(closure: Callable[[], Any] | None) -> Any:
            shards.copy_gradients_to_dtensors()
            return wrapped.step(closure)

        super().__init__(wrapped, step)
        self._shards = shards

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return self.wrapped.__class__

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Also take a state of local shards, as a node that joins receives it."""
        parameters = [parameter for group in self.wrapped.param_groups for parameter in group["params"]]
        states = {}
        for index, state in state_dict["state"].items():
            parameter = parameters[index]
            states[index] = dict(state)
            for name, value in state.items():
                is_plain = isinstance(value, Tensor) and not is_dtensor(value)
                if is_plain and value.dim() > 0 and value.shape == self._shards.local[parameter].shape:
                    states[index][name] = as_dtensor_like(value.to(parameter.device), parameter)
        self.wrapped.load_state_dict({**state_dict, "state": states})

    @property
    def param_groups(self) -> list[Any]:  # type: ignore[override]
        views = []
        for group in self.wrapped.param_groups:
            shards: list[Tensor] = [self._shards.local[parameter] for parameter in group["params"]]
            views.append(_ParamGroupView(group, shards))
        return views


class _ParamGroupView(MutableMapping[str, Any]):
    """View of an optimizer parameter group that replaces "params" by local shards and shares all hyperparameters."""

    def __init__(self, group: dict[str, Any], parameters: list[Tensor]) -> None:
        self._group = group
        self._parameters = parameters

    def __getitem__(self, key: str) -> Any:
        return self._parameters if key == "params" else self._group[key]

    def __setitem__(self, key: str, value: Any) -> None:
        self._group[key] = value

    def __delitem__(self, key: str) -> None:
        del self._group[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._group)

    def __len__(self) -> int:
        return len(self._group)
