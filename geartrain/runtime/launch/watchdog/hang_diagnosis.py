"""Diagnosis of a hung run: the rank responsible and the state of every rank."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from geartrain.runtime.launch.watchdog.deadline import timeout_advice
from geartrain.runtime.launch.watchdog.heartbeat import Heartbeat

_MAX_LINE_LENGTH = 200  # characters of a line that are shown; chosen
_STOPPED = "was stopped by a signal (SIGSTOP, or Ctrl-Z)"


@dataclass(frozen=True)
class HangDiagnosis:
    """The watchdog's reason for aborting a run.

    Attributes:
        rank: the one to blame; None where the ranks wait for each other.
        message: the message, with a line for each rank.
    """

    rank: int | None
    message: str


def diagnose_hang(beats: Sequence[Heartbeat], roles: Sequence[str], timeout: float) -> HangDiagnosis:
    """Return the rank to blame for a run that has timed out, with a message that describes every rank."""
    rank = _root_cause_rank(beats)
    ranks = describe_ranks(beats, roles)
    if rank is None:
        message = (
            f"no rank has made progress for {timeout:g} s\n{ranks}\n"
            "  likely:  a rank skipped a collective, the ranks made their calls in different orders, or they wait in "
            f"a cycle; the simulated engine can identify the call\n{timeout_advice()}"
        )
        return HangDiagnosis(None, message)
    if beats[rank].state == "finished":
        fault = "ended while others wait for it"
        advice = "  change:  all ranks must make the same calls"
    elif beats[rank].state == "stopped":
        fault = _STOPPED
        advice = f"  change:  find out what stopped process {beats[rank].pid}"
    else:
        fault = f"has made no progress for {timeout:g} s"
        advice = timeout_advice()
    return HangDiagnosis(rank, f"rank {rank} ({roles[rank]}) {fault}\n{ranks}\n{advice}")


def describe_ranks(beats: Sequence[Heartbeat], roles: Sequence[str]) -> str:
    """Return indented lines that say where every rank is."""
    return "\n".join(describe_rank(rank, roles[rank], beat) for rank, beat in enumerate(beats))


def describe_rank(rank: int, role: str, beat: Heartbeat) -> str:
    """Return indented lines with a rank's state and its line of source code."""
    states = {
        "running": "is running",
        "waiting": f"waits in {beat.operation}",
        "finished": "has ended",
        "stopped": _STOPPED,
    }
    text = f"  rank {rank} ({role})  {states[beat.state]}"
    if beat.source_location:
        text += f"\n      {beat.source_location[:_MAX_LINE_LENGTH]}"
    return text


def _root_cause_rank(beats: Sequence[Heartbeat]) -> int | None:
    """Return the rank that the others wait for, or None if they only wait for each other."""
    for rank, beat in enumerate(beats):
        if beat.state == "stopped":
            return rank
    running = [rank for rank, beat in enumerate(beats) if beat.state == "running"]
    if running:
        # One with an unfinished operation may be waiting for its future, which is not recorded.
        return min(running, key=lambda rank: bool(beats[rank].operation))
    awaited = [beat.peers for beat in beats if beat.state == "waiting"]
    for rank, beat in enumerate(beats):
        if beat.state == "finished" and any(rank in peers or not peers for peers in awaited):
            return rank
    return None
