"""Pipeline plans, which assign blocks to stages, stages to workers and samples to replicas.

A stage holds one model chunk. Its replicas split every micro-batch. A plan is written as
`blocks@workers` per stage, separated by slashes:

    2@0/1@1+2       two blocks on worker 0, then one block on workers 1 and 2
"""

from __future__ import annotations

import itertools
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass

from geartrain.common.errors import StrategyError
from geartrain.core.splits import even_split_offsets

NUM_LOSS_SUMS = 3
LOSS_SUMS_BYTES = 8 * NUM_LOSS_SUMS
"""Size of the loss statistics, in float64, at the start of every gradient message."""


@dataclass(frozen=True)
class PipelineChunkPlacement:
    """A split of a model into consecutive chunks, and the ranks that run each chunk.

    Attributes:
        split_points: First module of every chunk but the first. If empty, the parameter counts are balanced.
        ranks: The data-parallel replicas of each chunk. Two chunks have either the same ranks or disjoint ones.
        frozen_chunks: Chunks whose parameters are not trained.
    """

    split_points: tuple[str, ...]
    ranks: tuple[tuple[int, ...], ...]
    frozen_chunks: frozenset[int] = frozenset()

    def local_chunks(self, rank: int) -> list[int]:
        """Return the indices of the model chunks that `rank` runs."""
        return [chunk for chunk, replicas in enumerate(self.ranks) if rank in replicas]

    def ranks_running_chunks(self, chunks: Sequence[int]) -> tuple[int, ...]:
        """Return the ranks that run any of the given model chunks, in ascending order."""
        ranks: set[int] = set()
        for chunk in chunks:
            ranks.update(self.ranks[chunk])
        return tuple(sorted(ranks))


@dataclass(frozen=True, kw_only=True)
class StageAssignment:
    """The blocks and workers of one pipeline stage.

    Attributes:
        num_blocks: Number of consecutive blocks.
        ranks: Workers that run the stage, ascending.
    """

    num_blocks: int
    ranks: tuple[int, ...]

    def __str__(self) -> str:
        ranks = "+".join(str(rank) for rank in self.ranks)
        return f"{self.num_blocks}@{ranks}"


@dataclass(frozen=True)
class StagePlan:
    """Assignment of a model's blocks to pipeline stages, and of the stages to workers.

    Args:
        stages: Stages in model order.

    Example:
        >>> plan = parse_stage_plan("2@0/1@1+2")
        >>> plan.chunks, plan.stage_of_rank(2), str(plan)
        ((range(0, 2), range(2, 3)), 1, '2@0/1@1+2')
    """

    stages: tuple[StageAssignment, ...]

    def __post_init__(self) -> None:
        ranks: list[int] = []
        for stage in self.stages:
            ranks += stage.ranks
        if not self.stages or not all(stage.ranks and stage.num_blocks > 0 for stage in self.stages):
            raise StrategyError(f"every stage of a plan needs blocks and workers, got {str(self)!r}")
        if len(set(ranks)) != len(ranks) or min(ranks) < 0:
            raise StrategyError(f"a worker can run only one stage, but plan {str(self)!r} lists one twice")

    def __str__(self) -> str:
        return "/".join(map(str, self.stages))

    @property
    def num_blocks(self) -> int:
        return sum(stage.num_blocks for stage in self.stages)

    @property
    def chunks(self) -> tuple[range, ...]:
        """The range of model blocks in each pipeline chunk, in model order."""
        chunks = []
        start = 0
        for stage in self.stages:
            stop = start + stage.num_blocks
            chunks.append(range(start, stop))
            start = stop
        return tuple(chunks)

    def ranks_of_chunk(self, chunk: int) -> tuple[int, ...]:
        """Return the ranks of the pipeline stage that runs the model chunk with index `chunk`."""
        return self.stages[chunk].ranks

    def chunk_layout(self, split_points: str | None = None) -> PipelineChunkPlacement:
        """Return the ranks of every model chunk, with the module names in `split_points`, which are joined by "+"."""
        ranks = tuple(stage.ranks for stage in self.stages)
        if not split_points:
            return PipelineChunkPlacement((), ranks)
        return PipelineChunkPlacement(tuple(split_points.split("+")), ranks)

    def stage_of_rank(self, rank: int) -> int | None:
        """Return the stage of `rank`, or None if it is idle."""
        for index, stage in enumerate(self.stages):
            if rank in stage.ranks:
                return index
        return None

    def idle_ranks(self, num_workers: int) -> tuple[int, ...]:
        """Return the ranks that are not assigned to any pipeline stage."""
        return tuple(rank for rank in range(num_workers) if self.stage_of_rank(rank) is None)


def parse_stage_plan(text: str) -> StagePlan:
    """Parse a pipeline plan written as `blocks@ranks` per stage. Raise `StrategyError` if it is invalid.

    For example, `2@0/1@1+2` puts two blocks on rank 0, followed by one block replicated on ranks 1 and 2.
    """
    try:
        stages = []
        for item in text.split("/"):
            blocks, ranks = item.split("@")
            sorted_ranks = tuple(sorted(int(rank) for rank in ranks.split("+")))
            stages.append(StageAssignment(num_blocks=int(blocks), ranks=sorted_ranks))
    except ValueError:
        raise StrategyError(
            f"{text!r} is not a valid plan; expected blocks@workers for each stage, separated by slashes, "
            "like 2@0/1@1+2"
        ) from None
    return StagePlan(tuple(stages))


def split_sample_ranges(samples: int, count: int) -> tuple[range, ...]:
    """Split `range(samples)` into `count` ranges. The first `samples % count` get one extra sample."""
    return tuple(range(begin, end) for begin, end in itertools.pairwise(even_split_offsets(samples, count)))


@dataclass(frozen=True)
class ActivationTransfer:
    """The samples of a micro-batch whose activations one rank sends to one rank of the next pipeline chunk.

    Attributes:
        sender, receiver: Replica indices within their stages.
        begin, end: Sample range within the micro-batch.
    """

    sender: int
    receiver: int
    begin: int
    end: int

    @property
    def samples(self) -> int:
        return self.end - self.begin


def plan_activation_transfers(samples: int, senders: int, receivers: int) -> tuple[ActivationTransfer, ...]:
    """Return the transfers that redistribute a micro-batch from `senders` to `receivers` replicas."""
    sender_offsets = even_split_offsets(samples, senders)
    receiver_offsets = even_split_offsets(samples, receivers)
    # Between two adjacent offsets of either side, the samples have one sender and one receiver.
    transfers = []
    for begin, end in itertools.pairwise(sorted({*sender_offsets, *receiver_offsets})):
        sender = bisect_right(sender_offsets, begin) - 1
        receiver = bisect_right(receiver_offsets, begin) - 1
        transfers.append(ActivationTransfer(sender, receiver, begin, end))
    return tuple(transfers)
