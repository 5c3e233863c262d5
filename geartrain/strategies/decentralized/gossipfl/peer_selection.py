"""Who averages with whom on uneven wires: one other worker a step, over a fast wire, and in time with all.

    recent   = pairs that met in the last `window` steps; all of them at the start
    allowed  = fast pairs, if recent ones connect all workers;  else those that are not recent
    pairs    = a random perfect matching among the allowed ones; who is left over is matched with anyone

Each matching is symmetric and doubly stochastic as a mixing matrix. Nothing here depends on numbers that are trained:
every worker comes to the same pairs from (fast pairs, seed, step) and the steps in which pairs have met.

Source: the gossip matrix of SAPS-PSGD (arXiv 2002.09692), by the authors' code. Its threshold of time counts the step
that is being taken, too, so it is `window` + 1; and it draws weights of pairs to get a random matching.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.common.torch_compat import all_gather_single
from geartrain.distributed.collectives.messages import post_recv, post_send, wait_all
from geartrain.perf.cluster.round_robin import Pairs as Pairs
from geartrain.perf.cluster.round_robin import rounds
from geartrain.training.core.context import Context

Matrix = np.ndarray[Any, np.dtype[np.float64]]
Choice = np.ndarray[Any, np.dtype[np.bool_]]

_PEERS, _REPEATS = 4, 3
_ALIKE = 1.1
"""Times within a tenth of each other are the same (chosen)."""


def fast_pairs(times: Matrix, share: float) -> Choice:
    """The given share of all pairs, those that take the least time; also those that take hardly longer.

    Args:
        times: seconds of an exchange between two workers, symmetric.
    """
    others = times[~np.eye(len(times), dtype=bool)]
    fast: Choice = times <= _ALIKE * np.quantile(others, share)
    return fast


class Peers:
    """The pairs of one step after another.

    Args:
        fast: which pairs have a fast wire, symmetric.
        window: steps for which a meeting is recent.
        seed: of the draws.

    Attributes:
        met: the last step in which two workers were a pair.

    Example:
        >>> sorted(map(len, Peers(np.ones((4, 4), dtype=bool), window=10, seed=0).pairs(0)))
        [2, 2]
    """

    def __init__(self, fast: Choice, *, window: int, seed: int) -> None:
        self._fast, self._window, self._seed = fast, window, seed
        self.met = np.zeros(fast.shape, dtype=np.int64)

    @classmethod
    def measured(cls, ctx: Context, flats: Sequence[Tensor], density: float, share: float, *, window: int) -> Peers:
        """With a share of the pairs as fast ones, by exchanges of a part of the largest tensor; 1: all, unmeasured."""
        largest = max(flats, key=lambda flat: flat.nbytes)
        probe = largest[: max(1, int(density * largest.numel()))]
        every = np.ones((ctx.num_workers, ctx.num_workers), dtype=bool)
        fast = fast_pairs(exchange_times(ctx, probe), share) if share < 1 else every
        return cls(fast, window=window, seed=ctx.seed)

    def pairs(self, step: int) -> Pairs:
        """The pairs of a step, which have met then; ask once for each."""
        recent = self.met >= step - self._window
        found = _matched(self._fast.tobytes(), recent.tobytes(), len(self.met), self._seed, step)
        for i, j in found:
            self.met[i, j] = self.met[j, i] = step
        return found

    def of(self, worker: int, step: int) -> int | None:
        """The one that a worker is paired with in a step; None for who is left over of an odd number."""
        return next((i + j - worker for i, j in self.pairs(step) if worker in (i, j)), None)

    def state_dict(self) -> dict[str, Any]:
        return {"fast": torch.from_numpy(self._fast), "met": torch.from_numpy(self.met)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Go on with the same pairs; with another number of workers they begin anew, on the wires of today."""
        if len(state["met"]) == len(self.met):
            self._fast, self.met = state["fast"].numpy().copy(), state["met"].numpy().copy()


@lru_cache(maxsize=64)  # simulated workers share a process, and all ask for the same pairs
def _matched(fast: bytes, recent: bytes, size: int, seed: int, step: int) -> Pairs:
    import networkx  # takes half a second

    met = np.frombuffer(recent, dtype=bool).reshape(size, size)
    allowed = np.frombuffer(fast, dtype=bool).reshape(size, size) if _connected(met) else ~met
    draws = np.random.default_rng([_PEERS, seed, step])
    order = draws.permutation(size)  # of several largest matchings, the order of the workers decides which is found
    graph = networkx.from_numpy_array(np.triu(allowed[np.ix_(order, order)], 1))
    found = _named(networkx.max_weight_matching(graph, maxcardinality=True), order.tolist())
    left = draws.permutation(sorted(set(range(size)) - {worker for pair in found for worker in pair})).tolist()
    return (*found, *_named(zip(left[0 : len(left) - 1 : 2], left[1::2], strict=True), range(size)))


def _connected(pairs: Choice) -> bool:
    """Whether every worker is reached from the first one."""
    reached = pairs[0]
    while (more := reached | pairs[reached].any(0)).sum() > reached.sum():
        reached = more
    return bool(more.all())


def _named(places: Iterator[tuple[int, int]] | set[tuple[int, int]], workers: Sequence[int]) -> Pairs:
    """Pairs of places as pairs of workers, in order."""
    return tuple(sorted((min(workers[i], workers[j]), max(workers[i], workers[j])) for i, j in places))


def exchange_times(ctx: Context, probe: Tensor) -> Matrix:
    """Seconds that workers take to exchange tensors like `probe`, two by two, measured; the same on all workers."""
    mine = torch.zeros(ctx.num_workers, dtype=torch.float64, device="cpu" if ctx.meta else ctx.device)
    for pairs in rounds(ctx.num_workers):
        for pair in pairs:
            if ctx.rank in pair:
                other = sum(pair) - ctx.rank
                # The first one also waits until the other worker has come.
                mine[other] = min([_exchange_time(ctx, probe, other) for _ in range(_REPEATS)])
    everybody = mine.new_empty(ctx.num_workers * len(mine))
    all_gather_single(everybody, mine, group=ctx.workers)
    times = everybody.cpu().numpy().reshape(len(mine), -1)
    slower: Matrix = np.maximum(times, times.T)
    return slower


def _exchange_time(ctx: Context, probe: Tensor, other: int) -> float:
    begin = ctx.clock.now()
    swap(probe, other, ctx.workers)
    return ctx.clock.now() - begin


def swap(mine: Tensor, other: int, group: dist.ProcessGroup) -> Tensor:
    """Send a tensor to a group rank, and get its own, of the same shape."""
    theirs = torch.empty_like(mine)
    if group.rank() < other:  # the two messages meet in one order, whichever worker comes first
        wait_all([*post_send(mine, other, group), *post_recv(theirs, other, group)])
    else:
        wait_all([*post_recv(theirs, other, group), *post_send(mine, other, group)])
    return theirs
