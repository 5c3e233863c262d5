"""Runs a script with one process per class of equivalent ranks, starting again whenever another class appears."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from geartrain.common.errors import RunError
from geartrain.common.options import Option
from geartrain.engines.simulated.host_gpus import write_output
from geartrain.engines.simulated.state import SimulationState, format_ranks
from geartrain.perf.trace.rank_log import RunRecord
from geartrain.user_scripts.memory.verdict import judge_memory, unchecked_rank_difference
from geartrain.user_scripts.shapes_only.collectives import (
    ENDLESS_SLEEP,
    EquivalentRanksGroupState,
    MissingRankProcessError,
)
from geartrain.user_scripts.shapes_only.rank_symmetry import RankSymmetry

DEFAULT_STEPS = 3
"""Optimizer steps of a shapes-only run. The first allocates the optimizer's state, so it is not typical."""

_AWAITS_OTHER_RANK = re.compile(
    rf"FileNotFoundError|No such file|DistStoreError|of the store|TimeoutError|[Tt]imed out|{ENDLESS_SLEEP}"
)
_MAX_RESTARTED_RANKS = 16
"""Most ranks to start on a mere suspicion. Each takes about a gigabyte of this machine's memory."""


def run_shapes_only(
    make_simulation: Callable[[], SimulationState],
    run: Callable[[SimulationState, int | None], RunRecord],
    share: bool,
) -> RunRecord:
    """Call `run` until it has all the ranks that it needs. The record has logs only for the ranks that ran.

    A script gets an out-of-memory error where it may catch it, as to choose a batch size. If one ends it, it starts
    again, and goes on past that allocation to show its whole need.

    Args:
        make_simulation: Returns a new simulation state for each attempt.
        run: Runs the script on the simulation's `running_ranks`, with at most that many out-of-memory errors.
        share: Whether equivalent ranks share a process.
    """
    simulation = make_simulation()
    placement = simulation.placement
    required = placement.representative_ranks if share else range(placement.num_ranks)
    symmetry = RankSymmetry(placement.num_ranks, required_ranks=frozenset(required))
    is_first_guess = True
    max_memory_errors = None
    memory_error: RunError | None = None
    record: RunRecord | None = None
    while True:
        simulation.running_ranks = sorted(symmetry.classes)
        simulation.make_group_state = partial(EquivalentRanksGroupState, symmetry)
        try:
            record = replace(run(simulation, max_memory_errors), equivalent_ranks=symmetry.classes)
            _require_differing_ranks(record, symmetry)
            return record
        except MissingRankProcessError as request:
            symmetry = request.symmetry
            notice = f"{request}: starting again with {format_ranks(list(symmetry.classes))}"
        except RunError as error:
            if simulation.caught_memory_errors is not None and memory_error is None:
                memory_error = error
                max_memory_errors = simulation.caught_memory_errors
                notice = "The GPU is out of memory: starting again without its limit"
            elif refined := _with_awaited_ranks(symmetry, error, is_first_guess):
                is_first_guess = False
                symmetry = refined
                running = format_ranks(list(symmetry.classes))
                notice = f"The script may depend on a rank that did not run: starting again with {running}"
            elif memory_error is not None:  # a real GPU would not have come this far
                raise memory_error from None
            elif record is not None:  # the verdict on the first run names the doubt
                write_output("stderr", f"That failed, so the first run counts: {error}\n")
                return record
            else:
                error.args = (f"{error.args[0]}\n{_format_limitations_note(symmetry)}", *error.args[1:])
                raise
        write_output("stderr", f"{notice}.\n")
        simulation = make_simulation()


def _require_differing_ranks(record: RunRecord, symmetry: RankSymmetry) -> None:
    """Raise `MissingRankProcessError` if the rank that ran fits, and others that may need more can run too."""
    difference = unchecked_rank_difference(record)
    if not difference or symmetry.world_size > _MAX_RESTARTED_RANKS:
        return
    memory = judge_memory(record)
    if memory is None or memory.verdict == "does not fit":
        return
    all_ranks = frozenset(range(symmetry.world_size))
    raise MissingRankProcessError(difference.capitalize(), replace(symmetry, required_ranks=all_ranks))


def _with_awaited_ranks(symmetry: RankSymmetry, error: RunError, is_first_guess: bool) -> RankSymmetry | None:
    """Return a partition with more running ranks, if `error` may come from waiting for them or reading their files.

    The first guess is the rank whose number is in the missing file or key. The second is that all are needed.
    """
    absent = set(range(symmetry.world_size)) - symmetry.classes.keys()
    if not absent or not _AWAITS_OTHER_RANK.search(str(error)):
        return None
    if is_first_guess:
        for name in re.findall(r"(?:directory:|key) '([^']*)'", str(error)):
            for number in reversed(re.findall(r"\d+", "/".join(name.split("/")[-2:]))):
                if int(number) in absent:
                    return symmetry.with_running_rank(int(number))
    has_communicated = isinstance(error.record, RunRecord) and any(log.ops for log in error.record.logs)
    if "FileNotFoundError" in str(error) and not has_communicated:
        return None  # nothing has made another rank write it first, so it is probably missing input
    if symmetry.world_size > _MAX_RESTARTED_RANKS:
        return None
    return replace(symmetry, required_ranks=frozenset(range(symmetry.world_size)))


def _format_limitations_note(symmetry: RankSymmetry) -> str:
    text = f"  note:    with {Option('shapes_only', True)}, values derived from large tensors are placeholders"
    if len(symmetry.classes) < symmetry.world_size:
        running = format_ranks(list(symmetry.classes))
        text += f",\n           and only {running} ran ({Option('share_ranks', False)} runs all)"
    return text
