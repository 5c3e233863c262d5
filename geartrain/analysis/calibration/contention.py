"""What ranks of one host take from each other: its cores and memory while all compute, and while a collective runs.

    slowdown    = seconds of a round of computing, all ranks at once / seconds of a round, one rank alone; the same for
                  sums of tensors that no cache holds (`memory_slowdown`)
    all-reduce  = seconds of a round with an all-reduce after it, of the slowest rank - a round, all ranks at once
    steals      = (seconds that all-reduces run beside computing - rounds of that time * a round, all ranks at once)
                  / seconds that as many all-reduces add to a round

A round takes a few milliseconds, so that an all-reduce finds what it finds in a step: ranks that come at different
moments, caches full of other things, and a core that has gone to sleep or to another rank. One after another without
computing they are several times as fast. Means, not medians, of rounds without collectives: where there are more ranks
than cores most operations are undisturbed and a few wait for a core.

All of it is measured in several turns, of which the one in the middle counts, each begun when the host is still
(`calibration.quiet_host`).
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import torch
import torch.distributed as dist

from geartrain.analysis.calibration.collectives import Ask, Times, agreed_repeats, prepared
from geartrain.analysis.calibration.effort import Effort, KiB, MiB
from geartrain.analysis.calibration.operations import last_cache
from geartrain.analysis.calibration.quiet_host import QuietHost
from geartrain.common.errors import ConfigurationError
from geartrain.perf.cluster.measured import CollectiveCurve, CollectiveTime, Sharing
from geartrain.perf.comm.curves import fit_curve
from geartrain.training.core.context import Context

_TURNS = 5  # chosen, as are the following
_PATIENCE = 100  # times the seconds of one measurement
_ROWS, _PRODUCTS = 256, 10  # of a round
_SUMMED, _SUMS = 256 * KiB, 60
_BESIDE: Ask = ("all_reduce", 16 * MiB)
_SHORTEST = 1e-6  # seconds
_SMALLEST, _LARGEST = KiB, 64 * MiB


@dataclass(frozen=True)
class Turn:
    """What a rank measured in one turn, in seconds.

    Attributes:
        near: mean round of computing in caches, by this rank alone and by all at once.
        far: the same of sums in memory.
        after: rounds in caches with an all-reduce after them.
        beside: mean all-reduce that runs beside such rounds, and how many rounds there were.
    """

    near: tuple[float, float]
    far: tuple[float, float]
    after: Times
    beside: tuple[float, float]


@dataclass(frozen=True)
class TimeSharing:
    """Program of a rank.

    Args:
        effort: how much is measured.
    """

    effort: Effort

    def __call__(self, ctx: Context) -> list[Turn]:
        near, far, still = _near(), _far(), QuietHost(ctx, _PATIENCE * self.effort.seconds)
        collectives = {ask: prepared(ctx, *ask) for ask in [*_sizes(self.effort, ctx.num_workers), _BESIDE]}
        turns = []
        for _ in range(_TURNS):
            rounds = self._alone_and_together(ctx, near, still), self._alone_and_together(ctx, far, still)
            after = {ask: self._after(ctx, near, collective, still) for ask, collective in collectives.items()}
            turns.append(Turn(*rounds, after, self._beside(ctx, near, len(after[_BESIDE]), still)))
        return turns

    def _alone_and_together(self, ctx: Context, one: Callable[[], object], still: QuietHost) -> tuple[float, float]:
        """Mean seconds of a round: one rank after another, then all at once."""
        alone = 0.0
        for turn in range(ctx.num_workers):
            still.wait()
            if turn == ctx.rank:
                alone = self._mean(ctx, one)
        still.wait()
        return alone, self._mean(ctx, one)

    def _mean(self, ctx: Context, one: Callable[[], object]) -> float:
        one()
        begin, count = ctx.clock.now(), 0
        while count < 3 or ctx.clock.now() - begin < self.effort.seconds:
            one()
            count += 1
        return (ctx.clock.now() - begin) / count

    def _after(
        self, ctx: Context, one: Callable[[], object], collective: Callable[[], object], still: QuietHost
    ) -> list[float]:
        def lasted() -> float:
            begin = ctx.clock.now()
            one()
            collective()
            return ctx.clock.now() - begin

        still.wait()
        lasted()
        num = agreed_repeats(ctx, replace(self.effort, seconds=self.effort.seconds / 2), lasted())
        return [lasted() for _ in range(num)]

    def _beside(self, ctx: Context, one: Callable[[], object], num: int, still: QuietHost) -> tuple[float, float]:
        tensor = torch.ones(_BESIDE[1] // 4)
        still.wait()
        begin, count = ctx.clock.now(), 0
        for _ in range(num):
            work = dist.all_reduce(tensor, group=ctx.workers, async_op=True)
            while not work.is_completed():
                one()
                count += 1
        return (ctx.clock.now() - begin) / num, count / num


def _sizes(effort: Effort, num_ranks: int) -> list[Ask]:
    """All-reduces of sizes that double, each a whole number of elements for every rank."""
    size, asked = _SMALLEST * num_ranks, list[Ask]()
    while size <= min(_LARGEST, effort.largest):
        asked.append(("all_reduce", size))
        size *= 2
    return asked


def _near() -> Callable[[], None]:
    """A round of products, which need a core, and sums in its cache: a few milliseconds."""
    left, right, row = torch.ones(_ROWS, _ROWS), torch.ones(_ROWS, _ROWS), torch.ones(_SUMMED // 4)

    def one() -> None:
        for _ in range(_PRODUCTS):
            torch.mm(left, right)
        for _ in range(_SUMS):
            torch.add(row, 1.0)

    return one


def _far() -> Callable[[], object]:
    """A sum over a tensor that no cache holds."""
    large = torch.ones(2 * last_cache() // 4)
    return lambda: large.add_(1.0)


def shared(ranks: Sequence[Sequence[Turn]]) -> tuple[Sharing, tuple[CollectiveCurve, ...]]:
    """What ranks take from each other and, where enough sizes were measured, the curve of their all-reduces.

    Args:
        ranks: of each its turns.
    """
    turns = list(zip(*ranks, strict=True))
    usual = [statistics.fmean(one.near[1] for one in turn) for turn in turns]
    pairs = list(zip(turns, usual, strict=True))
    added = {
        ask: max(_SHORTEST, statistics.median(_slowest(turn, ask) - each for turn, each in pairs))
        for ask in ranks[0][0].after
    }
    lost = statistics.median(
        statistics.fmean(one.beside[0] - one.beside[1] * each for one in turn) for turn, each in pairs
    )
    sharing = Sharing(
        ranks=len(ranks),
        slowdown=_slowdown([one.near for turn in turns for one in turn]),
        memory_slowdown=_slowdown([one.far for turn in turns for one in turn]),
        cache=last_cache(),
        overlap_slowdown=max(0.0, lost / added[_BESIDE]),
    )
    times = [CollectiveTime(kind=kind, size=size, time=time, min_time=time) for (kind, size), time in added.items()]
    try:
        return sharing, (fit_curve("all_reduce", len(ranks), times),)
    except ConfigurationError:
        return sharing, ()


def _slowdown(rounds: Sequence[tuple[float, float]]) -> float:
    """Of ranks that compute at once, against one alone."""
    return max(
        1.0, statistics.median(together for _, together in rounds) / statistics.median(alone for alone, _ in rounds)
    )


def _slowest(turn: Sequence[Turn], ask: Ask) -> float:
    """Median over the repeats of the slowest rank."""
    slowest: list[float] = [max(repeat) for repeat in zip(*(one.after[ask] for one in turn), strict=True)]
    return statistics.median(slowest)
