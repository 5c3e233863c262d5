"""Enumerate the device meshes (combinations of parallel degrees) that the planner tries."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import product

from geartrain.analysis.planner.plan_types import PlanCandidate
from geartrain.common.errors import StrategyError
from geartrain.perf.graph.model_structure import analyze_structure
from geartrain.perf.workload.spec import Workload
from geartrain.strategies.model_parallel.megatron import Megatron
from geartrain.strategies.model_parallel.parallel import Parallel
from geartrain.strategies.model_parallel.preset import ParallelPreset
from geartrain.training.core.strategy import Strategy

_MAX_PIPELINE_STAGES = 16
_MAX_CONTEXT_PARALLEL_DEGREE = 8
_MICROBATCHES_PER_STAGE = 8
"""Micro-batches per pipeline stage that the planner starts with; it adds more if memory requires it.

More would shorten the pipeline bubble by less than an eighth of a step.
"""


def starting_layouts(
    start: Strategy, workload: Workload, ranks: int, batch: int, devices_per_node: int
) -> list[Strategy]:
    """Return the strategy `start` with each device mesh worth trying, or unchanged if it has none to choose."""
    if not isinstance(start, Parallel | Megatron):
        return [start]
    meshes = list(candidate_meshes(workload, ranks, batch, devices_per_node))
    if isinstance(start, Parallel):
        return [*meshes]
    tp = max((mesh.tp for mesh in meshes), default=1)
    return [replace(start, tp=tp, pp=pp) for pp in sorted({mesh.pp for mesh in meshes if mesh.tp == tp})]


def without_repeated_layouts(candidates: Iterable[PlanCandidate]) -> list[PlanCandidate]:
    """Drop candidate configurations that repeat an earlier one's parallel layout under another strategy name.

    Layouts count as equal if their predicted step time, traffic and memory are.
    """
    first = dict[Hashable, PlanCandidate]()
    for index, candidate in enumerate(candidates):
        step, is_layout = candidate.analytical, isinstance(candidate.strategy, Parallel | ParallelPreset)
        first.setdefault((step.step_time, step.bytes_per_rank, step.memory[0].total) if is_layout else index, candidate)
    return list(first.values())


def candidate_meshes(workload: Workload, ranks: int, batch: int, devices_per_node: int) -> Iterator[Parallel]:
    """Yield fully sharded layouts for all useful combinations of parallel degrees.

    Tensor parallelism stays within a node, unless nodes have a single device. Context parallelism is tried only if the
    batch is too small to give each data-parallel rank a sample.
    """
    owners = analyze_structure(workload).layer_by_parameter.values()
    slices = {item.num_slices for item in owners if item.role == "columns"} or {1}
    experts = min((item.num_slices for item in owners if item.role == "experts"), default=1)
    tensor = [tp for tp in _divisors(ranks, max(devices_per_node, 2)) if all(count % tp == 0 for count in slices)]
    for tp, pp in product(tensor, _divisors(ranks, min(_MAX_PIPELINE_STAGES, max(1, len(workload.blocks) // 2)))):
        rest, remainder = divmod(ranks, tp * pp)
        cp = next((cp for cp in _divisors(rest, _MAX_CONTEXT_PARALLEL_DEGREE) if rest // cp <= batch), None)
        if remainder or cp is None:
            continue
        dp, transformer = rest // cp, tp > 1 and bool(workload.sequence_blocks)
        count = _divisors(batch // dp, _MICROBATCHES_PER_STAGE * pp)[-1] if pp > 1 else None
        for dp_shard in sorted({dp, _divisors(dp, max(1, devices_per_node // (tp * cp)))[-1]}):
            for ep in sorted({1, max(ep for ep in _divisors(experts, dp_shard) if dp_shard % ep == 0)}):
                if dp_shard * tp * pp * cp > 1:
                    yield Parallel(
                        dp_shard=0 if dp_shard == dp else dp_shard,  # 0 also suits fewer workers
                        tp=tp,
                        pp=pp,
                        cp=cp,
                        ep=ep,
                        sequence_parallel=transformer,
                        vocab_parallel=transformer,
                        num_microbatches=count,
                    )


def over_shards(strategy: Strategy, ranks: int, devices_per_node: int) -> Iterator[Parallel]:
    """Yield hybrid configurations that shard the model within groups of ranks and run `strategy` between groups.

    They come in order of increasing group size. Yields nothing if `strategy` does not support sharded parameters.
    """
    for dp_shard in _divisors(ranks, ranks // 2):
        if dp_shard >= max(2, min(devices_per_node, ranks // 2)):
            with suppress(StrategyError):
                yield Parallel(dp_shard=dp_shard, replicate=strategy)


def _divisors(number: int, limit: int) -> list[int]:
    return [divisor for divisor in range(1, min(number, limit) + 1) if number % divisor == 0]
