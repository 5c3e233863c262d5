"""`geartrain plan`: find the plan, print and write it."""

from __future__ import annotations

from pathlib import Path

from geartrain.analysis.planner.ask import Ask
from geartrain.analysis.planner.written import Names, as_json
from geartrain.analysis.report.answer import print_parts
from geartrain.api.plan import find
from geartrain.cli.output import kept, print_json, results, tell, writing_to


def plan(asked: Ask, names: Names, out: Path | None, json: bool) -> int:
    """Find the plan, print it, write it; the exit code."""
    with writing_to(out):
        found = find(asked, names)
        if json:
            print_json(as_json(found.plan, names))
        else:
            print_parts(results(), found.parts())
        complete = out is None or kept(lambda: tell(f"plan: {found.save(out) / 'plan.py'}"))
        tell(*asked.model.report())
    return 0 if complete else 1
