"""Runs a script with one process per class of equivalent ranks, starting again whenever another class appears."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from geartrain.common.errors import RunError
from geartrain.engines.simulated.hide_host_gpus import write_output
from geartrain.engines.simulated.shapes_only.equivalent_rank_collectives import (
    EquivalentRanksGroupState,
    MoreRanksNeeded,
)
from geartrain.engines.simulated.shapes_only.rank_symmetry import RankSymmetry
from geartrain.engines.simulated.simulation_state import Fabric, format_ranks
from geartrain.perf.trace.rank_log import RunRecord

DEFAULT_STEPS = 3
"""Optimizer steps of a shapes-only run. The first allocates the optimizer's state, so it is not typical."""


def run_shapes_only(make_fabric: Callable[[], Fabric], run: Callable[[Fabric], RunRecord], share: bool) -> RunRecord:
    """Call `run` until it has all the ranks that it needs. The record has logs only for the ranks that ran.

    Args:
        make_fabric: Returns a new simulation state for each attempt.
        run: Runs the script on the fabric's `running_ranks`.
        share: Whether equivalent ranks share a process.
    """
    fabric = make_fabric()
    placement = fabric.placement
    required = placement.representative_ranks if share else range(placement.num_ranks)
    symmetry = RankSymmetry(placement.num_ranks, required_ranks=frozenset(required))
    while True:
        fabric.running_ranks = sorted(symmetry.classes)
        fabric.make_group_state = partial(EquivalentRanksGroupState, symmetry)
        try:
            return replace(run(fabric), equivalent_ranks=symmetry.classes)
        except MoreRanksNeeded as request:
            symmetry, fabric = request.symmetry, make_fabric()
            write_output("stderr", f"{request}: starting again with {format_ranks(list(symmetry.classes))}.\n")
        except RunError as error:
            if "CUDA out of memory" not in str(error):
                error.args = (f"{error.args[0]}\n{_describe_limits(symmetry)}", *error.args[1:])
            raise


def _describe_limits(symmetry: RankSymmetry) -> str:
    text = "  note:    with --shapes-only, values derived from large tensors are placeholders"
    if len(symmetry.classes) < symmetry.world_size:
        text += f",\n           and only {format_ranks(list(symmetry.classes))} ran (--no-share-ranks runs all)"
    return text
