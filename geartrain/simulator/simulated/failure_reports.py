"""Builds error reports for failed simulations: what each rank waits for, where, and the likely cause."""

from __future__ import annotations

from collections.abc import Sequence

from geartrain.common.errors import (
    CollectiveMismatch,
    DeadlockError,
    GeartrainError,
    RankFailed,
    RunError,
    safe_str,
)
from geartrain.common.units import format_size, format_time
from geartrain.common.usercode.stack_frames import SourceLocation, format_source_location, user_stack, user_traceback
from geartrain.runtime.launch.watchdog.deadline import timeout_advice
from geartrain.simulator.simulated.comm_matching import (
    PendingCollective,
    PendingMessage,
    SimulatedGroupState,
    describe_mismatch,
)
from geartrain.simulator.simulated.discrete_event.scheduler import SimThread
from geartrain.simulator.simulated.state import SimulationState, format_ranks

_MAX_LISTED_PLACES = 32
_UNEVEN_GATHER_ADVICE = (
    "\n  change:  pad to one shape first (Accelerate: pad_across_processes), or use all_gather_object"
)


class FailureExplainer:
    """Builds the exception that explains why a simulated run failed."""

    simulation: SimulationState

    def __call__(self, error: BaseException | None, thread: SimThread | None) -> BaseException:
        if thread is None:
            return self._deadlock_error()
        if error is None:
            return self._timeout_error(thread)
        if isinstance(error, KeyboardInterrupt):
            return error
        if isinstance(error, CollectiveMismatch):
            text = f"{error}\n{self._format_thread_states(thread, error)}"
            cause = self._likely_mismatch_cause(thread)
            text += f"\n  likely:  {cause}" if cause else ""
            return CollectiveMismatch(text, rank=thread.rank, step=_current_step(thread))
        if isinstance(error, GeartrainError):
            if isinstance(error, RunError) and error.rank is None:
                error.rank = thread.rank
                error.step = _current_step(thread)
            return error
        text = self._format_exception(error, thread)
        failed = RankFailed(text, rank=thread.rank, step=_current_step(thread))
        failed.__cause__ = error
        return failed

    # --- timeouts ---

    def set_timeout(self, seconds: float) -> None:
        """Make the simulation report its threads after a quiet spell, and fail after `seconds` without progress."""
        self.simulation.scheduler.timeout = seconds
        self.simulation.scheduler.describe_threads = self._describe_quiet_run

    def _describe_quiet_run(self) -> str:
        return self._format_thread_states(running=self.simulation.scheduler.running)

    def _timeout_error(self, thread: SimThread) -> RankFailed:
        return RankFailed(
            f"rank {thread.rank} has made no progress for {self.simulation.scheduler.timeout:g} s of real time\n"
            f"{self._describe_quiet_run()}\n"
            "  likely:  it is in an endless loop, or waits for something that the virtual clock cannot see: "
            f"a thread, a lock, a process, a socket or input\n{timeout_advice()}",
            rank=thread.rank,
            step=_current_step(thread),
        )

    # --- deadlocks ---

    def _deadlock_error(self) -> BaseException:
        ended = self._exited_ranks()
        awaited = [rank for rank in ended if any(rank in _awaited_ranks(t) for t in self._blocked_threads())]
        awaited = awaited or self._exited_ranks_awaited_by_tasks(ended)
        if awaited:
            pronoun = _pluralize(awaited, "it", "them")
            cause = f"{format_ranks(awaited)} left out that call, which all ranks must make"
            return RankFailed(
                f"{format_ranks(awaited)} ended while others wait for {pronoun} "
                f"(t = {format_time(self.simulation.scheduler.now)})\n"
                f"{self._format_thread_states()}\n  likely:  {cause}",
                rank=awaited[0],
            )
        return DeadlockError(
            f"no rank can continue at t = {format_time(self.simulation.scheduler.now)}\n"
            f"{self._format_thread_states()}\n  likely:  {self._likely_deadlock_cause()}"
        )

    def _blocked_threads(self) -> list[SimThread]:
        return [t for t in self.simulation.scheduler.threads if t.waits_for is not None and not t.daemon]

    def _exited_ranks_awaited_by_tasks(self, ended: list[int]) -> list[int]:
        """Return the exited ranks that block a background task on which another thread depends.

        Such a task either belongs to a server or is awaited by its own rank.
        """
        tasks = [t for t in self.simulation.scheduler.threads if t.daemon and not t.ended.done]
        reached = {rank for t in self._blocked_threads() for rank in _awaited_ranks(t) or [t.rank]}
        return [rank for rank in ended if any(t.rank in reached and rank in _awaited_ranks(t) for t in tasks)]

    def _exited_ranks(self) -> list[int]:
        return [t.rank for t in self.simulation.scheduler.threads if not t.name and t.ended.done]

    def _format_thread_states(
        self, raised: SimThread | None = None, error: BaseException | None = None, running: SimThread | None = None
    ) -> str:
        """Format the state and stack of every thread, grouping the ranks at the same location.

        Args:
            raised: The thread that raised `error`. Its frames are gone, so the traceback is used.
            running: The thread that is running during this call.
        """
        grouped: dict[tuple[str, str], list[SimThread]] = {}
        ended = set(self._exited_ranks())
        for thread in self.simulation.scheduler.threads:
            if thread is raised and error is not None:
                text = f"made the other call\n{_format_stack(user_traceback(error), 3)}"
            elif thread is running:
                text = f"is running\n{_format_thread_stack(thread)}"
            elif thread.daemon and ended.isdisjoint(_awaited_ranks(thread)):
                continue
            elif thread.ended.done:
                text = "has ended"
            elif thread.waits_for is not None:
                text = f"in {thread.waits_for}\n{_format_thread_stack(thread)}"
            else:
                text = f"can continue\n{_format_thread_stack(thread)}"
            grouped.setdefault((thread.name, text), []).append(thread)
        lines = []
        for (name, text), threads in list(grouped.items())[:_MAX_LISTED_PLACES]:
            ranks = [t.rank for t in threads]
            verb = "" if not text.startswith("in ") else f"{_pluralize(ranks, 'waits', 'wait')} "
            if text == "has ended":
                text = _pluralize(ranks, "has ended", "have ended")
            lines.append(f"  {format_ranks(ranks)}{f' background task {name}' if name else ''}  {verb}{text}")
        if len(grouped) > _MAX_LISTED_PLACES:
            lines.append(f"  ... and {len(grouped) - _MAX_LISTED_PLACES} more places")
        return "\n".join(lines)

    def _likely_deadlock_cause(self) -> str:
        """The likely cause of a deadlock."""
        waiting = self._blocked_threads()
        awaited = [_awaited(thread) for thread in waiting]
        collectives = [item for item in awaited if isinstance(item, PendingCollective) and item.missing_ranks()]
        if collectives:
            first = min(collectives, key=lambda m: m.sequence)
            absent = first.missing_ranks()
            entered = first.entered_ranks()
            return (
                f"{format_ranks(absent)} skipped {first.signature[0]} "
                f"#{first.sequence} of group {first.group_state.name}, "
                f"or {_pluralize(absent, 'makes', 'make')} calls in another order; {format_ranks(entered)} "
                f"{_pluralize(entered, 'waits', 'wait')} in it"
            )
        cycle = _find_wait_cycle({t.rank: _awaited_ranks(t) for t in waiting if not t.name})
        if cycle:
            chain = " -> ".join(f"rank {rank}" for rank in [*cycle, cycle[0]])
            return (
                f"a cycle of waits: {chain}; a blocking send or recv waits for its other end: order the calls so that "
                "one side sends while the other receives, or use batch_isend_irecv"
            )
        messages = [item for item in awaited if isinstance(item, PendingMessage) and not item.matched]
        if messages:
            return f"{messages[0].done}: the matching call is never made (check tag, group and peer)"
        return "every rank waits for an event that no other rank will trigger"

    def _likely_mismatch_cause(self, thread: SimThread) -> str:
        """Return the likely cause of a collective mismatch, or "" for a point-to-point mismatch."""
        actual = thread.state.rank.log.ops[-1]
        channel = self.simulation.shared_objects_of_type(SimulatedGroupState).get((actual.key[0], actual.peers))
        collective = (
            channel.pending_collectives.get(actual.key[2]) if channel is not None and actual.key[1] == "c" else None
        )
        if collective is None or collective.mismatched_signature is None:
            return ""
        this_rank = f"rank {thread.rank}"
        others = format_ranks(collective.entered_ranks())
        expected = collective.ops[0]
        if actual.kind == expected.kind:
            mismatch = describe_mismatch(collective.mismatched_signature, collective.signature)
            if mismatch:
                return f"{this_rank} {mismatch}"
            cause = "a smaller last batch, or another shape of the model"
            if "gather" in actual.kind:
                cause = f"batches that differ in size or length{_UNEVEN_GATHER_ADVICE}"
            return (
                f"{this_rank} passes a tensor of a different size than {others} ({format_size(actual.size)}, not "
                f"{format_size(expected.size)}): {cause}"
            )
        return f"{this_rank} skipped the {expected.kind}, or {others} the {actual.kind}"

    # --- a rank raised ----------------------------------------------------------------------------------------------

    def _format_exception(self, error: BaseException, thread: SimThread) -> str:
        task_label = f", background task {thread.name}," if thread.name else ""
        heading = f"rank {thread.rank}{task_label} raised {type(error).__name__}: {safe_str(error)}"
        notes = getattr(error, "__notes__", ())
        return "\n".join([heading, _format_stack(user_traceback(error), 3), *notes])


