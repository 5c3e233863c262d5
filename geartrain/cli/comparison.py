"""Implements `geartrain compare`: runs each strategy, cluster and worker count, and prints the results."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from geartrain.cli.launch import run_on_rank_zero
from geartrain.cli.output import print_json, print_notes, stderr_progress, stdout_console, try_write
from geartrain.cli.resume_option import resolve_run_folder
from geartrain.cli.world_sizes import parse_worker_counts
from geartrain.common.errors import ConfigurationError
from geartrain.common.input_files import validate_data
from geartrain.models.tasks.registry import check_saved_task_is_trusted, get_task
from geartrain.report.page import write_report
from geartrain.report.result import print_display_items
from geartrain.run.compare.builder import ComparisonGridOptions, build_comparison_grid, parse_seeds
from geartrain.run.compare.compare import DEFAULT_STRATEGIES
from geartrain.run.compare.execution import run_comparison_and_close_engine
from geartrain.run.compare.grid import ComparisonGrid
from geartrain.run.compare.grid_results import num_runs
from geartrain.run.compare.learning_curves import check_plot_path, write_plot
from geartrain.run.compare.output_folder import COMPARISON_CONFIG_FILE, read_comparison_config
from geartrain.run.compare.runner import Comparison
from geartrain.run.compare.table import (
    comparison_display_items,
    failure_messages,
    lost_worker_messages,
    out_of_memory_messages,
)
from geartrain.run.config import DEFAULT_BATCH_PER_WORKER
from geartrain.run.run import Run, expand_run_grid
from geartrain.training.checkpoint.final_model import MODEL_DIR


@dataclass(frozen=True, kw_only=True)
class CompareOptions:
    """The command-line options of `geartrain compare`."""

    task: str | None
    workload: str | None
    strategies: str | None
    cluster: str
    workers: str
    engine: str
    steps: int | None
    batch: int | None
    compute: str | None
    out: Path | None
    resume: Path | None = None
    overwrite: bool = False
    checkpoint_every: int = 0
    keep_models: bool = False
    target_loss: float | None = None
    target_metric: float | None = None
    evaluate_every: int = 0
    charge_evaluation: bool = False
    jobs: int | None = None
    timeout: str | None = None
    max_restarts: int = 0
    resized_from: str | None = None
    batch_split: str | None = None
    seeds: str = "1"
    lr_scales: str | None = None
    plot: Path | None = None

    def persistent_options(self) -> dict[str, Any]:
        """Return the options that affect the results, which are saved in the output folder for `--resume`."""
        transient = ("out", "plot", "resume", "overwrite", "jobs", "timeout", "max_restarts")
        return {name: value for name, value in asdict(self).items() if name not in transient}


def compare(options: CompareOptions, as_json: bool, details: bool, explicit_flags: Collection[str] = ()) -> int:
    """Run and print the comparison, and return the exit code. Under a launcher, rank 0 drives all nodes.

    Args:
        explicit_flags: Names of the options given on the command line rather than defaulted.
    """
    return run_on_rank_zero(lambda: _compare(options, as_json, details, explicit_flags))


def _compare(options: CompareOptions, as_json: bool, details: bool, explicit_flags: Collection[str]) -> int:
    folder = resolve_run_folder(options.out, options.resume)
    if folder and options.out and not options.overwrite and not (folder / COMPARISON_CONFIG_FILE).exists():
        options = replace(options, resume=None)
    grid = grid_from_options(restore_options(options, explicit_flags) if options.resume else options)
    grid.check()
    if plot := options.plot:
        check_plot_path(plot)
        if grid.meta:
            raise ConfigurationError("--plot draws the loss, which a workload does not have; give --task")
    with stderr_progress(num_runs(grid)) as progress:
        comparison = run_comparison_and_close_engine(grid, progress)
    if as_json:
        print_json([result.as_json() | comparison.seed_statistics(result) for result in comparison.results])
        print_notes(
            *failure_messages(comparison), *lost_worker_messages(comparison), *out_of_memory_messages(comparison)
        )
    else:
        print_display_items(stdout_console(), comparison_display_items(comparison, details))
    print_notes(*comparison.footnotes(details or as_json))
    write_ok = try_write(lambda: write_html_report(grid, comparison)) and not comparison.write_errors
    if plot and any(all(run.loss_curve for run in trial.runs) for trial in comparison.best_lr_seed_groups):
        write_ok &= try_write(lambda: _write_figure(comparison, plot))
    if grid.keep_models and grid.out and any(grid.out.glob(f"*/{MODEL_DIR}")):
        print_notes(f"weights: {grid.out / '*' / MODEL_DIR}")
    if comparison.interrupted:
        return 130
    return 0 if write_ok and not (comparison.failed or comparison.baseline_failed) else 1


def _write_figure(comparison: Comparison, path: Path) -> None:
    targets = comparison.grid.targets
    shows_metric = targets and targets.metric is not None and any(run.evaluations for run in comparison.results)
    write_plot(comparison.plot(y="metric" if shows_metric else "loss"), path)
    print_notes(f"figure: {path}")


def write_html_report(grid: ComparisonGrid, comparison: Comparison) -> None:
    """Write the comparison's HTML report into its output folder, if it has one."""
    if grid.out is not None and any(result.out for result in comparison.results):
        print_notes(f"report: {write_report(grid.out)}")


