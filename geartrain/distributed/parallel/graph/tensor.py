"""What tensor parallelism adds to a step: sums of activations inside each group of neighbours, which all wait for."""

from __future__ import annotations

from collections.abc import Sequence

from geartrain.perf.cluster.placement import Placement
from geartrain.perf.comm.transfer_times import concurrent_collectives_cost
from geartrain.perf.step_cost import Traffic
from geartrain.perf.workload.spec import Workload
from geartrain.perf.workload.tp_sharding import divisible_tp_pairs, sequence_parallel_blocks


def splits_note(workload: Workload, size: int, sequence: bool = False) -> str:
    """What a reader must know of linear maps, and with `sequence` of positions, that so many neighbours share."""
    splits = divisible_tp_pairs(workload.tp_pairs, size)
    if not splits:
        return f"no linear layers can be split over {size} workers, so all do the same work"
    note = f"{len(splits)} pair(s) of linear layers are split over {size} workers"
    if not sequence:
        return note
    blocks = sequence_parallel_blocks(workload.name, workload.sequence_blocks, workload.tp_pairs, size)
    mine = sum(any(block.contains(split.columns[0]) for block in blocks) for split in splits)
    rest = f" around {mine} of them" if mine < len(splits) else ""
    return f"{note}, and so are the positions of each sample{rest}"


def sent_size(workload: Workload) -> int:
    """Bytes of an element of activations."""
    return 2 if workload.dtype in ("bf16", "fp16") else workload.element_size


def group_sum(
    place: Placement,
    workload: Workload,
    size: int,
    numel: int,
    samples: Sequence[int],
    first: int = 0,
    kind: str = "all_reduce",
) -> tuple[float, Sequence[Traffic]]:
    """Seconds of one sum, made by all groups at a time, and what each rank of the placement sends in it.

    Args:
        size: workers of a group, which are neighbours.
        numel: elements per sample.
        samples: of each group.
        first: the rank at which the first group begins.
        kind: of the collective, where it is a half of a sum.
    """
    element = sent_size(workload)
    groups = [range(begin, begin + size) for begin in range(first, first + size * len(samples), size)]
    return concurrent_collectives_cost(place, kind, [count * numel * element for count in samples], groups, element)
