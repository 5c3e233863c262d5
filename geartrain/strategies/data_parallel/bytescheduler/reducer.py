"""ByteScheduler's gradient reducer: one background task orders the partitions, and another all-reduces them."""

from __future__ import annotations

import torch
import torch.distributed as dist

from geartrain.distributed.gradient_exchange.deferred_updates import DeferredUpdateReducer
from geartrain.perf.capture.compute_accounting import uncharged
from geartrain.strategies.data_parallel.bytescheduler.cost import partition_numels
from geartrain.training.strategy_api import Context, TrainingLoop


class PriorityReducer(DeferredUpdateReducer):
    """All-reduces gradient partitions, always choosing the ready one that the next forward pass needs first.

    Which gradients are ready differs between workers, so rank 0 chooses and broadcasts its choice.

    Args:
        partition_size: Largest message in bytes.
        credit: Number of partitions that may be chosen but not yet reduced.
    """

    def __init__(self, ctx: Context, loop: TrainingLoop, partition_size: int, credit: int) -> None:
        super().__init__(ctx, loop)
        self._partitions = []
        for flat in self._allocate_buckets(partition_size):
            numels = partition_numels(flat.numel(), flat.element_size(), partition_size)
            self._partitions.append(flat.split_with_sizes(numels))
        # Separate groups, so that the workers can agree on the next partition while an all-reduce is running.
        self._order_group = ctx.group(range(ctx.num_workers))
        self._gradient_group = ctx.group(range(ctx.num_workers))
        self._ready_buckets = ctx.queue()
        self._chosen_partitions = ctx.queue()
        self._completions = [ctx.queue() for _ in self._partitions]
        self._credits = ctx.queue()  # A semaphore: one item for each partition that may still be chosen.
        num_partitions = sum(len(partitions) for partitions in self._partitions)
        for _ in range(min(credit, num_partitions)):
            self._credits.put(None)
        self._num_buckets_in_flight = 0
        self._tasks = [
            ctx.spawn(self._schedule_partitions, "priority scheduler", daemon=True),
            ctx.spawn(self._all_reduce_partitions, "all-reduce", daemon=True),
        ]

    def _start_reduction(self, index: int) -> None:
        self._num_buckets_in_flight += 1
        self._ready_buckets.put(index)

    def _wait_for_reduction(self, index: int) -> None:
        for _ in self._partitions[index]:
            self._completions[index].get()
        self._num_buckets_in_flight -= 1

    def _schedule_partitions(self) -> None:
        unsent: dict[int, list[torch.Tensor]] = {}
        while True:
            self._credits.get()
            if not self._collect_ready_buckets(unsent, required=None):
                break
            index = self._agree_on_next_bucket(min(unsent))
            # Worker 0 may have chosen a bucket that this worker's backward pass has not reached yet.
            if not self._collect_ready_buckets(unsent, required=index):
                break
            self._chosen_partitions.put((index, unsent[index].pop()))
            if not unsent[index]:
                del unsent[index]
        self._chosen_partitions.put(None)

    def _collect_ready_buckets(self, unsent: dict[int, list[torch.Tensor]], required: int | None) -> bool:
        """Add the partitions of newly computed gradient buckets to `unsent`. Return False if the reducer is closed.

        Blocks until `unsent` has the bucket `required`, or any bucket if that is None.
        """
        while True:
            if required is None:
                must_wait = not unsent
            else:
                must_wait = required not in unsent
            if not self._ready_buckets.ready() and not must_wait:
                return True
            index = self._ready_buckets.get()
            if index is None:  # Sent by `close`.
                return False
            unsent[index] = list(self._partitions[index])

    def _agree_on_next_bucket(self, index: int) -> int:
        device = "cpu" if self._ctx.uses_meta_tensors else self._ctx.device
        with uncharged():
            message = torch.tensor([index], device=device)
        dist.broadcast(message, group=self._order_group, group_src=0)
        with uncharged():
            return int(message)

    def _all_reduce_partitions(self) -> None:
        while True:
            chosen = self._chosen_partitions.get()
            if chosen is None:  # The scheduler has stopped.
                return
            index, partition = chosen
            dist.all_reduce(partition, group=self._gradient_group)
            self._credits.put(None)
            self._completions[index].put(None)

    def close(self) -> None:
        super().close()
        self._ready_buckets.put(None)
        if not self._num_buckets_in_flight:  # Otherwise a peer may be missing, and the tasks end with the rank.
            for task in self._tasks:
                task.join()