def _format_thread_stack(thread: SimThread, limit: int = 3) -> str:
    return _format_stack(user_stack(thread.stack()), limit)


def _format_stack(stack: Sequence[SourceLocation], limit: int) -> str:
    return "\n".join(f"      {format_source_location(place)}" for place in list(stack)[-limit:])


def _current_step(thread: SimThread) -> int | None:
    step: int | None = thread.state.rank.step
    return step


def _awaited(thread: SimThread) -> object:
    """Return the collective or the message that a thread waits for, if any."""
    return thread.waits_for.operation if thread.waits_for else None


def _awaited_ranks(thread: SimThread) -> list[int]:
    """Return the global ranks that a blocked thread is waiting for."""
    awaited = _awaited(thread)
    if isinstance(awaited, PendingCollective):
        return awaited.missing_ranks()
    if isinstance(awaited, PendingMessage) and awaited.peer is not None and not awaited.matched:
        return [awaited.group_state.ranks[awaited.peer]]
    return []


def _pluralize(ranks: Sequence[int], singular: str, plural: str) -> str:
    return singular if len(ranks) == 1 else plural


def _find_wait_cycle(awaited: dict[int, list[int]]) -> list[int]:
    """Return a cycle in the wait-for graph of ranks, or [] if none is found."""
    for start in sorted(awaited):
        path = [start]
        rank = start
        while True:
            successors = [r for r in awaited.get(rank, []) if r in awaited]
            if not successors:
                break
            rank = successors[0]
            if rank in path:
                return path[path.index(rank) :]
            path.append(rank)
    return []
