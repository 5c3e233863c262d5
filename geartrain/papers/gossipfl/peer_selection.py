"""Peer selection for GossipFL: pair workers over fast links while keeping all of them connected.

    recent   = pairs that met in the last `window` steps; all of them at the start
    allowed  = fast pairs, if recent ones connect all workers;  else those that last met before step - window - 1
    pairs    = a random perfect matching among the allowed ones; unmatched workers are paired at random

Each matching gives a symmetric, doubly stochastic mixing matrix. The selection does not depend on the weights: every
worker derives the same pairs from the fast pairs, the seed, the step and the pairing history.

Source: the gossip matrix of SAPS-PSGD (arXiv 2002.09692), following the authors' code. Its time threshold includes the
current step, so it equals `window` + 1. It randomizes the matching by drawing edge weights.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Any

import numpy as np
import torch
from torch import Tensor

from geartrain.comm.collectives.p2p import as_subgroup
from geartrain.common.torch_compat import all_gather_single
from geartrain.core.context import Context
from geartrain.simulator.cluster.round_robin import RankPairs as RankPairs
from geartrain.simulator.cluster.round_robin import round_robin_pairs

ExchangeTimeMatrix = np.ndarray[Any, np.dtype[np.float64]]
WorkerPairMask = np.ndarray[Any, np.dtype[np.bool_]]

_PAIRING_RNG_STREAM_ID = 4
_NUM_TIMING_REPEATS = 3
_FAST_LINK_TOLERANCE_FACTOR = 1.1
"""Factor by which a link may be slower than the cutoff for fast links and still count as fast (our choice)."""


def high_bandwidth_pairs(times: ExchangeTimeMatrix, fast_fraction: float) -> WorkerPairMask:
    """Return a `(W, W)` boolean mask of the pairs among W workers that have the fastest links.

    Pairs that are up to 10 % slower than the cutoff are included.

    Args:
        times: Symmetric `(W, W)` matrix of exchange times in seconds.
        fast_fraction: Fraction of the pairs to select.
    """
    others = times[~np.eye(len(times), dtype=bool)]
    fast: WorkerPairMask = times <= _FAST_LINK_TOLERANCE_FACTOR * np.quantile(others, fast_fraction)
    return fast


class PeerSelector:
    """Selects the pairs of workers that average in each step.

    Args:
        fast: Symmetric `(W, W)` mask of the pairs with a fast link.
        window: Number of steps for which a pairing counts as recent.
        seed: Seed of the random matchings.

    Attributes:
        last_paired: `(W, W)` matrix of the last step in which two workers were paired.

    Example:
        >>> sorted(map(len, PeerSelector(np.ones((4, 4), dtype=bool), window=10, seed=0).pairs(0)))
        [2, 2]
    """

    def __init__(self, fast: WorkerPairMask, *, window: int, seed: int) -> None:
        self._fast = fast
        self._window = window
        self._seed = seed
        self.last_paired = np.zeros(fast.shape, dtype=np.int64)

    @classmethod
    def from_measurement(
        cls, ctx: Context, flats: Sequence[Tensor], density: float, fast_fraction: float, *, window: int
    ) -> PeerSelector:
        """Create a selector that prefers fast links, found by timing a test message between all pairs of workers.

        The message is the fraction `density` of the largest tensor in `flats`.

        If `fast_fraction` is 1, all pairs count as fast and nothing is measured.
        """
        if fast_fraction < 1:
            largest = max(flats, key=lambda flat: flat.nbytes)
            probe = largest[: max(1, int(density * largest.numel()))]
            fast = high_bandwidth_pairs(measure_exchange_times(ctx, probe), fast_fraction)
        else:
            fast = np.ones((ctx.num_workers, ctx.num_workers), dtype=bool)
        return cls(fast, window=window, seed=ctx.seed)

    def candidate_pairs(self, step: int) -> WorkerPairMask:
        """Return the `(W, W)` mask of the pairs that the matching of `step` prefers."""
        age = step - self.last_paired
        if _is_connected(age <= self._window):
            return self._fast
        # As in the authors' code, a pair that has only just left the window is not yet overdue.
        return age > self._window + 1

    def pairs(self, step: int) -> RankPairs:
        """Return the worker pairs that average their models in `step`, and record them. Call once per step."""
        allowed = self.candidate_pairs(step)
        matching = _random_matching(allowed.tobytes(), len(allowed), self._seed, step)
        for i, j in matching:
            self.last_paired[i, j] = step
            self.last_paired[j, i] = step
        return matching

    def state_dict(self) -> dict[str, Any]:
        return {"fast": torch.from_numpy(self._fast), "last_paired": torch.from_numpy(self.last_paired)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore which links are fast and when each pair of workers last averaged their models.

        If the world size has changed, the saved state is ignored and the newly measured links are used.
        """
        if len(state["last_paired"]) == len(self.last_paired):
            self._fast = state["fast"].numpy().copy()
            self.last_paired = state["last_paired"].numpy().copy()


