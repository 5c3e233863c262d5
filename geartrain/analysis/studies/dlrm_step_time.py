"""Model a DLRM step kernel by kernel on host and device timelines, and shard its embedding tables.

    dense inputs     -> bottom MLP       -+
                                          +-> pairwise dot products -> top MLP -> prediction
    embedding rows, summed per table     -+

With small batches the device waits for the host, which launches several dozen kernels. Summing kernel times ignores the
host, so its error is largest for small batches.

    matmuls              max(FLOP / peak, bytes / memory bandwidth)
    elementwise          the same, with 8 to 16 bytes per element
    embedding lookups    `geartrain.perf.compute.embedding_lookup`
    every kernel         plus KERNEL_OVERHEAD

Source: Lin and others, 2024, arXiv 2404.12674, and 2022, arXiv 2201.07821: formulas and constants of the authors' code
(owensgroup/ml_perf_model). They model matmuls with fitted networks; this uses a roofline. Cache sizes and warp counts
are recalled.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import pairwise

from geartrain.analysis.studies.root_finding import find_root
from geartrain.common.errors import UnknownNameError
from geartrain.perf.compute.compute import KernelLaunch
from geartrain.perf.compute.embedding_lookup import lookup_seconds
from geartrain.perf.compute.stream_clocks import StreamClocks
from geartrain.perf.workload.spec import EmbeddingLookup

KERNEL_OVERHEAD = 5e-6
"""Fixed seconds per kernel, independent of its size."""

_WARPS_PER_SM = 64  # resident warps per multiprocessor


@dataclass(frozen=True, kw_only=True)
class MeasuredGPU:
    """A GPU's measured peak FLOP/s, bandwidths in bytes/s, cache bytes and multiprocessor count."""

    peak_flops: float
    memory_bandwidth: float
    cache_bandwidth: float
    cache_bytes: int
    num_sms: int
    host_bandwidth: float = 8.1e9


GPUS: Mapping[str, MeasuredGPU] = {
    "a100": MeasuredGPU(
        peak_flops=15.027e12, memory_bandwidth=1391e9, cache_bandwidth=2271e9, cache_bytes=40 << 20, num_sms=108
    ),
    "v100": MeasuredGPU(
        peak_flops=15.442e12, memory_bandwidth=817e9, cache_bandwidth=2847e9, cache_bytes=6 << 20, num_sms=80
    ),
    "gv100": MeasuredGPU(
        peak_flops=13.036e12,
        memory_bandwidth=601e9,
        cache_bandwidth=2467e9,
        cache_bytes=6 << 20,
        num_sms=80,
        host_bandwidth=5.0e9,
    ),
}


@dataclass(frozen=True, kw_only=True)
class DLRMConfig:
    """DLRM layer sizes of the bottom MLP (starting with its input) and top MLP, and embedding tables."""

    bottom_mlp_sizes: tuple[int, ...]
    top_mlp_sizes: tuple[int, ...]
    tables: tuple[EmbeddingLookup, ...]


MODELS: Mapping[str, DLRMConfig] = {
    "default": DLRMConfig(
        bottom_mlp_sizes=(512, 512, 64),
        top_mlp_sizes=(1024, 1024, 1024, 1),
        tables=(EmbeddingLookup(rows=1_000_000, width=64, per_sample=100),) * 8,
    ),
    "ddp": DLRMConfig(
        bottom_mlp_sizes=(128, 128, 128, 128),
        top_mlp_sizes=(512, 512, 512, 256, 1),
        tables=(EmbeddingLookup(rows=80_000, width=128, per_sample=100),) * 8,
    ),
}
"""DLRM configurations by name. The one named "ddp" borrows its unknown lookups per sample from "default"."""


# Kernels


def matmul_time(chip: MeasuredGPU, m: int, n: int, k: int, count: int = 1) -> float:
    """Return the seconds of `count` matmuls of shapes `(m, k)` and `(k, n)`."""
    return count * max(2 * m * n * k / chip.peak_flops, 4 * (m * k + k * n + m * n) / chip.memory_bandwidth)


