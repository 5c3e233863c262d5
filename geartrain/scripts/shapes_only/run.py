"""Runs a script with one process per class of equivalent ranks, starting again whenever another class appears."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from geartrain.common.errors import RunError
from geartrain.common.options import Option
from geartrain.engines.simulated.host_gpus import write_output
from geartrain.engines.simulated.state import SimulationState, format_ranks
from geartrain.perf.trace.rank_log import RunRecord
from geartrain.scripts.shapes_only.collectives import (
    EquivalentRanksGroupState,
    MissingRankProcessError,
)
from geartrain.scripts.shapes_only.rank_symmetry import RankSymmetry

DEFAULT_STEPS = 3
"""Optimizer steps of a shapes-only run. The first allocates the optimizer's state, so it is not typical."""


def run_shapes_only(
    make_simulation: Callable[[], SimulationState], run: Callable[[SimulationState], RunRecord], share: bool
) -> RunRecord:
    """Call `run` until it has all the ranks that it needs. The record has logs only for the ranks that ran.

    Args:
        make_simulation: Returns a new simulation state for each attempt.
        run: Runs the script on the simulation's `running_ranks`.
        share: Whether equivalent ranks share a process.
    """
    simulation = make_simulation()
    placement = simulation.placement
    required = placement.representative_ranks if share else range(placement.num_ranks)
    symmetry = RankSymmetry(placement.num_ranks, required_ranks=frozenset(required))
    while True:
        simulation.running_ranks = sorted(symmetry.classes)
        simulation.make_group_state = partial(EquivalentRanksGroupState, symmetry)
        try:
            return replace(run(simulation), equivalent_ranks=symmetry.classes)
        except MissingRankProcessError as request:
            symmetry = request.symmetry
            simulation = make_simulation()
            write_output("stderr", f"{request}: starting again with {format_ranks(list(symmetry.classes))}.\n")
        except RunError as error:
            if "CUDA out of memory" not in str(error):
                error.args = (f"{error.args[0]}\n{_format_limitations_note(symmetry)}", *error.args[1:])
            raise


def _format_limitations_note(symmetry: RankSymmetry) -> str:
    text = f"  note:    with {Option('shapes_only', True)}, values derived from large tensors are placeholders"
    if len(symmetry.classes) < symmetry.world_size:
        running = format_ranks(list(symmetry.classes))
        text += f",\n           and only {running} ran ({Option('share_ranks', False)} runs all)"
    return text
