"""ByteScheduler: all-reduces gradients in small partitions, in the order in which the next forward needs them."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

import torch
import torch.distributed as dist

from geartrain.comm.collectives.groups import new_worker_group
from geartrain.comm.collectives.p2p import wait_all
from geartrain.comm.exchange.transfers import start_all_reduce
from geartrain.common.compute_accounting import untimed
from geartrain.compare.conformance.claims import Claims, Equivalence
from geartrain.core.optim.optimizer_step import blocked_overlap_warnings
from geartrain.core.options.fields import Count, Size
from geartrain.core.strategy import Paper, Requirements
from geartrain.core.strategy_api import Context, NoOpHooks, StepHooks, Task, TrainingLoop
from geartrain.papers.comm_survey.bytescheduler.cost import partition_numels, priority_schedule_cost
from geartrain.papers.shared.deferred_updates import DeferredUpdateHooks, DeferredUpdateReducer
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.terms import DEFAULT_COMPUTE, ComputeModel, Cost, Placement, Workload
from geartrain.simulator.descriptions import describes
from geartrain.simulator.graph.checkpointed_workload import checkpointed_workload
from geartrain.simulator.search_space import SearchSpace
from geartrain.strategies.checkpointing import CheckpointingStrategy
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.data_parallel.single import Single


@dataclass(frozen=True, kw_only=True)
class ByteScheduler(CheckpointingStrategy):
    """All-reduces gradients in partitions, first layers first, and overlaps the rest with the next forward.

        backward    split each layer's gradient into partitions
        scheduler   while fewer than `credit` are in flight: all-reduce the ready partition of the earliest layer
        forward     before each layer: wait for its partitions, and update it

    Differs from the paper: consecutive small modules share a partition, the credit counts partitions instead of bytes,
    and neither option is tuned during training. The variant with parameter servers is not implemented.

    Args:
        partition_size: largest message. An urgent gradient can overtake others only between partitions.
        credit: number of partitions in flight. With 1, the link idles while the workers agree on the next one.

    Costs, per worker and step: the bytes of `ddp`. Worker 0 also broadcasts one number per partition, so that
    all workers use the same order. Memory: one extra copy of the gradients.

    Use it if the last layers hold most parameters, as in VGG, and the latency is low. As with `dear`, clipping by the
    global norm prevents the overlap with forward. So does your own loop, where it gains nothing over `ddp`.

    Example:
        >>> str(ByteScheduler(credit=2))
        'bytescheduler:credit=2'
    """

    name = "bytescheduler"
    summary = "all-reduce in small partitions, first layers first, overlapping the next forward"
    paper = Paper(
        title="A Generic Communication Scheduler for Distributed DNN Training Acceleration",
        authors="Yanghua Peng and others",
        year=2019,
        venue="SOSP 2019",
        section="not read; as configured in the benchmark code of Shi and others, arXiv 2005.13247",
    )
    needs_dense_gradients = True
    requirements = Requirements(attachable=True, whole_model=True)
    on_resize = "equal"

    partition_size: Size = 4_000_000
    credit: Count = 4

    @property
    def profiling_steps(self) -> int:
        return 1  # The first update, which creates the optimizer's state, runs in the second step.

    def attach(self, ctx: Context, loop: TrainingLoop) -> StepHooks:
        self._reject_checkpointing_in_attach()
        if ctx.num_workers == 1:
            return NoOpHooks()
        reducer_class = StreamPriorityReducer if ctx.has_own_gpu else PriorityReducer
        return DeferredUpdateHooks(ctx, loop, reducer_class(ctx, loop, self.partition_size, self.credit))

    def warnings_for_task(self, task: Task) -> tuple[str, ...]:
        return blocked_overlap_warnings(task, "the all-reduces do not overlap with forward")


@describes(ByteScheduler)
class ByteSchedulerCostModel(CostModel):
    """The cost of a step of `bytescheduler`."""

    strategy: ByteScheduler

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        strategy = self.strategy
        workload = checkpointed_workload(workload, strategy.activation_checkpoint)
        if placement.num_workers == 1:
            return CostModel.of(Single()).step_cost(workload, placement, batch, compute_model)
        return priority_schedule_cost(
            workload, placement, batch, compute_model, strategy.partition_size, strategy.credit
        )


@describes(ByteScheduler)
class ByteSchedulerSearchSpace(SearchSpace):
    """What the searches try for `bytescheduler`."""

    options = {"partition_size": (4_000_000, 16_000_000, 64_000_000)}


@describes(ByteScheduler)
class ByteSchedulerClaims(Claims):
    """The results that `bytescheduler` must reproduce."""

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (Equivalence(ByteScheduler(), "close", DDP()),)


class PriorityReducer(DeferredUpdateReducer):
    """All-reduces gradient partitions, always choosing the ready one that the next forward pass needs first.

    Which gradients are ready differs between workers, so rank 0 chooses and broadcasts its choice.

    Args:
        partition_size: Largest message in bytes.
        credit: Number of partitions that may be chosen but not yet reduced.
    """

    def __init__(self, ctx: Context, loop: TrainingLoop, partition_size: int, credit: int) -> None:
        super().__init__(ctx, loop)
        self._partitions = [_partition(flat, partition_size) for flat in self._allocate_buckets(partition_size)]
        # Separate groups, so that the workers can agree on the next partition while an all-reduce is running.
        self._order_group = ctx.group(range(ctx.num_workers), gloo=True)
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
            index = _choice_of_rank_0(min(unsent), self._order_group)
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


class StreamPriorityReducer(DeferredUpdateReducer):
    """`PriorityReducer` for NCCL, which can deadlock if a background task's launches race with the main thread's.

    The backward pass itself schedules. It keeps the kernels of one bucket queued, and sends partitions while it waits
    for the GPU to finish the bucket before. Rank 0 tells the others over gloo when to send one.
    """

    def __init__(self, ctx: Context, loop: TrainingLoop, partition_size: int, credit: int) -> None:
        super().__init__(ctx, loop)
        self._partitions = [_partition(flat, partition_size) for flat in self._allocate_buckets(partition_size)]
        self._order_group = ctx.group(range(ctx.num_workers), gloo=True)
        self._gradient_group = new_worker_group(ctx)
        self._stream = torch.cuda.Stream(ctx.device)
        self._computing: deque[tuple[int, torch.cuda.Event]] = deque()
        self._unsent: list[tuple[int, torch.Tensor]] = []  # A stack: each new bucket is more urgent than all before.
        self._latest_works: deque[dist.Work] = deque(maxlen=credit)
        self._works: dict[int, list[dist.Work]] = {}

    def _start_reduction(self, index: int) -> None:
        is_last = index == 0
        self._computing.append((index, torch.cuda.current_stream().record_event()))
        while len(self._computing) > (0 if is_last else 1):
            bucket, computed = self._computing.popleft()
            while self._unsent and _choice_of_rank_0(self._gets_credit_before(computed), self._order_group):
                self._send_next_partition()
            self._stream.wait_event(computed)
            self._unsent += [(bucket, partition) for partition in self._partitions[bucket]]
        while is_last and self._unsent:  # Nothing can overtake these any more.
            self._send_next_partition()

    def _gets_credit_before(self, computed: torch.cuda.Event) -> bool:
        works = self._latest_works
        while self._ctx.rank == 0 and len(works) == works.maxlen and not works[0].is_completed():
            if computed.query():
                return False
        return True

    def _send_next_partition(self) -> None:
        bucket, partition = self._unsent.pop()
        with torch.cuda.stream(self._stream):
            work = start_all_reduce(partition, self._gradient_group, dist.ReduceOp.SUM)
        self._latest_works.append(work)
        self._works.setdefault(bucket, []).append(work)

    def _wait_for_reduction(self, index: int) -> None:
        wait_all(self._works.pop(index))
        self._latest_works.clear()  # The next backward pass runs after all of them.


def _partition(flat: torch.Tensor, partition_size: int) -> tuple[torch.Tensor, ...]:
    return flat.split_with_sizes(partition_numels(flat.numel(), flat.element_size(), partition_size))


def _choice_of_rank_0(choice: int, group: dist.ProcessGroup | None) -> int:
    with untimed():
        message = torch.tensor([choice], dtype=torch.int64, device="cpu")
    dist.broadcast(message, group=group, group_src=0)
    with untimed():
        return int(message)
