"""Times the cases. `python -m benchmarks.speed.commands.benchmark gt.attach` prints only the rows of an interface.

A command includes the start of Python. A function is timed in this process, after a call that loads its modules.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from statistics import median

import torch

from benchmarks.common.results import Header, Outputs, format_row
from benchmarks.common.timing import Seconds, time_call
from benchmarks.speed.commands import pool, tools, training
from benchmarks.speed.commands.case import Case, Work, Workspace

CASES = (*pool.CASES, *training.CASES, *tools.CASES)
HEADER = Header("interface", "input", "wall, s", "CPU, s", "baseline", "its wall", "its CPU", "CPU ratio")

MAX_REPEATS = 5
ENOUGH_SECONDS = 4.0


def _medians(ours: Work, baseline: Work, max_repeats: int) -> list[Seconds]:
    """Time the two in turns, so that other load on the machine slows both alike."""
    pairs: list[tuple[Seconds, Seconds]] = []
    while len(pairs) < max_repeats and sum(first.wall + second.wall for first, second in pairs) < ENOUGH_SECONDS:
        pairs.append((time_call(ours), time_call(baseline)))
    return [Seconds(*map(median, zip(*times, strict=True))) for times in zip(*pairs, strict=True)]


def measure(case: Case, quick: bool = False) -> Iterator[tuple[str, ...]]:
    """Yield the row of the small input, and then that of the large one."""
    sizes = [case.size or 0] if quick or case.size is None else [case.size, 10 * case.size]
    threads = torch.get_num_threads()
    for size in sizes:
        with Workspace() as space:
            torch.set_num_threads(1)
            space.callback(torch.set_num_threads, threads)
            works = case.prepare(space, size)
            if size == case.size and case.interface.startswith("gt."):
                for work in works:
                    work()
            ours, baseline = _medians(*works, 1 if quick else MAX_REPEATS)
        times = [f"{seconds:.2f}" if seconds >= 0.1 else f"{seconds:.3f}" for seconds in (*ours, *baseline)]
        ratio = f"{ours.cpu / baseline.cpu:.2f}"
        yield f"`{case.interface}`", case.input.format(f"{size:,}"), *times[:2], case.baseline, *times[2:], ratio


def command_times(quick: bool) -> Outputs:
    yield HEADER
    for case in tools.CASES[:1] if quick else CASES:
        yield from measure(case, quick)


if __name__ == "__main__":
    for selected in CASES:
        if selected.interface in sys.argv[1:]:
            for row in measure(selected):
                print(format_row(row), flush=True)