def elementwise_time(chip: MeasuredGPU, numel: float, nbytes: float, flop: float = 1.0) -> float:
    """Return the seconds of an elementwise operation; `nbytes` and `flop` are per element."""
    return max(numel * flop / chip.peak_flops, numel * nbytes / chip.memory_bandwidth)


def embedding_time(
    chip: MeasuredGPU, tables: Sequence[EmbeddingLookup], samples: int, *, backward: bool = False
) -> float:
    """Return the GPU seconds to look up and sum rows of equally sized embedding tables.

    The backward pass both reads and writes the rows. Each GPU warp handles one sample, and the cache is divided among
    the tables that the resident warps work on at once.
    """
    table, moves = tables[0], 2 if backward else 1
    concurrent_tables = math.ceil(chip.num_sms * _WARPS_PER_SM / samples)
    extra_bytes = 96 + 32 * math.ceil(4 * table.per_sample / 32) + 32 * math.ceil(4 * table.width / 32)
    return (len(tables) * moves) * lookup_seconds(
        table,
        samples,
        cache=chip.cache_bytes // concurrent_tables,
        cache_rate=chip.cache_bandwidth,
        memory_rate=chip.memory_bandwidth,
        rest=samples * extra_bytes / moves,
    )


def kernel_times(model: DLRMConfig, chip: MeasuredGPU, samples: int) -> Iterator[float]:
    """Yield the seconds of each kernel of a step, in order: forward, backward, update."""
    features, width = len(model.tables) + 1, model.tables[0].width
    pairs = features * (features - 1) // 2
    top = (width + pairs, *model.top_mlp_sizes)
    yield from _mlp_forward_times(model.bottom_mlp_sizes, chip, samples)
    yield embedding_time(chip, model.tables, samples)
    yield elementwise_time(chip, samples * features * width, 8)  # concatenation
    yield matmul_time(chip, features, features, width, samples)
    yield elementwise_time(chip, samples * pairs, 8)  # each pair once
    yield elementwise_time(chip, samples * top[0], 8)
    yield from _mlp_forward_times(top, chip, samples)
    yield elementwise_time(chip, samples, 12)  # loss
    yield elementwise_time(chip, samples, 12)
    yield from _mlp_backward_times(top, chip, samples)
    yield elementwise_time(chip, samples * top[0], 8)
    yield elementwise_time(chip, samples * pairs, 8)
    yield matmul_time(chip, features, width, features, samples)
    yield matmul_time(chip, features, width, features, samples)
    yield elementwise_time(chip, samples * features * width, 12)
    yield elementwise_time(chip, samples * features * width, 8)
    yield embedding_time(chip, model.tables, samples, backward=True)
    yield from _mlp_backward_times(model.bottom_mlp_sizes, chip, samples)
    for inputs, outputs in (*pairwise(model.bottom_mlp_sizes), *pairwise(top)):
        yield elementwise_time(chip, inputs * outputs, 12)
        yield elementwise_time(chip, outputs, 12)


def _mlp_forward_times(widths: Sequence[int], chip: MeasuredGPU, samples: int) -> Iterator[float]:
    for inputs, outputs in pairwise(widths):
        yield matmul_time(chip, samples, outputs, inputs)
        yield elementwise_time(chip, samples * outputs, 8)


def _mlp_backward_times(widths: Sequence[int], chip: MeasuredGPU, samples: int) -> Iterator[float]:
    for inputs, outputs in reversed([*pairwise(widths)]):
        yield elementwise_time(chip, samples * outputs, 12)
        yield matmul_time(chip, inputs, outputs, samples)
        yield matmul_time(chip, samples, inputs, outputs)
        yield elementwise_time(chip, samples * outputs, 4)  # gradient of the bias


# A step


