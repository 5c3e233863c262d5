"""Which rank keeps a run from going on, and what each rank does, in words."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from geartrain.engines.launch.watchdog.heartbeat import Beat

Condition = Literal["works", "waits", "finished", "lost", "stopped", "hangs"]
"""Of a rank: "stopped" by a signal, "hangs" in a call or a loop that does nothing."""

_LONGEST = 200  # characters of a line that are shown; chosen
_MORE = 'if the run waits for something outside of it, give it more time: --timeout "5 min"'


@dataclass(frozen=True)
class Sight:
    """What the parent sees of a rank.

    Attributes:
        quiet: seconds for which the rank has made no progress.
    """

    condition: Condition
    beat: Beat
    quiet: float


@dataclass(frozen=True)
class Verdict:
    """Why a run was ended.

    Attributes:
        rank: the one to blame; None where the ranks wait for each other.
        fault: what is wrong with it, as in "is stopped".
        text: the message, with a line for each rank.
    """

    rank: int | None
    fault: str
    text: str


def judge(sights: Sequence[Sight], roles: Sequence[str], patience: float) -> Verdict:
    """The verdict on a run that no rank gets on with."""
    rank = _culprit(sights)
    fault = "" if rank is None else fault_of(sights[rank])
    if rank is None:
        head = f"no rank has made progress for {patience:g} s"
        advice = "a rank skipped a collective, the ranks made their calls in different orders, or they wait in a cycle"
        advice += "; `geartrain simulate` runs the same program and names the call"
    elif sights[rank].condition == "finished":
        head = f"rank {rank} ({roles[rank]}) ended while others wait for it"
        advice = f"the program of rank {rank} returned or exited before the others had finished communicating with it; "
        advice += "all ranks must make the same calls"
    else:
        head = f"rank {rank} ({roles[rank]}) {fault}, and the run cannot continue without it"
        beat = sights[rank].beat
        process = f"process {beat.pid}{f' on {beat.machine}' if beat.machine else ''}"
        advice = f"find out what stopped {process}" if fault == STOPPED else _MORE
    lines = [head]
    for number, sight in enumerate(sights):
        lines.append(f"  rank {number} ({roles[number]})  {_does(sight)}")
        if sight.beat.where and sight.condition != "stopped":
            lines.append(f"      {shorten(sight.beat.where)}")
    return Verdict(rank, fault, "\n".join([*lines, f"  likely:  {advice}"]))


def shorten(text: str) -> str:
    """A line of source, which may be of any length."""
    return text if len(text) <= _LONGEST else f"{text[:_LONGEST]} ..."


STOPPED = "was stopped by a signal (SIGSTOP, or Ctrl-Z)"


def fault_of(sight: Sight) -> str:
    """What is wrong with a rank."""
    match sight.condition:
        case "stopped":
            return STOPPED
        case "hangs" if sight.beat.loops:
            return f"has been in a loop without progress for {sight.quiet:.0f} s"
        case "hangs":
            return f"has made no progress for {sight.quiet:.0f} s"
        case _:
            return "has ended"


def _culprit(sights: Sequence[Sight]) -> int | None:
    """A stopped rank, else one that hangs, else one that ended and that a waiting rank needs."""
    for condition in ("stopped", "hangs"):
        for rank, sight in enumerate(sights):
            if sight.condition == condition:
                return rank
    awaited = [sight.beat.peers for sight in sights if sight.condition == "waits"]
    for rank, sight in enumerate(sights):
        if sight.condition == "finished" and any(rank in peers or not peers for peers in awaited):
            return rank
    return None


def _does(sight: Sight) -> str:
    match sight.condition:
        case "waits":
            return f"waits in {sight.beat.what}"
        case "lost":
            return "was lost"
        case "works":
            return "is at work"
        case _:
            return fault_of(sight)
