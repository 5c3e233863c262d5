"""Running a grid: run by run, with progress, and whatever goes wrong in one of them told and left behind."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeAlias

from geartrain.analysis.compare.cell import Result, run_cell, whole_batch_compute
from geartrain.analysis.compare.finished import read_result
from geartrain.analysis.compare.folder import GridFolder
from geartrain.analysis.compare.grid import Cell, Grid
from geartrain.analysis.compare.table import comparison_parts, remarks
from geartrain.analysis.compare.verdict import verdict
from geartrain.analysis.report.answer import Answer, Line, Part, as_csv, plain_page
from geartrain.analysis.report.page import report_html
from geartrain.analysis.report.run_loader import read_runs
from geartrain.common.units import format_time
from geartrain.perf.trace.files import readable
from geartrain.perf.trace.progress import Progress
from geartrain.training.early_stopping import Targets


@dataclass(repr=False)
class Comparison(Answer):
    """The results of a grid so far.

    Attributes:
        results: one per cell that was started, in the grid's order.
        baselines: `alone_of` a cell -> seconds that one worker alone computes for the whole batch.
        interrupted: the user stopped it; cells that have no result never ran.
        unwritten: what could not be written of the grid as a whole.
        notes: how it was run and priced.
    """

    grid: Grid
    results: list[Result] = field(default_factory=list)
    baselines: dict[str, float | None] = field(default_factory=dict)
    interrupted: bool = False
    unwritten: Sequence[str] = ()
    notes: Sequence[str] = ()

    @property
    def failed(self) -> Sequence[Result]:
        return [result for result in self.results if result.error and not result.interrupted]

    def efficiency(self, result: Result) -> float | None:
        """compute of the whole batch on one worker / (workers * step time)."""
        alone = self.baselines.get(alone_of(self.grid, result.cell))
        if alone is None or result.mean is None or result.mean.step_time <= 0:
            return None
        return alone / (result.cell.ranks * result.mean.step_time)

    @property
    def verdict(self) -> str:
        """Who wins and why, in one sentence."""
        return verdict(self.results)

    def parts(self) -> Iterator[Part]:
        """The table, why cells failed, what the columns mean, and who wins."""
        yield from comparison_parts(self)
        if len(self.grid.cells) > 1:
            yield Line(self.verdict)
        yield from (Line(note, "dim") for note in (*remarks(self), *self.notes))

    def records(self) -> list[dict[str, Any]]:
        """One dictionary for each run: the keys of `geartrain compare --json`, with `workers` for `ranks`, and more."""
        return [self._record(result) for result in self.results]

    def _record(self, result: Result) -> dict[str, Any]:
        values = result.as_json()
        return {
            "strategy": values.pop("strategy"),
            "cluster": values.pop("cluster"),
            "workers": values.pop("ranks"),
            "batch": self.grid.batch_of(result.cell.ranks),
            **values,
            "lost": len(result.lost),
            "efficiency": self.efficiency(result),
            "error": result.error,
        }

    def files(self) -> Mapping[str, bytes]:
        records = self.records()
        return {"comparison.json": readable(records), "comparison.csv": as_csv(records)}

    def page(self) -> str:
        """The report on the files of the runs; the table alone where they left none."""
        folders = [Path(result.out) for result in self.results if result.out]
        if folders:
            return report_html(read_runs(folders))
        return plain_page(f"Comparison: {self.grid.subject}", self.parts())


@dataclass(frozen=True)
class Run:
    """A cell, or, before the first one of a cluster and batch, one worker alone; numbered in the grid's order."""

    number: int
    cell: Cell
    alone: bool = False

    def __str__(self) -> str:
        return f"one worker alone on {self.cell.cluster.name}" if self.alone else str(self.cell)


Outcome: TypeAlias = Result | float | None
"""Of a cell its result; of one worker alone, the seconds it computes."""


def alone_of(grid: Grid, cell: Cell) -> str:
    """The name of the run on one worker that a cell is held against."""
    return f"{cell.cluster.name} with {grid.batch_of(cell.ranks)} samples"