def restore_options(options: CompareOptions, explicit_flags: Collection[str]) -> CompareOptions:
    """Load the saved options of the comparison to resume. Raises `ConfigurationError` if a flag conflicts.

    The number of workers may change, in which case the global batch size is kept. So may the number of steps, which
    the output folder checks.
    """
    assert options.resume is not None, "there is a folder to continue with"
    grid = read_comparison_config(options.resume)
    saved = grid["asked"]
    if not saved:
        raise ConfigurationError(
            f"the grid in {str(options.resume)!r} was begun in Python: "
            f"continue with the same call of geartrain.compare and "
            "resume=True"
        )
    source = repr(str(options.resume / COMPARISON_CONFIG_FILE))
    saved = validate_data(
        CompareOptions, {**saved, "out": None}, source, "description of a grid", ConfigurationError, key="asked"
    ).persistent_options()
    for name in ("task", "workload"):
        if saved[name] and name not in explicit_flags:
            check_saved_task_is_trusted(saved[name])
    current = options.persistent_options()
    if "workers" in explicit_flags and options.workers != saved["workers"]:
        task_name = options.task or saved["task"]
        batch_per_worker = get_task(task_name).batch_per_worker if task_name else DEFAULT_BATCH_PER_WORKER
        batch = saved["batch"] or batch_per_worker * max(parse_worker_counts(saved["workers"]))
        saved = {**saved, "workers": options.workers, "batch": batch, "resized_from": saved["workers"]}
    if "steps" in explicit_flags:
        saved = {**saved, "steps": options.steps}
    conflicts = [
        f"--{name.replace('_', '-')} {current[name]}, there {'nothing' if saved.get(name) is None else saved[name]}"
        for name in current
        if name in explicit_flags and current[name] != saved.get(name)
    ]
    if conflicts:
        raise ConfigurationError(
            f"the grid in {str(options.resume)!r} was started with other options: {'; '.join(conflicts)}\n"
            "  leave these options out to resume it, or start a new one in another folder"
        )
    restored = {name: saved.get(name, value) for name, value in current.items()}
    return replace(options, **restored, out=options.resume)


def grid_from_options(options: CompareOptions) -> ComparisonGrid:
    """Build the grid of runs to compare from the CLI options. Raises `ConfigurationError` if they are invalid."""
    grid_options = ComparisonGridOptions(
        steps=options.steps,
        seeds=parse_seeds(options.seeds),
        lr_scales=options.lr_scales,
        target_loss=options.target_loss,
        target_metric=options.target_metric,
        evaluate_every=options.evaluate_every,
        charge_evaluation=options.charge_evaluation,
        checkpoint_every=options.checkpoint_every,
        keep_models=options.keep_models,
        out=options.out,
        resume=options.resume is not None,
        overwrite=options.overwrite,
        jobs=options.jobs,
        timeout=options.timeout,
        max_restarts=options.max_restarts,
        resized_from=parse_worker_counts(options.resized_from) if options.resized_from else (),
        cli_options=options.persistent_options(),
    )
    return build_comparison_grid(lambda: _runs_from_options(options), grid_options)


def _runs_from_options(options: CompareOptions) -> list[Run]:
    return expand_run_grid(
        task=options.task,
        workload=options.workload,
        strategies=options.strategies,
        general_defaults=DEFAULT_STRATEGIES,
        cluster=options.cluster,
        workers=parse_worker_counts(options.workers),
        batch=options.batch,
        engine=options.engine,
        compute=options.compute,
        batch_split=options.batch_split,
    )
