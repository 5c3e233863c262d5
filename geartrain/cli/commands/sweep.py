"""`geartrain sweep`: ask every point behind a progress bar, print and write what came of it."""

from __future__ import annotations

from pathlib import Path

from geartrain.analysis.report.answer import print_parts
from geartrain.analysis.sweep.export import as_json
from geartrain.api.sweep import Prepared
from geartrain.cli.output import kept, notices, print_json, results, tell, told, writing_to
from geartrain.perf.trace.progress import silent


def sweep(asked: Prepared, out: Path | None, json: bool) -> int:
    """Run the sweep, print it, write it; the exit code."""
    with writing_to(out):
        # Without a terminal, a line for each of hundreds of points would say nothing.
        with told(asked.num_points) if notices().is_terminal else silent() as progress:
            found = asked.run(progress)
        if json:
            print_json(as_json(found.grid))
        else:
            print_parts(results(), found.parts())
        complete = out is None or kept(lambda: tell(f"page: {found.save(out) / 'index.html'}"))
        tell(*asked.base[0].model.report())
    return 0 if complete and all(point.winner is not None for point in found.grid.points) else 1