@lru_cache(maxsize=64)  # simulated workers share a process, and all ask for the same pairs
def _random_matching(allowed_bytes: bytes, size: int, seed: int, step: int) -> RankPairs:
    """Pair `size` workers for one step. The mask is passed as bytes, which the cache can hash."""
    import networkx  # takes half a second

    allowed = np.frombuffer(allowed_bytes, dtype=bool).reshape(size, size)

    rng = np.random.default_rng([_PAIRING_RNG_STREAM_ID, seed, step])
    order = rng.permutation(size)  # of several largest matchings, the order of the workers decides which is found
    graph = networkx.from_numpy_array(np.triu(allowed[np.ix_(order, order)], 1))
    matching = networkx.max_weight_matching(graph, maxcardinality=True)
    allowed_pairs = _sorted_pairs((int(order[i]), int(order[j])) for i, j in matching)

    unmatched = set(range(size))
    for pair in allowed_pairs:
        unmatched.difference_update(pair)
    shuffled = rng.permutation(sorted(unmatched)).tolist()
    random_pairs = _sorted_pairs(zip(shuffled[::2], shuffled[1::2], strict=False))  # an odd one out stays alone
    return (*allowed_pairs, *random_pairs)


def _is_connected(pairs: WorkerPairMask) -> bool:
    """Return whether every worker is reachable from the first one."""
    reached = pairs[0]
    while True:
        with_neighbors = reached | pairs[reached].any(0)
        if with_neighbors.sum() == reached.sum():
            return bool(reached.all())
        reached = with_neighbors


def _sorted_pairs(pairs: Iterable[tuple[int, int]]) -> RankPairs:
    """Return the pairs in ascending order, each with its lower rank first."""
    return tuple(sorted((min(pair), max(pair)) for pair in pairs))


def measure_exchange_times(ctx: Context, probe: Tensor) -> ExchangeTimeMatrix:
    """Time how long each pair of workers takes to send each other the test tensor `probe`.

    All workers get the same `(num_workers, num_workers)` matrix of seconds.
    """
    device = "cpu" if ctx.uses_meta_tensors else ctx.device  # meta tensors cannot hold the timings
    local = torch.zeros(ctx.num_workers, dtype=torch.float64, device=device)
    for pairs in round_robin_pairs(ctx.num_workers):
        for first, second in pairs:
            if ctx.rank not in (first, second):
                continue
            peer = second if ctx.rank == first else first
            # Take the minimum, because the first exchange includes waiting for the peer.
            local[peer] = min(_exchange_time(ctx, probe, peer) for _ in range(_NUM_TIMING_REPEATS))
    gathered = local.new_empty(ctx.num_workers * len(local))
    all_gather_single(gathered, local, group=ctx.workers)
    times = gathered.cpu().numpy().reshape(len(local), -1)
    slower: ExchangeTimeMatrix = np.maximum(times, times.T)
    return slower


def _exchange_time(ctx: Context, probe: Tensor, peer: int) -> float:
    begin = ctx.clock.now()
    as_subgroup(ctx.workers).exchange(probe, peer, torch.empty_like(probe), peer)
    return ctx.clock.now() - begin
