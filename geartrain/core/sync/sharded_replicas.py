"""Runs a hook-based strategy across the replicas of a sharded model.

The ranks that hold the same shard form a world of their own, in which the strategy sees that shard as the model.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, cast

import torch.distributed as dist
from torch import Tensor

from geartrain.common.errors import StrategyError
from geartrain.core.context import Context
from geartrain.core.control_plane import SubgroupControlPlane
from geartrain.core.gradients.buckets import trainable_parameters
from geartrain.core.hooks import StepHooks, TrainingLoop
from geartrain.core.membership import Membership, SharedState
from geartrain.core.model.local_shards import LocalShards


def replica_context(ctx: Context, peers: Sequence[Sequence[int]]) -> Context:
    """Return a context whose workers are the ranks that hold this rank's shard. All workers must call this.

    Args:
        peers: For each shard, the ranks that hold it, in replica order.
    """
    return cast("Context", _ReplicaContext(ctx, peers))


class _ReplicaContext:
    """A `Context` whose world consists only of the ranks that hold the same shard in each model replica.

    Ranks and process groups are renumbered. The clock, queues and background tasks are those of the parent context.
    """

    holds_shard = True

    def __init__(self, parent: Context, peers: Sequence[Sequence[int]]) -> None:
        self._parent = parent
        self._peers = peers
        [own_ranks] = [ranks for ranks in peers if parent.rank in ranks]
        self.rank = own_ranks.index(parent.rank)
        self.nodes = tuple(parent.nodes[rank] for rank in own_ranks)
        self.num_workers = len(own_ranks)
        self.world_size = self.num_workers
        self.workers = self.group(range(self.num_workers))
        self.everyone = self.workers
        self.control_plane = SubgroupControlPlane(parent.control_plane)

    def group(self, ranks: Sequence[int], *, gloo: bool = False) -> dist.ProcessGroup | None:
        # All of the parent's ranks must create the same groups, so each creates those of the other shards too.
        own_group = None
        for shard_ranks in self._peers:
            group = self._parent.group([shard_ranks[rank] for rank in ranks], gloo=gloo)
            if group is not None:
                own_group = group
        return own_group

    # These must see this context's ranks, not the parent's.
    members_can_change = Context.members_can_change

    def membership(self, shared_state: SharedState) -> Membership:
        elastic = self._parent.elastic
        if elastic is None:
            return Context.membership(cast("Context", self), shared_state)
        [shard] = [index for index, ranks in enumerate(self._peers) if self._parent.rank in ranks]
        return elastic.membership(shared_state, Context.local_members(cast("Context", self)), shard)

    def __getattr__(self, name: str) -> Any:
        if name in ("mesh", "datagrams", "tensor_shared_within_node"):
            raise StrategyError(f"a strategy that runs on shards cannot use Context.{name}")
        return getattr(self._parent, name)


class LocalShardStepHooks(StepHooks):
    """Forwards to the hooks of a strategy that was attached to local shards, passing gradients back and forth.

    The strategy sees gradients only after backward, once they have been reduced within the replica.

    Args:
        inner: The strategy's hooks.
        loop: The loop that it was attached to.
    """

    def __init__(self, inner: StepHooks, loop: TrainingLoop, shards: LocalShards) -> None:
        self._inner = inner
        self._shards = shards
        self._parameters = trainable_parameters(loop.model)
        self.follow_inner_hooks()

    def follow_inner_hooks(self) -> None:
        """Take over the attributes of the strategy's hooks; see `TrainingLoop.on_hooks_changed`."""
        self.owns_step = self._inner.owns_step
        self.sums_gradients = self._inner.sums_gradients
        self.consumes_gradients = self._inner.consumes_gradients

    @property
    def needs_load_hook(self) -> bool:
        return self._inner.needs_load_hook

    @property
    def replica_weight(self) -> float:
        return self._inner.replica_weight

    @property
    def has_equal_replicas(self) -> bool:
        return self._inner.has_equal_replicas

    @property
    def steps_per_round(self) -> int:
        return self._inner.steps_per_round

    def on_current_shards(self) -> StepHooks:
        """Return the strategy's hooks, whose parameters then share the memory of the shards."""
        self._shards.refresh_views()
        return self._inner

    def load_shared_weights(self) -> bool:
        self._shards.refresh_views()
        return self._inner.load_shared_weights()

    def before_forward(self) -> None:
        self._inner.before_forward()

    def observe(self, loss: Tensor) -> None:
        self._inner.observe(loss)

    def after_backward(self) -> None:
        self._shards.refresh_views()
        moves_gradients = self._inner.needs_grad_hooks
        if moves_gradients:  # so that each is freed once it is in its bucket
            self._shards.release_dtensor_gradients()
        for parameter in reversed(self._parameters):  # the order in which backward would have reported them
            if parameter.grad is not None:
                self._inner.on_grad_ready(parameter, last=True)
        if moves_gradients:
            self._shards.copy_gradients_to_dtensors()
        self._inner.after_backward()
        self._shards.copy_gradients_to_dtensors()

    def before_step(self) -> None:
        self._shards.refresh_views()
        self._inner.before_step()
        self._shards.copy_gradients_to_dtensors()

    def step(self, optimizer_step: Callable[[], Any]) -> None:
        def copy_gradients_and_step() -> Any:
            self._shards.copy_gradients_to_dtensors()
            return optimizer_step()

        self._inner.step(copy_gradients_and_step)

    def after_step(self) -> None:
        self._inner.after_step()
        self._shards.release_gradients()

    def skip_step(self, optimizer_step: Callable[[], Any]) -> None:
        def copy_gradients_and_step() -> Any:
            self._shards.copy_gradients_to_dtensors()
            return optimizer_step()

        self._shards.refresh_views()
        self._inner.skip_step(copy_gradients_and_step)
        self._shards.release_gradients()

    def step_metrics(self) -> Mapping[str, float]:
        return self._inner.step_metrics()

    def warnings(self) -> list[str]:
        return self._inner.warnings()

    def apply_pending_updates(self) -> None:
        self._inner.apply_pending_updates()

    def state_dict(self) -> dict[str, Any]:
        return self._inner.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._inner.load_state_dict(state)

    def on_weights_loaded(self) -> None:
        self._shards.refresh_views()
        self._inner.on_weights_loaded()

    def on_loss_scale_changed(self, factor: float) -> None:
        self._inner.on_loss_scale_changed(factor)

    def wait_for_transfers(self) -> None:
        self._inner.wait_for_transfers()

    def finish(self) -> None:
        self._inner.finish()

    def close(self) -> None:
        self._inner.close()