def simulate_step(model: DLRMConfig, chip: MeasuredGPU, samples: int, host: float) -> tuple[float, float]:
    """Return a DLRM step's seconds as (time including CPU launch overhead, sum of GPU kernel times).

    Args:
        host: seconds that the host takes for each kernel.
    """
    times = [seconds + KERNEL_OVERHEAD for seconds in kernel_times(model, chip, samples)]
    clocks = StreamClocks()
    indices = sum(table.per_sample for table in model.tables)
    inputs = 4 * samples * (model.bottom_mlp_sizes[0] + indices) / chip.host_bandwidth
    clocks.run(KernelLaunch(host, inputs, blocking=True))
    for seconds in times:
        clocks.run(KernelLaunch(host, seconds))
    return max(clocks.host, clocks.device), sum(times) + inputs


def kernels_error(*, model: str, chip: str, samples: int, fitted_samples: int, fitted_error: float) -> float:
    """Return the relative error of estimating a DLRM step as the sum of its GPU kernels, ignoring CPU overhead.

    Args:
        fitted_samples, fitted_error: A batch size and its known error, used to fit the host overhead.
    """
    host = _fit_host_overhead(model, chip, fitted_samples, fitted_error)
    return _kernel_sum_error(model, chip, samples, host)


def _kernel_sum_error(model: str, chip: str, samples: int, host: float) -> float:
    if model not in MODELS:
        raise UnknownNameError("recommender", model, MODELS)
    if chip not in GPUS:
        raise UnknownNameError("device with measured peaks", chip, GPUS)
    seconds, kernel_sum = simulate_step(MODELS[model], GPUS[chip], samples, host)
    return kernel_sum / seconds - 1


@lru_cache
def _fit_host_overhead(model: str, chip: str, samples: int, error: float) -> float:
    return find_root(lambda host: _kernel_sum_error(model, chip, samples, host) - error, 0.0, 1e-3, "host overhead")


# Table sharding

TABLE_SHARDING_COST_FNS: Mapping[str, Callable[[EmbeddingLookup], float]] = {
    "size_greedy": lambda table: table.rows * table.width,
    "lookup_greedy": lambda table: table.per_sample * table.width,
    "norm_lookup_greedy": lambda table: table.per_sample * table.width / table.rows,
    "size_lookup_greedy": lambda table: table.per_sample * table.width * math.log10(table.rows),
}
"""Table cost functions for greedy sharding: the costliest table goes to the least loaded rank."""


def shard_tables(tables: Sequence[EmbeddingLookup], ranks: int, by: str) -> list[list[EmbeddingLookup]]:
    """Assign embedding tables to ranks, and return each rank's tables.

    `by` is "naive" (round-robin), "naive_chunk" (contiguous), or a key of `TABLE_SHARDING_COST_FNS` (greedy balancing).
    """
    if by == "naive":
        return [list(tables[rank::ranks]) for rank in range(ranks)]
    if by == "naive_chunk":
        bounds = [len(tables) * rank // ranks for rank in range(ranks + 1)]
        return [list(tables[begin:end]) for begin, end in pairwise(bounds)]
    if by not in TABLE_SHARDING_COST_FNS:
        raise UnknownNameError("sharder", by, ("naive", "naive_chunk", *TABLE_SHARDING_COST_FNS))
    cost, tables_by_rank = TABLE_SHARDING_COST_FNS[by], [list[EmbeddingLookup]() for _ in range(ranks)]
    loads = [0.0] * ranks
    for table in sorted(tables, key=cost, reverse=True):
        least_loaded = loads.index(min(loads))
        tables_by_rank[least_loaded].append(table)
        loads[least_loaded] += cost(table)
    return tables_by_rank


def all_to_all_bytes(tables_by_rank: Sequence[Sequence[EmbeddingLookup]], samples: int) -> float:
    """Return the most bytes that any rank sends or receives in the embedding all-to-all.

    Args:
        tables_by_rank: Embedding tables of each rank.
        samples: Global batch size; each rank receives an equal part of every rank's rows.
    """
    ranks = len(tables_by_rank)
    owned = [4.0 * samples / ranks * sum(table.width for table in tables) for tables in tables_by_rank]  # for each peer
    return max(max(sum(owned) - own_bytes, own_bytes * (ranks - 1)) for own_bytes in owned)
