"""`geartrain doctor`: what the machines of a launch are, how fast they reach each other, and what is wrong."""

from __future__ import annotations

from rich.table import Table

from geartrain.cli.output import print_json, results, tell
from geartrain.common.units import format_rate, format_time
from geartrain.engines.doctor.examination import Findings, examine
from geartrain.engines.launch.environment import PORT, Launched, launched
from geartrain.engines.launch.loopback import HOST

_SAME = 0.01  # seconds that a reading over the network may be off; chosen
_MOST = 16  # machines of which all rates are shown; chosen


def doctor(as_json: bool) -> int:
    """Look, tell on the first process, and return the exit code: 1 where something is wrong."""
    found = examine(launched() or _alone())
    if found is None:
        return 0
    if as_json:
        print_json(found.as_json())
        return 1 if found.problems else 0
    tell(f"geartrain: {found.together}")
    results().print(_machines(found))
    if len(found.machines) == 1:
        results().print("One machine. Start this with your launcher on all machines to check what joins them.")
    elif len(found.machines) <= _MOST:
        results().print(_rates(found))
    for problem in found.problems:
        results().print(problem, markup=False, soft_wrap=True)
    if not found.problems:
        results().print("Nothing wrong was found.")
    return 1 if found.problems else 0


def _alone() -> Launched:
    return Launched(launcher="you", rank=0, size=1, local_rank=0, local_size=1, address=HOST, port=PORT)


def _machines(found: Findings) -> Table:
    table = Table("machine", "listens on", "clock", "CUDA devices", "versions", box=None, pad_edge=False)
    for machine in found.machines:
        ahead = f"{'+' if machine.ahead > 0 else '-'}{format_time(abs(machine.ahead))}"
        versions = ", ".join(f"{name} {version}" for name, version in machine.versions.items())
        where = f"{machine.used} {machine.address}"
        table.add_row(
            machine.name, where, ahead if abs(machine.ahead) > _SAME else "same", str(len(machine.devices)), versions
        )
    return table


def _rates(found: Findings) -> Table:
    names = [machine.name for machine in found.machines]
    table = Table("from \\ to", *names, box=None, pad_edge=False)
    for source, name in enumerate(names):
        cells = [_rate(found, source, target) for target in range(len(names))]
        table.add_row(name, *cells)
    return table


def _rate(found: Findings, source: int, target: int) -> str:
    if source == target:
        return ""
    rate = found.rates.get((source, target), 0.0)
    return format_rate(rate) if rate else "no way"
