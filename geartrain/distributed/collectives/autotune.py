"""Benchmark collective algorithms on a process group and pick the fastest for each message size."""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.common.errors import UnknownNameError
from geartrain.distributed.collectives.registry import ALGORITHMS, NATIVE_ALGORITHM_NAME, Collective, get_collective
from geartrain.training.core.context import Context

BENCHMARK_SIZES = (4 << 10, 64 << 10, 1 << 20, 16 << 20)
"""Default message sizes in bytes, chosen to range from latency-bound to bandwidth-bound."""


@dataclass(frozen=True)
class AlgorithmTimings:
    """Measured times of collective algorithms, identical on all ranks of the group.

    Attributes:
        seconds: kind -> bytes -> name -> median seconds of the slowest rank; bytes as in
            `geartrain.perf.comm.collectives`.
    """

    seconds: Mapping[str, Mapping[int, Mapping[str, float]]]

    def fastest(self, kind: str, nbytes: int) -> str:
        """Return the fastest algorithm for collective `kind` at the benchmarked size nearest to `nbytes`.

        "native" stands for the backend's own implementation.
        """
        measured = self.times_at_nearest_size(kind, nbytes)
        return min(measured, key=lambda name: measured[name])

    def times_at_nearest_size(self, kind: str, nbytes: int) -> Mapping[str, float]:
        """Return seconds by algorithm at the measured size nearest to `nbytes` on a log scale."""
        if kind not in self.seconds:
            raise UnknownNameError("measured collective", kind, self.seconds)
        measured = self.seconds[kind]
        return measured[min(measured, key=lambda size: abs(math.log(size / max(1, nbytes))))]


def benchmark_collectives(
    ctx: Context,
    kinds: Sequence[str] = ("all_reduce", "reduce_scatter", "all_gather"),
    sizes: Sequence[int] = BENCHMARK_SIZES,
    *,
    group: dist.ProcessGroup | None = None,
    repeats: int = 5,
) -> AlgorithmTimings:
    """Time each collective algorithm, including the backend's. All ranks must pass the same arguments.

        seconds = median over repeats of the maximum over ranks of (end - begin), each after a barrier

    Cases are interleaved so that transient load affects all of them. One warm-up round is discarded, so each algorithm,
    kind and size runs `repeats + 1` times. The simulated engine measures virtual time.

    Args:
        ctx: This rank's context.
        kinds: Keys of `ALGORITHMS`.
        sizes: Positive sizes in bytes, rounded down to shard evenly, with at least one element per rank.
        group: Process group. Defaults to all workers.
        repeats: Number of timed rounds, at least 1.

    Example:
        timings = benchmark_collectives(ctx)
        timings.fastest("reduce_scatter", 4_000_000)    # "ring" under Gloo, which implements it as an all-reduce
    """
    for kind in kinds:
        get_collective(kind, NATIVE_ALGORITHM_NAME)  # Reject unknown kinds before timing anything.
    group = ctx.workers if group is None else group
    nodes = [ctx.nodes[rank] for rank in dist.get_process_group_ranks(group)]
    cases = [
        (kind, nbytes, name)
        for kind in kinds
        for nbytes in sizes
        for name in (NATIVE_ALGORITHM_NAME, *ALGORITHMS[kind])
    ]
    tensors = {nbytes: _make_benchmark_tensors(nbytes, ctx, group) for nbytes in sizes}
    rounds = []
    for _ in range(repeats + 1):
        calls = (
            _bind_collective_arguments(kind, get_collective(kind, name, nodes), *tensors[nbytes], group)
            for kind, nbytes, name in cases
        )
        rounds.append([_time_call(call, ctx, group) for call in calls])
    # Ranks must not choose differently, so all take the times of the slowest.
    slowest = torch.tensor(rounds[1:], dtype=torch.float64, device="cpu" if ctx.uses_meta_tensors else ctx.device)
    dist.all_reduce(slowest, op=dist.ReduceOp.MAX, group=group)
    medians: dict[str, dict[int, dict[str, float]]] = {kind: {nbytes: {} for nbytes in sizes} for kind in kinds}
    for (kind, nbytes, name), samples in zip(cases, slowest.T.tolist(), strict=True):
        medians[kind][nbytes][name] = statistics.median(samples)
    return AlgorithmTimings(medians)


def _make_benchmark_tensors(nbytes: int, ctx: Context, group: dist.ProcessGroup) -> tuple[Tensor, Tensor]:
    """Return a benchmark tensor of about `nbytes` and one rank's shard, both zero so that sums cannot overflow."""
    shard = torch.zeros(max(1, nbytes // (4 * group.size())), device=ctx.device)
    return torch.zeros(group.size() * shard.numel(), device=ctx.device), shard


def _bind_collective_arguments(
    kind: str, function: Collective, flat: Tensor, shard: Tensor, group: dist.ProcessGroup
) -> Callable[[], None]:
    tensors = {"reduce_scatter": (shard, flat), "all_gather": (flat, shard)}.get(kind, (flat,))
    return lambda: function(*tensors, group)


def _time_call(call: Callable[[], None], ctx: Context, group: dist.ProcessGroup) -> float:
    dist.barrier(group=group)
    begin = ctx.clock.now()
    call()
    if ctx.device.type == "cuda":
        torch.cuda.synchronize(ctx.device)
    return ctx.clock.now() - begin