def runs_of(grid: Grid) -> list[Run]:
    """All runs of a grid, in order."""
    runs: list[Run] = []
    alone: set[str] = set()
    for cell in grid.cells:
        if grid.single and alone_of(grid, cell) not in alone:
            alone.add(alone_of(grid, cell))
            runs.append(Run(len(runs), cell, alone=True))
        runs.append(Run(len(runs), cell))
    return runs


def num_runs(grid: Grid) -> int:
    """How often `Progress.done` is called when all goes well."""
    return len(runs_of(grid))


def perform(grid: Grid, run: Run) -> Outcome:
    """Do a run; where the grid goes on and the run is complete, read it."""
    if run.alone:
        return whole_batch_compute(grid, run.cell)
    known = read_result(grid, run.cell) if grid.resume else None
    return known or run_cell(grid, run.cell)


def run_grid(grid: Grid, progress: Progress) -> Comparison:
    """Check the grid, then do all of its runs; Ctrl-C ends it with what there is."""
    grid.check()
    if not grid.out:
        return _run_all(grid, None, progress)
    folder = GridFolder(grid)
    try:
        return _run_all(grid, folder, progress)
    finally:
        folder.close()


def _run_all(grid: Grid, folder: GridFolder | None, progress: Progress) -> Comparison:
    comparison = Comparison(grid)
    if folder:
        comparison.baselines.update(folder.baselines)
    runs = [run for run in runs_of(grid) if not (run.alone and alone_of(grid, run.cell) in comparison.baselines)]
    for _ in range(num_runs(grid) - len(runs)):
        progress.done("")
    results: dict[int, Result] = {}
    try:
        for run, outcome in _outcomes(grid, runs, progress):
            if isinstance(outcome, Result):
                results[run.number] = outcome
                comparison.interrupted |= outcome.interrupted
            else:
                name = alone_of(grid, run.cell)
                comparison.baselines[name] = outcome
                if folder:
                    folder.keep_baseline(name, outcome)
            progress.done(describe(run, outcome, grid.targets))
    except KeyboardInterrupt:
        comparison.interrupted = True
    comparison.results = [result for _, result in sorted(results.items())]
    if folder:
        folder.finish(
            [
                {**result.as_json(), "efficiency": comparison.efficiency(result), "error": result.error}
                for result in comparison.results
            ]
        )
        comparison.unwritten = folder.problems
    return comparison


def _outcomes(grid: Grid, runs: Sequence[Run], progress: Progress) -> Iterator[tuple[Run, Outcome]]:
    """Each run with its outcome as it ends; after a run that the user stopped, none is begun."""
    if grid.jobs > 1:
        from geartrain.analysis.compare.jobs import in_processes

        yield from in_processes(grid, runs, progress)
        return
    for run in runs:
        progress.start(str(run))
        outcome = perform(grid, run)
        yield run, outcome
        if isinstance(outcome, Result) and outcome.interrupted:
            return


def describe(run: Run, outcome: Outcome, targets: Targets | None = None) -> str:
    """A run and what came of it, in one line."""
    if not isinstance(outcome, Result):
        return f"{run}: {'failed' if outcome is None else format_time(outcome) + ' of computing a step'}"
    if outcome.interrupted:
        return f"{run}: stopped after {outcome.steps} steps"
    if outcome.error:
        return f"{run}: failed: {outcome.error.splitlines()[0]}"
    parts = [] if outcome.mean is None else [f"{format_time(outcome.mean.step_time)} a step"]
    parts += [f"worker {worker} lost" for worker in outcome.lost]
    parts += [] if outcome.final_loss is None else [f"loss {outcome.final_loss:.4g} after {outcome.steps} steps"]
    if outcome.time_to_target is not None:
        parts.append(f"target reached in {format_time(outcome.time_to_target)}")
    elif targets and (targets.loss, targets.metric) != (None, None):
        parts.append("target not reached")
    return f"{run}: {', '.join(parts) or 'done'}{' (read)' if outcome.read else ''}"
