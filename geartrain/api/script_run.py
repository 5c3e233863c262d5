"""What a run of a script gives its reader, on every engine."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from geartrain.analysis.report.answer import Answer, Line, Part, as_csv, plain_page
from geartrain.common.errors import ConfigurationError, ScriptError
from geartrain.common.resource_limits import check_ranks
from geartrain.common.write import check_file
from geartrain.perf.trace.files import readable, write_trace
from geartrain.perf.trace.log import RunRecord
from geartrain.perf.trace.split import Split, split
from geartrain.perf.trace.summary import summarise, summary_table


@dataclass(frozen=True, repr=False)
class ScriptRun(Answer):
    """Where the time of a script went.

    Attributes:
        record: what each rank did.
        notes: how computing was priced.
    """

    record: RunRecord
    notes: tuple[str, ...] = ()

    @cached_property
    def split(self) -> Split:
        """The time of each rank, divided into computing, exposed communication and waiting."""
        return split(self.record)

    @cached_property
    def summary(self) -> dict[str, Any]:
        """Plain values under the keys of `geartrain simulate --json`; `time` is of the slowest rank."""
        return summarise(self.record, self.split)

    @property
    def time(self) -> float:
        """Seconds until the last rank ended: virtual ones where the run was simulated."""
        return float(self.summary["time"])

    def parts(self) -> Iterator[Part]:
        """The time of each rank, what the slowest one waited for, and what was noticed."""
        yield summary_table(self.summary)
        yield Line(self.summary["sentence"])
        yield from (Line(f"Restart: {restart}") for restart in self.record.restarts)
        yield from (Line(f"Noticed: {finding}") for finding in self.record.findings)
        yield from (Line(note) for note in self.record.notes)
        yield from (Line(note, "dim") for note in self.notes)

    def as_json(self) -> dict[str, Any]:
        """Plain values under the keys of `geartrain simulate --json`."""
        restarts = [asdict(restart) for restart in self.record.restarts]
        lost_work = sum(restart.lost_work for restart in self.record.restarts)
        more = {"findings": self.record.findings, "notes": self.record.notes}
        return {**self.summary, "restarts": restarts, "lost_work": lost_work, **more}

    def records(self) -> list[dict[str, Any]]:
        """One dictionary for each rank."""
        return list(self.summary["ranks"])

    def files(self) -> Mapping[str, bytes]:
        return {"run.json": readable(self.summary), "ranks.csv": as_csv(self.records())}

    def page(self) -> str:
        return plain_page("Where the time of the script went", self.parts())

    def trace(self, file: str | Path) -> Path:
        """Write a timeline (.json or .json.gz) for https://ui.perfetto.dev; returns where it stands."""
        write_trace(file, self.record, self.split)
        return Path(file)


def check_script(
    script: str | Path, ranks: int, *, trace: Path | None = None, module: bool = False, simulated: bool = False
) -> None:
    """ConfigurationError when it cannot be run, or its trace not be written."""
    if not module and not Path(script).is_file():
        raise ScriptError(f"there is no script {str(script)!r}; give the path of a Python file written for torchrun")
    if ranks < 1:
        raise ConfigurationError(f"--ranks {ranks}: a run needs at least 1 rank")
    check_ranks(ranks, simulated=simulated)
    if trace:
        check_file(trace)
