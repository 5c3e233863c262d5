"""Benchmark collective algorithms on a process group and pick the fastest for each message size."""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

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
        seconds: Median time of the slowest rank, as `seconds[kind][nbytes][algorithm]`. `nbytes` is the size of the
            unsharded tensor, as in `geartrain.perf.comm.collectives`.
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
        nearest_size = min(measured, key=lambda size: abs(math.log(size / max(1, nbytes))))
        return measured[nearest_size]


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
    if group is None:
        group = ctx.workers
    nodes = [ctx.nodes[rank] for rank in dist.get_process_group_ranks(group)]
    tensors = {nbytes: _make_benchmark_tensors(nbytes, ctx, group) for nbytes in sizes}
    cases = []
    for kind in kinds:
        for nbytes in sizes:
            for name in (NATIVE_ALGORITHM_NAME, *ALGORITHMS[kind]):
                cases.append((kind, nbytes, name))

    rounds = []
    for _ in range(repeats + 1):
        times = []
        for kind, nbytes, name in cases:
            flat, shard = tensors[nbytes]
            call = _bind_collective_arguments(kind, get_collective(kind, name, nodes), flat, shard, group)
            times.append(_time_call(call, ctx, group))
        rounds.append(times)

    # All ranks must choose the same algorithm, so all take the times of the slowest.
    device = "cpu" if ctx.uses_meta_tensors else ctx.device
    slowest = torch.tensor(rounds[1:], dtype=torch.float64, device=device)
    dist.all_reduce(slowest, op=dist.ReduceOp.MAX, group=group)

    medians: dict[str, dict[int, dict[str, float]]] = {kind: {} for kind in kinds}
    for (kind, nbytes, name), samples in zip(cases, slowest.T.tolist(), strict=True):
        medians[kind].setdefault(nbytes, {})[name] = statistics.median(samples)
    return AlgorithmTimings(medians)


def _make_benchmark_tensors(nbytes: int, ctx: Context, group: dist.ProcessGroup) -> tuple[Tensor, Tensor]:
    """Return a benchmark tensor of about `nbytes` and one rank's shard, both zero so that sums cannot overflow."""
    shard_numel = max(1, nbytes // (torch.float32.itemsize * group.size()))
    shard = torch.zeros(shard_numel, device=ctx.device)
    flat = torch.zeros(group.size() * shard_numel, device=ctx.device)
    return flat, shard


def _bind_collective_arguments(
    kind: str, function: Collective, flat: Tensor, shard: Tensor, group: dist.ProcessGroup
) -> Callable[[], None]:
    if kind == "reduce_scatter":
        return partial(function, shard, flat, group)
    if kind == "all_gather":
        return partial(function, flat, shard, group)
    return partial(function, flat, group)


def _time_call(call: Callable[[], None], ctx: Context, group: dist.ProcessGroup) -> float:
    dist.barrier(group=group)
    begin = ctx.clock.now()
    call()
    if ctx.device.type == "cuda":
        # On a GPU, a collective returns as soon as it is enqueued.
        torch.cuda.synchronize(ctx.device)
    return ctx.clock.now() - begin
