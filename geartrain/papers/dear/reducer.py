"""DeAR's gradient reducer: reduce-scatter during backward, all-gather during the next forward.

    on_grad_ready(p)           a group's reduce-scatter starts with its last gradient; the last group goes first
    end_step                   all reduce-scatters have ended; the all-gather of the first group starts
    _wait_for_reduction(g)     wait for the all-gather of g and start the next one; g is then updated

On each worker, all reduce-scatters of a step end before its first all-gather starts, so one background task and one
process group serve both.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.comm.collectives.background import BackgroundCollectives
from geartrain.comm.collectives.groups import new_worker_group
from geartrain.comm.collectives.native import all_gather, reduce_scatter
from geartrain.comm.collectives.p2p import as_subgroup
from geartrain.comm.collectives.ring import all_gather_in_place, reduce_scatter_in_place
from geartrain.core.hooks import TaskLoop
from geartrain.core.strategy_api import Context, TrainingLoop
from geartrain.papers.dear.cost import DeARExchange
from geartrain.papers.dear.tuner import BayesianTuner
from geartrain.papers.shared.deferred_updates import DeferredUpdateHooks, DeferredUpdateReducer


def _ring_reduce_scatter(flat: Tensor, group: dist.ProcessGroup) -> None:
    # The same shift as in a ring all-reduce, so that the two halves round exactly as it does.
    reduce_scatter_in_place(flat, as_subgroup(group), shift=1)


def _ring_all_gather(flat: Tensor, group: dist.ProcessGroup) -> None:
    all_gather_in_place(flat, as_subgroup(group), shift=1)


@dataclass(frozen=True, eq=False)
class _DecoupledBucket:
    """A bucket of parameters whose gradients are communicated and applied together.

    `shard` is this rank's reduce-scatter output. It is None with ring collectives, which work in place on `flat`.
    """

    flat: Tensor
    shard: Tensor | None

    def start_reduce_scatter(self, queue: BackgroundCollectives) -> None:
        if self.shard is None:
            queue.start(self.flat, function=_ring_reduce_scatter)
        else:
            queue.start(self.shard, self.flat, function=reduce_scatter)

    def start_all_gather(self, queue: BackgroundCollectives) -> None:
        if self.shard is None:
            queue.start(self.flat, function=_ring_all_gather)
        else:
            queue.start(self.flat, self.shard, function=all_gather)


class DeARReducer(DeferredUpdateReducer):
    """Reduce-scatters one worker's gradients during backward, and all-gathers them during the next forward.

    Args:
        ctx, loop: The worker's context and training loop.
        bucket_size: Size in bytes below which a group takes the next module; None for a single group.
        modules_per_bucket: Number of modules per group. Overrides `bucket_size`.
        exchange: Use the native collectives or geartrain's ring.
        tuner: Tuner for the threshold, or None to keep it fixed.
    """

    def __init__(
        self,
        ctx: Context,
        loop: TrainingLoop,
        *,
        bucket_size: int | None,
        modules_per_bucket: int | None,
        exchange: DeARExchange,
        tuner: BayesianTuner | None,
    ) -> None:
        super().__init__(ctx, loop)
        # A user's loop needs its gradients after backward, so that is the only pass that can hide the all-gathers.
        self._gathers_in_backward = not isinstance(loop, TaskLoop)
        self._bucket_size = bucket_size
        self._modules_per_bucket = modules_per_bucket
        self.tuner = tuner
        self._exchange = exchange
        self._queue = BackgroundCollectives(ctx, new_worker_group(ctx), _ring_reduce_scatter, "dear")
        self._last_step_time: float | None = None
        self._groups = self._build_buckets()

    def _build_buckets(self) -> list[_DecoupledBucket]:
        """Allocate the gradient buckets and their reduce-scatter outputs, in forward order."""
        if self._modules_per_bucket is not None:
            bucket_size = None
        elif self.tuner is not None:
            bucket_size = round(self.tuner.value)
        else:
            bucket_size = self._bucket_size
        flats = self._allocate_buckets(bucket_size, self._modules_per_bucket)

        groups = []
        for flat in flats:
            shard = None
            if self._exchange == "native":
                shard = flat.new_empty(flat.numel() // self._ctx.num_workers)
            groups.append(_DecoupledBucket(flat, shard))
        return groups

    def _bucket_padding(self, parameters: Sequence[nn.Parameter]) -> int:
        if self._exchange == "ring":
            return 0
        # The backend's reduce-scatter needs shards of equal size.
        numel = sum(parameter.numel() for parameter in parameters)
        return -numel % self._ctx.num_workers

    def _start_reduction(self, index: int) -> None:
        self._groups[index].start_reduce_scatter(self._queue)
        if self._gathers_in_backward:
            self._groups[index].start_all_gather(self._queue)

    def wait_after_backward(self) -> None:
        self._queue.wait()

    def end_step(self, update_all: Callable[[], Any] | None = None) -> None:
        if not self._gathers_in_backward:
            self._groups[0].start_all_gather(self._queue)
        super().end_step(update_all)
        if self.tuner:
            self._tune_bucket_size(self.tuner)

    def _wait_for_reduction(self, index: int) -> None:
        self._queue.wait()
        if not self._gathers_in_backward and index + 1 < len(self._groups):
            self._groups[index + 1].start_all_gather(self._queue)

    def apply_pending_updates(self) -> None:
        self._last_step_time = None  # Do not time the next step, since it has no all-gather to wait for.
        super().apply_pending_updates()

    def _tune_bucket_size(self, tuner: BayesianTuner) -> None:
        ctx = self._ctx
        step_start = self._last_step_time
        self._last_step_time = ctx.clock.now()
        if step_start is None:
            return
        is_trial_complete = tuner.observe(self._last_step_time - step_start)
        if not is_trial_complete:
            return

        self.apply_pending_updates()  # Their gradients are in the buckets that are about to be replaced.
        # Each worker has measured different times, but all need the same buckets, so worker 0 decides.
        device = "cpu" if ctx.uses_meta_tensors else ctx.device
        bucket_size = torch.zeros(1, dtype=torch.float64, device=device)
        if ctx.rank == 0:
            bucket_size.fill_(tuner.propose())
        dist.broadcast(bucket_size, group=ctx.workers, group_src=0)
        self.set_bucket_size(bucket_size.item())

    def set_bucket_size(self, value: float) -> None:
        """Rebuild the gradient buckets for a new size in bytes, keeping the parameters and optimizer state."""
        assert self.tuner is not None, "the bucket size changes only while tuning"
        self.tuner.set_current_value(value)
        self._groups = self._build_buckets()

    def close(self) -> None:
        super().close()
        self._queue.close()


class DeARHooks(DeferredUpdateHooks):
    """Step hooks for DeAR, which also checkpoint the bucket size tuner."""

    _reducer: DeARReducer

    def state_dict(self) -> dict[str, Any]:
        self._reducer.apply_pending_updates()
        tuner = self._reducer.tuner
        if tuner is None:
            return {}
        return {"tuner": tuner.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        reducer = self._reducer
        tuner_state = state.get("tuner")  # A run with a single worker saves none.
        if reducer.tuner is not None and tuner_state is not None:
            reducer.tuner.load_state_dict(tuner_state)
            reducer.set_bucket_size(reducer.tuner.value)
