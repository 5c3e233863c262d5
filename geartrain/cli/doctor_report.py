"""Implements `geartrain doctor`: reports a job's nodes, the bandwidth between them, and any problems."""

from __future__ import annotations

from rich.table import Table

from geartrain.calibration.doctor.doctor import DoctorReport, diagnose_cluster
from geartrain.cli.output import print_json, print_notes, print_text, stdout_console
from geartrain.common.units import format_bandwidth, format_time
from geartrain.engines.launch.launcher_env import DEFAULT_MASTER_PORT, LaunchEnv, detect_launcher
from geartrain.engines.launch.loopback import LOOPBACK_ADDRESS
from geartrain.perf.trace.table_format import print_table

_CLOCK_OFFSET_TOLERANCE = 0.01  # seconds; assumed error of reading a clock over the network
_MAX_NODES_IN_BANDWIDTH_TABLE = 16  # larger jobs print no bandwidth matrix


def doctor(as_json: bool) -> int:
    """Check the job's machines and network, and print the results on rank 0. Return 1 if there are problems."""
    findings = diagnose_cluster(detect_launcher() or _single_process_launch())
    if findings is None:
        return 0
    if as_json:
        print_json(findings.as_json())
        return 1 if findings.problems else 0
    count = len(findings.machines)
    answer = f"{len(findings.problems)} problem(s) found." if findings.problems else "Nothing wrong was found."
    print_text(answer, "bold")
    for problem in findings.problems:
        print_text(problem, "red")
    print_text("")
    print_table(stdout_console(), _nodes_table(findings))
    print_text("")
    if count == 1:
        print_text("One machine. To check the network, start this on all with your launcher.")
    elif count <= _MAX_NODES_IN_BANDWIDTH_TABLE:
        print_table(stdout_console(), _bandwidth_table(findings))
    print_notes(f"geartrain: {findings.launch_info}")
    return 1 if findings.problems else 0


def _single_process_launch() -> LaunchEnv:
    return LaunchEnv(
        launcher="you", rank=0, size=1, local_rank=0, local_size=1, address=LOOPBACK_ADDRESS, port=DEFAULT_MASTER_PORT
    )


def _nodes_table(findings: DoctorReport) -> Table:
    table = Table("machine", "listens on", "clock", "GPUs", "versions")
    for machine in findings.machines:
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


def _bandwidth_table(findings: DoctorReport) -> Table:
    names = [machine.name for machine in findings.machines]
    table = Table("from \\ to", *names)
    for source, name in enumerate(names):
        cells = [_bandwidth_cell(findings, source, target) for target in range(len(names))]
        table.add_row(name, *cells)
    return table


def _bandwidth_cell(findings: DoctorReport, source: int, target: int) -> str:
    if source == target:
        return ""
    bandwidth = findings.bandwidths.get((source, target), 0.0)
    return format_bandwidth(bandwidth) if bandwidth else "unreachable"
