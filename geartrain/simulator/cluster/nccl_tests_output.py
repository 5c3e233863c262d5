"""Parses the text output of NVIDIA's nccl-tests and AMD's rccl-tests.

It accepts the column layouts of old and new releases, line prefixes of mpirun and srun, interleaved NCCL log lines, and
several runs in one file.
"""

from __future__ import annotations

import math
import re
import statistics
from dataclasses import dataclass, field
from typing import NamedTuple

from geartrain.common.errors import ClusterError
from geartrain.simulator.cluster.measurements import CollectiveKind, bus_bandwidth_factor

_NUMBER = r"\d{1,12}(?:\.\d+)?(?:e[+-]\d\d)?"
_RANK_LINE = re.compile(
    r"#\s*Rank\s+(?P<rank>\d{1,7})\s+(?:Group\s+(?P<group>\d+)\s+)?Pid\s+\d+\s+on\s+(?P<host>\S+)\s+"
    r"device\s+\d+\s+\[[^\]]*\]\s*(?P<gpu>.*)"
)
_RESULT_LINE = re.compile(
    r"(?:^|[\s:])(?P<size>\d{1,13})\s+(?P<count>\d{1,13})\s+(?P<dtype>[a-z]\w+)\s+(?:(?P<redop>[a-z]+)\s+)?"
    rf"(?:(?P<root>-?\d+)\s+)?(?P<time>{_NUMBER})\s+(?P<algbw>\d+\.\d+)\s+(?P<busbw>\d+\.\d+)(?P<rest>\s.*|$)"
)
_KIND_BY_PROGRAM: dict[str, CollectiveKind] = {
    "all_reduce": "all_reduce",
    "all_gather": "all_gather",
    "reduce_scatter": "reduce_scatter",
    "alltoall": "all_to_all",
}
NCCL_TESTS_ADVICE = "give the whole output of `all_reduce_perf -b 8 -e 1G -f 2`, with its '# Rank' lines"


class NcclTestsRun(NamedTuple):
    """One run of an nccl-tests program: its collective, GPU name, host of each rank, and (bytes, seconds) by size."""

    kind: CollectiveKind
    gpu: str
    hosts: tuple[str, ...]
    times: tuple[tuple[int, float], ...]


@dataclass
class _RunOutputLines:
    """The program name, if printed, and the matched rank and result lines of one nccl-tests run."""

    program: str = ""
    ranks: list[re.Match[str]] = field(default_factory=list)
    results: list[re.Match[str]] = field(default_factory=list)


def is_nccl_tests_output(text: str) -> bool:
    """Return whether `text` looks like nccl-tests output. A cluster file that quotes some in comments does not."""
    has_nccl_tests_lines = "busbw" in text or _RANK_LINE.search(text) is not None
    return has_nccl_tests_lines and not re.search(r"^\s*name\s*=", text, re.MULTILINE)


def parse_nccl_tests_output(text: str, location: str) -> list[NcclTestsRun]:
    """Return the runs in nccl-tests output, with out-of-place times. Raises `ClusterError` if one is unusable."""
    runs = [_RunOutputLines()]
    for line in text.splitlines():
        program = re.search(r"Collective test starting: (\w+)_perf", line)
        rank = _RANK_LINE.search(line)
        if (program or rank) and runs[-1].results:
            runs.append(_RunOutputLines())
        if program:
            runs[-1].program = program[1]
        elif rank:
            runs[-1].ranks.append(rank)
        elif (result := _RESULT_LINE.search(line)) and int(result["size"]) and float(result["time"]):
            runs[-1].results.append(result)
    return [_parse_run(lines, location) for lines in runs]


def _parse_run(lines: _RunOutputLines, location: str) -> NcclTestsRun:
    if not lines.results or len(lines.ranks) < 2:
        raise ClusterError(
            f"{location} has a run with {len(lines.ranks)} rank(s) and {len(lines.results)} result(s), but needs "
            f"results of at least 2 ranks; {NCCL_TESTS_ADVICE}"
        )
    numbers = sorted(int(rank["rank"]) for rank in lines.ranks)
    if numbers != list(range(len(numbers))) or len({rank["group"] for rank in lines.ranks}) > 1:
        raise ClusterError(
            f"the ranks in {location} do not form one group; keep all '# Rank' lines, build nccl-tests with MPI=1, "
            "and run it without NCCL_TESTS_SPLIT"
        )
    gpus = sorted({rank["gpu"].strip() for rank in lines.ranks})
    if len(gpus) > 1:
        raise ClusterError(f"{location} has different GPUs ({', '.join(gpus)}); describe them in a cluster file")
    seconds_by_size: dict[int, list[float]] = {}
    for result in lines.results:
        seconds_by_size.setdefault(int(result["size"]), []).append(float(result["time"]) / 1e6)
    times = tuple((size, statistics.median(seconds)) for size, seconds in sorted(seconds_by_size.items()))
    return NcclTestsRun(_collective_kind(lines, location), gpus[0], tuple(rank["host"] for rank in lines.ranks), times)


def _collective_kind(lines: _RunOutputLines, location: str) -> CollectiveKind:
    """Return the collective of an nccl-tests run, after checking it against the printed bus bandwidth."""
    largest = max(lines.results, key=lambda result: int(result["size"]))
    kind = _KIND_BY_PROGRAM.get(lines.program or _infer_collective_from_result_line(largest, location))
    if kind is not None:
        gigabytes_per_second = int(largest["size"]) / float(largest["time"]) / 1e3
        expected = gigabytes_per_second * bus_bandwidth_factor(kind, len(lines.ranks))
        if math.isclose(float(largest["busbw"]), expected, rel_tol=0.02, abs_tol=0.01):
            return kind
    raise ClusterError(
        f"the results in {location} match none of {', '.join(_KIND_BY_PROGRAM)} on {len(lines.ranks)} ranks; "
        f"{NCCL_TESTS_ADVICE}"
    )


def _infer_collective_from_result_line(result: re.Match[str], location: str) -> str:
    """Infer the benchmarked collective from a result line of an nccl-tests release that does not print its name."""
    if result["root"] not in (None, "-1"):
        return "broadcast"
    if result["redop"] not in (None, "none"):
        return "reduce_scatter" if float(result["busbw"]) < float(result["algbw"]) else "all_reduce"
    lacks_in_place_check = result["rest"].count("N/A") == 1
    return "alltoall" if lacks_in_place_check or "alltoall" in location else "all_gather"
