"""`geartrain compare`: from texts to a grid, run it, print it."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from geartrain.analysis.compare.folder import read_grid
from geartrain.analysis.compare.grid import Grid
from geartrain.analysis.compare.runner import Comparison, num_runs
from geartrain.analysis.compare.table import failures, losses, print_comparison, remarks
from geartrain.analysis.compare.verdict import verdict
from geartrain.analysis.report.page import write_report
from geartrain.api.compare import run
from geartrain.api.grid import Course, grid_of
from geartrain.api.run import SAMPLES_PER_WORKER, Run, runs
from geartrain.cli.launch import led
from geartrain.cli.numbers import numbers
from geartrain.cli.output import kept, print_json, results, tell, told
from geartrain.common.errors import ConfigurationError


@dataclass(frozen=True, kw_only=True)
class Asked:
    """What stood on the command line."""

    task: str | None
    workload: str | None
    strategies: str
    cluster: str
    ranks: str
    engine: str
    steps: int | None
    batch: int | None
    seed: int
    compute: str | None
    out: Path | None
    resume: Path | None = None
    checkpoint_every: int = 0
    target_loss: float | None = None
    target_metric: float | None = None
    evaluate_every: int = 0
    charge_evaluation: bool = False
    jobs: int | None = None
    timeout: str | None = None
    max_restarts: int = 0
    resized_from: str | None = None
    batch_split: str | None = None

    def kept(self) -> dict[str, Any]:
        """What decides how a grid goes, and is kept with it; not where it is, nor how it is done."""
        how = ("out", "resume", "jobs", "timeout", "max_restarts")
        return {name: value for name, value in asdict(self).items() if name not in how}


def compare(asked: Asked, as_json: bool, given: Collection[str] = ()) -> int:
    """Run the grid and print it; the exit code. Under a launcher the first process does, on the machines of all.

    Args:
        given: names of what stood on the command line, the rest being defaults.
    """
    return led(lambda: _compare(asked, as_json, given))


def _compare(asked: Asked, as_json: bool, given: Collection[str]) -> int:
    grid = build(again(asked, given) if asked.resume else asked)
    grid.check()
    with told(num_runs(grid)) as progress:
        comparison = run(grid, progress)
    tell(*comparison.notes, *remarks(comparison))
    if as_json:
        print_json([result.as_json() for result in comparison.results])
        tell(*failures(comparison), *losses(comparison))
    else:
        print_comparison(results(), comparison)
        if len(comparison.grid.cells) > 1:
            results().print(verdict(comparison.results), markup=False, soft_wrap=True)
    complete = kept(lambda: write_page(grid, comparison)) and not comparison.unwritten
    if comparison.interrupted:
        return 130
    return 0 if complete and not comparison.failed else 1


def write_page(grid: Grid, comparison: Comparison) -> None:
    """The report of a grid that writes files, beside them."""
    if grid.out is not None and any(result.out for result in comparison.results):
        tell(f"report: {write_report(grid.out)}")


def again(asked: Asked, given: Collection[str]) -> Asked:
    """What was asked for when the grid that shall go on was begun; another option now is refused.

    Its runs may go on with another number of workers, and then keep their global batch.
    """
    assert asked.resume is not None, "there is a folder to continue with"
    grid = read_grid(asked.resume)
    before = grid["asked"]
    if not before:
        raise ConfigurationError(
            f"the grid in {str(asked.resume)!r} was begun in Python: "
            f"continue with the same call of geartrain.compare and "
            "resume=True"
        )
    now = asked.kept()
    if "ranks" in given and asked.ranks != before["ranks"]:
        batch = before["batch"] or SAMPLES_PER_WORKER * max(numbers(before["ranks"]))
        before = {**before, "ranks": asked.ranks, "batch": batch, "resized_from": before["ranks"]}
    different = [
        f"--{name.replace('_', '-')} {now[name]}, there {'nothing' if before.get(name) is None else before[name]}"
        for name in now
        if name in given and now[name] != before.get(name)
    ]
    if asked.out is not None and asked.out.resolve() != asked.resume.resolve():
        different.append(f"--out {asked.out}, there {asked.resume}")
    if different:
        raise ConfigurationError(
            f"the grid in {str(asked.resume)!r} was started with other options: {'; '.join(different)}\n"
            f"  continue with --resume {asked.resume} alone, or start a new one in another folder"
        )
    there = {name: before.get(name, value) for name, value in now.items()}
    return replace(asked, **there, out=asked.resume)


def build(asked: Asked) -> Grid:
    """The grid that was asked for; ConfigurationError when it cannot be."""
    course = Course(
        steps=asked.steps,
        seed=asked.seed,
        target_loss=asked.target_loss,
        target_metric=asked.target_metric,
        evaluate_every=asked.evaluate_every,
        charge_evaluation=asked.charge_evaluation,
        checkpoint_every=asked.checkpoint_every,
        out=asked.out,
        resume=asked.resume is not None,
        jobs=asked.jobs,
        patience=asked.timeout,
        max_restarts=asked.max_restarts,
        resized_from=numbers(asked.resized_from) if asked.resized_from else (),
        asked=asked.kept(),
    )
    return grid_of(lambda: _runs(asked), course)


def _runs(asked: Asked) -> list[Run]:
    return runs(
        task=asked.task,
        workload=asked.workload,
        strategies=asked.strategies,
        cluster=asked.cluster,
        workers=numbers(asked.ranks),
        batch=asked.batch,
        engine=asked.engine,
        compute=asked.compute,
        shares=asked.batch_split,
    )
