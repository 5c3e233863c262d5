"""The result of `geartrain.doctor`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from rich.table import Table

from geartrain.cli.doctor.machine_info import MachineInfo
from geartrain.cli.doctor.problems import find_problems
from geartrain.common.result import DisplayItem, Paragraph, Result, render_result_page
from geartrain.common.units import format_bandwidth, format_time
from geartrain.core.trace.run_files import pretty_json
from geartrain.runtime.launch.node_discovery import LaunchTopology

_CLOCK_OFFSET_TOLERANCE = 0.01  # seconds; assumed error of reading a clock over the network
_MAX_NODES_IN_BANDWIDTH_TABLE = 16  # larger jobs print no bandwidth matrix


@dataclass(frozen=True, repr=False)
class DoctorReport(Result):
    """The results of `geartrain doctor`.

    Attributes:
        launch_info: The processes of the launch.
        machines: The machines, ordered by their first rank.
        unreachable, bandwidths: See `find_problems`.
        cluster_file: The cluster file that was written, if any.
        cluster_note: What that file describes, or that none could be written.
    """

    launch_info: LaunchTopology
    machines: tuple[MachineInfo, ...]
    unreachable: Mapping[tuple[int, int], str]
    bandwidths: Mapping[tuple[int, int], float]
    cluster_file: Path | None = None
    cluster_note: str = ""

    @property
    def problems(self) -> list[str]:
        """One message for each configuration or network problem found on the machines."""
        return find_problems(self.machines, self.unreachable, self.bandwidths)

    def as_json(self) -> dict[str, Any]:
        """Return the report as a JSON-compatible dict, with all bandwidths in bytes/s."""
        return {
            "processes": self.launch_info.env.size,
            "launcher": self.launch_info.env.launcher,
            "machines": [asdict(machine) for machine in self.machines],
            "unreachable": [{"from": a, "to": b, "reason": reason} for (a, b), reason in self.unreachable.items()],
            "bandwidths": [
                {"from": a, "to": b, "bandwidth": bandwidth} for (a, b), bandwidth in self.bandwidths.items()
            ],
            "problems": self.problems,
            "cluster_file": None if self.cluster_file is None else str(self.cluster_file),
        }

    def display_items(self, details: bool = False) -> Iterator[DisplayItem]:
        """Yield the problems, the machines, and the bandwidth between them."""
        problems = self.problems
        if problems:
            yield Paragraph(f"{len(problems)} problem(s) found.", "bold")
        else:
            yield Paragraph("Nothing wrong was found.", "bold")
        for problem in problems:
            yield Paragraph(problem, "red")
        if self.cluster_note:
            yield Paragraph(self.cluster_note)
        yield Paragraph("")
        yield _nodes_table(self)
        yield Paragraph("")
        if len(self.machines) == 1:
            yield Paragraph("One machine. To check the network, start this on all with your launcher.")
        elif len(self.machines) <= _MAX_NODES_IN_BANDWIDTH_TABLE:
            yield _bandwidth_table(self)

    def records(self) -> list[dict[str, Any]]:
        """Return one dictionary per machine."""
        return [asdict(machine) for machine in self.machines]

    def files(self) -> Mapping[str, bytes]:
        return {"doctor.json": pretty_json(self.as_json())}

    def to_html(self) -> str:
        return render_result_page("The machines of the launch", self.display_items())


def _nodes_table(report: DoctorReport) -> Table:
    table = Table("machine", "listens on", "clock", "GPUs", "versions")
    for machine in report.machines:
        clock_offset = f"{'+' if machine.clock_offset > 0 else '-'}{format_time(abs(machine.clock_offset))}"
        versions = "\n".join(f"{name} {version}" for name, version in machine.versions.items())
        interface = f"{machine.gloo_interface} {machine.address}"
        table.add_row(
            machine.name,
            interface,
            clock_offset if abs(machine.clock_offset) > _CLOCK_OFFSET_TOLERANCE else "same",
            str(len(machine.devices)),
            versions,
        )
    return table


def _bandwidth_table(report: DoctorReport) -> Table:
    names = [machine.name for machine in report.machines]
    table = Table("from \\ to", *names)
    for source, name in enumerate(names):
        cells = [_bandwidth_cell(report, source, target) for target in range(len(names))]
        table.add_row(name, *cells)
    return table


def _bandwidth_cell(report: DoctorReport, source: int, target: int) -> str:
    if source == target:
        return ""
    bandwidth = report.bandwidths.get((source, target), 0.0)
    return format_bandwidth(bandwidth) if bandwidth else "unreachable"
