"""Diagnosis of a hung run: the rank responsible and the state of every rank."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from geartrain.common.options import Option
from geartrain.engines.launch.watchdog.heartbeat import Heartbeat

RankCondition = Literal["works", "waits", "finished", "lost", "stopped", "hangs"]
"""A rank's state. "stopped" means by a signal, and "hangs" means in a call or loop without progress."""

_MAX_LINE_LENGTH = 200  # characters of a line that are shown; chosen


@dataclass(frozen=True)
class RankHeartbeatStatus:
    """One rank's state and latest heartbeat, as used to detect a hang.

    Attributes:
        stalled_seconds: Time since the rank last made progress.
    """

    condition: RankCondition
    heartbeat: Heartbeat
    stalled_seconds: float


@dataclass(frozen=True)
class HangDiagnosis:
    """The watchdog's reason for aborting a run.

    Attributes:
        rank: the one to blame; None where the ranks wait for each other.
        fault: what is wrong with it, as in "is stopped".
        message: the message, with a line for each rank.
    """

    rank: int | None
    fault: str
    message: str


def diagnose_hang(observations: Sequence[RankHeartbeatStatus], roles: Sequence[str], timeout: float) -> HangDiagnosis:
    """Return the rank to blame for a stalled run, with a message that describes every rank."""
    rank = _root_cause_rank(observations)
    fault = "" if rank is None else describe_fault(observations[rank])
    if rank is None:
        head = f"no rank has made progress for {timeout:g} s"
        advice = "a rank skipped a collective, the ranks made their calls in different orders, or they wait in a cycle"
        advice += "; `geartrain simulate` runs the same program and names the call"
    elif observations[rank].condition == "finished":
        head = f"rank {rank} ({roles[rank]}) ended while others wait for it"
        advice = f"the program of rank {rank} returned or exited before the others had finished communicating with it; "
        advice += "all ranks must make the same calls"
    else:
        head = f"rank {rank} ({roles[rank]}) {fault}, and the run cannot continue without it"
        beat = observations[rank].heartbeat
        process = f"process {beat.pid}{f' on {beat.machine}' if beat.machine else ''}"
        if fault == STOPPED_BY_SIGNAL_MESSAGE:
            advice = f"find out what stopped {process}"
        else:
            advice = f"if the run is waiting for something external, raise the timeout: {Option('timeout', '5 min')}"
    lines = [head]
    for number, observation in enumerate(observations):
        lines.append(f"  rank {number} ({roles[number]})  {_describe_rank_state(observation)}")
        if observation.heartbeat.source_location and observation.condition != "stopped":
            lines.append(f"      {truncate_source_line(observation.heartbeat.source_location)}")
    return HangDiagnosis(rank, fault, "\n".join([*lines, f"  likely:  {advice}"]))


def truncate_source_line(text: str) -> str:
    """Truncate a source line for display."""
    return text if len(text) <= _MAX_LINE_LENGTH else f"{text[:_MAX_LINE_LENGTH]} ..."


STOPPED_BY_SIGNAL_MESSAGE = "was stopped by a signal (SIGSTOP, or Ctrl-Z)"


def describe_fault(observation: RankHeartbeatStatus) -> str:
    """Describe why a rank is not making progress."""
    match observation.condition:
        case "stopped":
            return STOPPED_BY_SIGNAL_MESSAGE
        case "hangs" if observation.heartbeat.spinning:
            return f"has been in a loop without progress for {observation.stalled_seconds:.0f} s"
        case "hangs":
            return f"has made no progress for {observation.stalled_seconds:.0f} s"
        case _:
            return "has ended"


def _root_cause_rank(observations: Sequence[RankHeartbeatStatus]) -> int | None:
    """Return the rank that most likely caused a hang, or None if the ranks only wait for each other.

    Ranks stopped by a signal come first, then stuck ranks, then finished ranks that others wait for.
    """
    for condition in ("stopped", "hangs"):
        for rank, observation in enumerate(observations):
            if observation.condition == condition:
                return rank
    awaited = [observation.heartbeat.peers for observation in observations if observation.condition == "waits"]
    for rank, observation in enumerate(observations):
        if observation.condition == "finished" and any(rank in peers or not peers for peers in awaited):
            return rank
    return None


def _describe_rank_state(observation: RankHeartbeatStatus) -> str:
    match observation.condition:
        case "waits":
            return f"waits in {observation.heartbeat.operation}"
        case "lost":
            return "was lost"
        case "works":
            return "is at work"
        case _:
            return describe_fault(observation)
