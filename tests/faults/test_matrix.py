"""Every fault, on every engine and with nine methods, ends in recovery or in the true cause within seconds.

`make slow` runs all of it and leaves the table in build/faults.md; with GEARTRAIN_REWRITE_DOCS=1 also in the docs. Give
a part of it by -k, e.g. `pytest -m slow tests/faults -k "stopped and real"`: what other parts have found stays in the
table. Without build/faults.json it begins anew.
"""

import json
import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.engines.emulated.possible import why_not
from tests.faults.matrix import ENGINES, FAULTS, METHODS, Fault, Found, run_cell

ROOT = Path(__file__).parents[2]
PAGE, TABLE, KEPT = ROOT / "docs" / "errors.md", ROOT / "build" / "faults.md", ROOT / "build" / "faults.json"

Cells = dict[tuple[str, str, str], Found | str]
"""(fault, engine, method) -> what came of it."""
FAILED = "**failed**"
"""Of a cell that did not end as it should: it stays in the table."""


@pytest.fixture
def cells() -> Iterator[Cells]:
    """What was found, also before; written down after each cell."""
    found: Cells = {tuple(cell): text for cell, text in json.loads(KEPT.read_text())} if KEPT.exists() else {}
    yield found
    TABLE.parent.mkdir(exist_ok=True)
    KEPT.write_text(json.dumps([[cell, str(what)] for cell, what in found.items()], indent=0))
    TABLE.write_text(tables(found), encoding="utf-8")
    if os.environ.get("GEARTRAIN_REWRITE_DOCS"):
        text = PAGE.read_text(encoding="utf-8")
        begin, end = "<!-- measured -->\n", "<!-- end -->"
        PAGE.write_text(re.sub(f"{begin}.*{end}", lambda _: begin + tables(found) + end, text, flags=re.DOTALL))


def tables(found: Cells) -> str:
    """A table for each engine: faults down, methods across."""
    parts = []
    for engine in ENGINES:
        rows = [f"| {engine} | {' | '.join(f'`{method}`' for method in METHODS)} |", "|---" * (len(METHODS) + 1) + "|"]
        for fault in [fault for fault in FAULTS if engine in fault.engines]:
            row = [str(found.get((fault.name, engine, method), "not run")) for method in METHODS]
            name = f"{fault.name} to the parent" if fault.parent else f"a worker {fault.name}"
            rows.append(f"| {name} | {' | '.join(row)} |")
        parts.append("\n".join(rows))
    return "\n\n".join(parts) + "\n"


@pytest.mark.slow
@pytest.mark.multi
@pytest.mark.xdist_group("processes")
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize(
    ("engine", "fault"),
    [
        pytest.param(engine, fault, id=f"{engine}-{fault.name}")
        for engine in ENGINES
        for fault in FAULTS
        if engine in fault.engines
    ],
)
def test_cell(fault: Fault, engine: str, method: str, cells: Cells, tmp_path: Path) -> None:
    if engine == "emulated" and (reason := why_not()):
        pytest.skip(reason)
    cells[fault.name, engine, method] = FAILED
    cells[fault.name, engine, method] = run_cell(fault, engine, method, tmp_path)


def test_tables_tell_which_cells_were_not_run() -> None:
    found: Cells = {("killed", "real", "synchronous"): Found("ends", 1.2), ("killed", "real", "diloco"): FAILED}
    real, emulated, simulated = tables(found).split("\n\n")
    row = real.splitlines()[2]
    assert row.startswith("| a worker killed | ends, 1 s | not run |") and "| **failed** |" in row
    assert emulated.count("not run") == len(FAULTS) * len(METHODS) and "SIGTERM" not in simulated
