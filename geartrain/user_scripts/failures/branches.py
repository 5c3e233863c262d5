"""Records the path of each rank through the user's code, and finds the branches that only some ranks took."""

from __future__ import annotations

import json
import linecache
import sys
from collections.abc import Iterator, Sequence
from itertools import permutations
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

from geartrain.common.usercode.stack_frames import is_user_file
from geartrain.engines.simulated.state import format_ranks
from geartrain.perf.trace.script_findings import shorten_path

_MAX_LISTED_BRANCHES = 2
_RETURN = sys.maxsize


class Jump(NamedTuple):
    """A move from one line of a function to the next that ran. A call jumps from the line of its `def`."""

    file: str
    source: int
    target: int
    is_call: bool


def record_jumps(folder: Path, rank: int) -> None:
    """From now on, write each distinct jump in the user's code to `folder` at once, since a stuck rank is killed."""
    seen: set[Jump] = set()

    def on_call(frame: FrameType, event: str, argument: Any) -> Any:
        file = frame.f_code.co_filename
        if not is_user_file(file):
            return None
        previous = frame.f_lineno or 0
        is_call = True

        def on_line(frame: FrameType, event: str, argument: Any) -> Any:
            nonlocal previous, is_call
            line = _RETURN if event == "return" else frame.f_lineno or previous
            jump = Jump(file, previous, line, is_call)
            if line != previous and jump not in seen:
                seen.add(jump)
                with (folder / str(rank)).open("a") as log:
                    log.write(json.dumps(jump) + "\n")
            previous = line
            is_call = False
            return on_line

        return on_line

    sys.settrace(on_call)


def describe_branches(folder: Path) -> list[str]:
    """Return lines on the branches in `folder` that only some ranks took.

    Those that were first taken last are listed. Older ones, such as logging on rank 0, have done no harm so far.
    """
    paths = {}
    for log in folder.iterdir():
        paths[int(log.name)] = tuple(Jump(*json.loads(line)) for line in log.read_text().splitlines())
    branches: dict[tuple[str, int], tuple[int, Jump]] = {}
    for path, other in permutations(sorted(set(paths.values())), 2):
        for position, jump in _avoided_jumps(path, other):
            # Both sides of an `if` may be found. Its body comes first in the file.
            known = branches.get((jump.file, jump.source))
            if known is None or jump.target < known[1].target:
                branches[jump.file, jump.source] = position, jump
    lines = []
    for _, jump in sorted(branches.values())[-_MAX_LISTED_BRANCHES:]:
        ranks = sorted(rank for rank, path in paths.items() if jump in path)
        lines.append(f"  branch:  only {format_ranks(ranks)} took this path in {shorten_path(jump.file)}")
        for number in (jump.source, jump.target):
            lines.append(f"    {number:>4} | {linecache.getline(jump.file, number).strip()}")
    return lines


def _avoided_jumps(path: Sequence[Jump], other: Sequence[Jump]) -> Iterator[tuple[int, Jump]]:
    """Yield the jumps of `path`, with their positions, at which `other` went another way rather than stopped short."""
    taken = set(other)
    left_lines = {(jump.file, jump.source) for jump in other if not jump.is_call}
    # The end of a loop or of a `with` jumps back to its first line. A rank that goes on from there is merely ahead.
    left_lines -= {(jump.file, jump.target) for jump in path if jump.target < jump.source}
    last_shared = max((position for position, jump in enumerate(path) if jump in taken), default=0)
    for position, jump in enumerate(path):
        if jump in taken or not 0 < jump.source < jump.target < _RETURN:
            continue
        if jump.is_call:  # a hook that a framework calls on some ranks only
            is_avoided = path[position - 1] in taken and position < last_shared
        else:
            is_avoided = (jump.file, jump.source) in left_lines
        if is_avoided:
            yield position, jump
