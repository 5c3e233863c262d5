"""Checks that each fault, engine and strategy recovers or reports the root cause within seconds.

CI runs every fault on real processes under `ddp`, and an exception under every strategy.
`make soak` runs the other cells. Both write build/faults.md. Select
cells with -k, as in `pytest tests/faults -k "stopped and real"`. Results accumulate in build/faults.json.
Delete it to start over.
"""

import itertools
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.faults.matrix import ENGINES, FAULTS, STRATEGIES, CellResult, Fault, run_cell
from tests.simulator.emulated.support import emulation_skip_reason

ROOT = Path(__file__).parents[2]
TABLE = ROOT / "build" / "faults.md"
RESULTS_FILE = ROOT / "build" / "faults.json"

Cells = dict[tuple[str, str, str], CellResult | str]
"""Results keyed by `(fault, engine, strategy)`."""
FAILED = "**failed**"
"""Table entry for a cell that did not end as expected."""


@pytest.fixture
def cells() -> Iterator[Cells]:
    """Yield the accumulated results and save them after each cell."""
    found: Cells = (
        {tuple(cell): text for cell, text in json.loads(RESULTS_FILE.read_text())} if RESULTS_FILE.exists() else {}
    )
    yield found
    TABLE.parent.mkdir(exist_ok=True)
    RESULTS_FILE.write_text(json.dumps([[cell, str(what)] for cell, what in found.items()], indent=0))
    TABLE.write_text(tables(found), encoding="utf-8")


def tables(found: Cells) -> str:
    """Render one table per engine, with faults as rows and strategies as columns."""
    parts = []
    for engine in ENGINES:
        rows = [
            f"| {engine} | {' | '.join(f'`{strategy}`' for strategy in STRATEGIES)} |",
            "|---" * (len(STRATEGIES) + 1) + "|",
        ]
        for fault in [fault for fault in FAULTS if engine in fault.engines]:
            row = [str(found.get((fault.name, engine, strategy), "not run")) for strategy in STRATEGIES]
            name = f"{fault.name} to the parent" if fault.parent else f"a worker {fault.name}"
            rows.append(f"| {name} | {' | '.join(row)} |")
        parts.append("\n".join(rows))
    return "\n\n".join(parts) + "\n"


def tier(engine: str, fault: Fault, strategy: str) -> pytest.MarkDecorator:
    if engine == "real" and strategy == "ddp":
        return pytest.mark.extended
    if engine == "simulated" and fault.name == "raises":
        return pytest.mark.extended
    return pytest.mark.slow


def all_cells() -> Iterator[object]:
    for engine, fault, strategy in itertools.product(ENGINES, FAULTS, STRATEGIES):
        if engine in fault.engines:
            name = f"{engine}-{fault.name}-{strategy}"
            yield pytest.param(engine, fault, strategy, id=name, marks=tier(engine, fault, strategy))


@pytest.mark.multi
@pytest.mark.xdist_group("processes")
@pytest.mark.parametrize(("engine", "fault", "strategy"), list(all_cells()))
def test_fault_recovers_or_reports_root_cause(
    fault: Fault, engine: str, strategy: str, cells: Cells, tmp_path: Path
) -> None:
    if engine == "emulated" and (reason := emulation_skip_reason()):
        pytest.skip(reason)
    cells[fault.name, engine, strategy] = FAILED
    cells[fault.name, engine, strategy] = run_cell(fault, engine, strategy, tmp_path)


def test_ci_runs_every_fault() -> None:
    in_ci = {cell.values[1] for cell in all_cells() if cell.marks[0].name == "extended"}
    assert in_ci == set(FAULTS)


def test_tables_mark_cells_that_were_not_run() -> None:
    found: Cells = {("killed", "real", "ddp"): CellResult("ends", 1.2), ("killed", "real", "diloco"): FAILED}
    real, emulated, simulated = tables(found).split("\n\n")
    row = real.splitlines()[2]
    assert row.startswith("| a worker killed | ends, 1 s | not run |") and "| **failed** |" in row
    assert emulated.count("not run") == len(FAULTS) * len(STRATEGIES) and "SIGTERM" not in simulated
