"""The `geartrain compare` command."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from geartrain.cli.command import CommandSpec
from geartrain.cli.commands.run import run_own_command
from geartrain.cli.errors import ARGUMENTS_KEY, reject_engine_under_launcher, run_and_report
from geartrain.cli.flags import (
    BatchSplitFlag,
    ComputeModelFlag,
    DetailsFlag,
    DeviceFlag,
    JsonFlag,
    LogEveryFlag,
    LogToFlag,
    NodesFlag,
    OverwriteFlag,
    TimeoutFlag,
    TrustFlag,
    given_parameters,
)
from geartrain.cli.output import print_json, print_notes, stdout_console, try_write
from geartrain.cli.resume_option import resolve_run_folder
from geartrain.cli.search import search_from_flags, show_search
from geartrain.cli.startup import import_at_startup
from geartrain.cli.world_sizes import parse_batch_sizes, parse_worker_counts
from geartrain.common.errors import ConfigurationError
from geartrain.common.usercode.trust_policy import allow_code_from_data_files

if TYPE_CHECKING:
    from geartrain.compare.comparison import Comparison

HELP_EPILOG = (
    "Examples:\n\n"
    "geartrain compare --search --task digits --cluster ethernet-100m --workers 4 --target-metric 0.9\n\n"
    "geartrain compare ddp local_sgd:period=4 --task my_task.py:task --cluster ethernet-1g --workers 4 "
    "--target-metric 0.9 --seeds 3 --plot accuracy.pdf --keep-models --out runs/a\n\n"
    "geartrain compare ring powersgd --task digits --cluster ethernet-1g,ethernet-10g --workers 4 "
    "--target-metric 0.9 --seeds 3 --plot bandwidth.pdf\n\n"
    "geartrain compare ps ring --workload resnet50 --cluster ethernet-10g --workers 2,4,8 --plot scaling.pdf\n\n"
    "geartrain compare --task digits --engine real --workers 2,4 --steps 100\n\n"
    "geartrain compare --pool ddp gear diloco --task digits --steps 100 --out runs/mine\n\n"
    "geartrain compare --resume runs/a --trust --plot accuracy.pdf"
)


def compare(
    context: typer.Context,
    names: Annotated[
        list[str] | None,
        typer.Argument(metavar="[STRATEGY...]", help="The strategies (geartrain list strategies).", show_default=False),
    ] = None,
    task: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="Train a task on real data (geartrain list tasks, or FILE.py:NAME)."),
    ] = None,
    workload: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="Simulate a built-in model, timing only (geartrain list workloads)."),
    ] = None,
    strategies: Annotated[
        str | None,
        typer.Option(
            metavar="LIST",
            help="The strategies, comma-separated. (default: ps,p2p,ddp, or those of a specialized task)",
        ),
    ] = None,
    search: Annotated[
        bool,
        typer.Option(
            "--search",
            help="Race the strategies (default: all), their options, batch sizes and learning rates to the target "
            "(default: what ddp reaches), and write a config for train. "
            "It defaults to 4 workers, 3 seeds and --out runs/search.",
        ),
    ] = False,
    budget: Annotated[
        str | None,
        typer.Option(metavar="N|TIME", help='Cost of that race, in trainings of ddp or like "30 min". (default: 25)'),
    ] = None,
    cluster: Annotated[
        str,
        typer.Option(metavar="LIST", help="Comma-separated presets (geartrain list clusters) or TOML files."),
    ] = "local",
    workers: Annotated[
        str | None,
        typer.Option(
            metavar="LIST", help="Numbers of workers, comma-separated; servers are extra. (default: 2,4, if they fit)"
        ),
    ] = None,
    engine: Annotated[
        str,
        typer.Option(
            metavar="real|simulated|emulated",
            help="simulated: any cluster, in virtual time; real: processes here; emulated: the same, with the "
            "cluster's bandwidth and latency.",
        ),
    ] = "simulated",
    pool: Annotated[
        bool, typer.Option("--pool", help="Measure on the machines of your pool, and predict for their links.")
    ] = False,
    nodes: NodesFlag = None,
    steps: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="Training steps. With a target, a run that could still win continues for equal time, up to 10 N. "
            "(default: 50 for a task; with a target, its schedule or 500; 3 for a workload)",
        ),
    ] = None,
    batch: Annotated[
        str | None,
        typer.Option(
            metavar="N|LIST",
            help="Global batch size, over all workers. With a target, try several; report each strategy's best. "
            "(default: 32 per worker)",
        ),
    ] = None,
    seeds: Annotated[
        str,
        typer.Option(
            metavar="N|LIST",
            help="Repeat every run with seeds 0 to N-1, and report the spread. A list names the seeds: 4,7 or, for "
            "only one, 7,",
        ),
    ] = "1",
    lr_scales: Annotated[
        str | None,
        typer.Option(metavar="LIST", help="Try these multiples of the learning rate; report each strategy's best."),
    ] = None,
    one_worker_budget: Annotated[
        float,
        typer.Option(
            metavar="X",
            help="With a target, spend up to X times the cost of the compared runs on tuning one worker, and about as "
            "much on the leading strategies; 0: skip both, and report no speedup.",
        ),
    ] = 1,
    plot: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Draw learning curves as .pdf, .png or .svg; or the time to target against bandwidth, if the "
            "clusters differ only in that. Several --workers add their scaling.",
        ),
    ] = None,
    compute: ComputeModelFlag = None,
    batch_split: BatchSplitFlag = None,
    out: Annotated[
        Path | None,
        typer.Option(metavar="DIR", help="Write report.html there, and a folder of logs for each run."),
    ] = None,
    resume: Annotated[
        Path | None,
        typer.Option(
            metavar="[DIR]",
            help="Resume the comparison in DIR, or in --out, with its options except --plot: finished runs are kept, "
            "others start from their last checkpoint. More --steps extend the runs that have not reached their target.",
        ),
    ] = None,
    checkpoint_every: Annotated[
        int, typer.Option(metavar="N", help="Save a checkpoint every N steps, in the --out folder; 0: never.")
    ] = 0,
    keep_models: Annotated[
        bool,
        typer.Option(
            "--keep-models",
            help="Save each run's model in --out: the one that met the target, or else the final one.",
        ),
    ] = False,
    target_loss: Annotated[
        float | None, typer.Option(metavar="X", help="Stop a run when its evaluation loss is X or lower.")
    ] = None,
    target_metric: Annotated[
        float | None,
        typer.Option(metavar="X", help="Stop a run when its metric is X or better (see --evaluate-every)."),
    ] = None,
    evaluate_every: Annotated[
        int,
        typer.Option(
            metavar="N",
            help="Evaluate the model every N steps. (default: with a target, 10 and growing; else at the end)",
            show_default=False,
        ),
    ] = 0,
    count_evaluation: Annotated[
        bool, typer.Option("--count-evaluation", help="Count evaluation time as training time.")
    ] = False,
    jobs: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="Number of simulated runs at the same time. (default: as many as this machine has cores)",
            show_default=False,
        ),
    ] = None,
    log_to: LogToFlag = None,
    log_every: LogEveryFlag = 10,
    overwrite: OverwriteFlag = False,
    trust: TrustFlag = False,
    timeout: TimeoutFlag = None,
    device: DeviceFlag = None,
    details: DetailsFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Find the strategy that trains a model fastest on a cluster, and whether it beats one worker.

    Exit code 1 if a run failed (the others continue), 2 if the request is invalid, 130 after Ctrl-C.
    """
    given = given_parameters(context)
    if pool:
        if others := given & {"workload", "search", "cluster", "engine", "compute", "jobs"}:
            raise ConfigurationError(f"--pool trains a --task on your own machines; leave out --{min(others)}")
        raise typer.Exit(run_own_command("compare", context.meta[ARGUMENTS_KEY], nodes))
    if nodes is not None:
        raise ConfigurationError("--nodes counts the machines of a pool; add --pool")
    import_at_startup("geartrain.compare.compare")
    import geartrain as gt
    from geartrain.compare.output_folder import restore_arguments
    from geartrain.compare.search.folder import is_search_folder
    from geartrain.reports.figure import check_figure_path
    from geartrain.reports.loader import GRID_FILE
    from geartrain.runtime.launch.launch import current_launch
    from geartrain.trainer.run import fixed_job

    fixed_job.use_pool_as_launcher()
    if names:
        if strategies:
            raise ConfigurationError(f"{names[0]!r} is not part of --strategies; separate its items with commas only")
        strategies = ",".join(names)
        given |= {"strategies"}
    folder = resolve_run_folder(out, resume)
    flags: dict[str, Any] = {
        "task": task,
        "workload": workload,
        "strategies": strategies,
        "cluster": cluster,
        "workers": None if workers is None else parse_worker_counts(workers),
        "batch": None if batch is None else parse_batch_sizes(batch),
        "engine": engine,
        "compute": compute,
        "batch_split": batch_split,
        "steps": steps,
        "seeds": seeds,
        "lr_scales": lr_scales,
        "one_worker_budget": one_worker_budget,
        "target_loss": target_loss,
        "target_metric": target_metric,
        "evaluate_every": evaluate_every,
        "count_evaluation": count_evaluation,
        "checkpoint_every": checkpoint_every,
        "keep_models": keep_models,
        "device": device,
        "log_to": log_to,
        "log_every": log_every,
    }
    if search or (resume is not None and is_search_folder(resume)):
        given_flags = {name: value for name, value in {**flags, "budget": budget}.items() if name in given}
        run_search = partial(search_from_flags, given_flags, folder, plot, resume is not None, overwrite, jobs, timeout)
        with allow_code_from_data_files(trust):
            raise typer.Exit(
                run_and_report(run_search, lambda found: show_search(found, plot, as_json, details), as_json)
            )
    if budget is not None:
        raise ConfigurationError("--budget limits a search; add --search")

    def resolve_arguments(starts: bool) -> dict[str, Any]:
        own = {**flags, "out": folder, "resume": resume is not None and not starts, "overwrite": overwrite}
        if fixed_job.is_in_fixed_job():
            own |= fixed_job.restart_arguments(folder, lambda folder: (folder / GRID_FILE).exists())
        if folder is not None and own["resume"]:
            saved = restore_arguments(folder, {name: flags[name] for name in flags if name in given})
            own = {"device": None, **saved, "out": folder, "resume": True, "overwrite": own["overwrite"]}
        return own

    def command() -> Comparison:
        launch = current_launch()
        # `--out DIR --resume` starts a comparison if the folder has none.
        starts = launch.on_rank_zero(lambda: out is not None and not overwrite and not (out / GRID_FILE).exists())
        if launch.is_on_pool:
            arguments = launch.on_rank_zero(lambda: resolve_arguments(starts))
        else:
            arguments = resolve_arguments(starts)
            reject_engine_under_launcher(arguments["engine"])
        if plot and launch.rank == 0:
            check_figure_path(plot, overwrite or arguments["resume"])
            if arguments.get("workload") and len(set(arguments["workers"] or ())) == 1:
                raise ConfigurationError("--plot has no loss to draw for a workload; give --task, or --workers 2,4,8")
        # Without a folder, --overwrite is meant for the figure.
        arguments["overwrite"] &= folder is not None or plot is None
        compare_with = partial(gt.compare, jobs=jobs, timeout=timeout, progress=True)
        if not launch.is_on_pool:
            return compare_with(**arguments)
        from geartrain.cli.compare_on_pool import on_measured_pool

        with on_measured_pool(arguments) as own:
            return compare_with(**own)

    with allow_code_from_data_files(trust):
        code = run_and_report(command, lambda found: _show(found, folder, plot, as_json, details), as_json, timeout)
        raise typer.Exit(code)


def _show(comparison: Comparison, folder: Path | None, plot: Path | None, as_json: bool, details: bool) -> int:
    """Print the comparison, write its page and its figure, and return the exit code."""
    import geartrain as gt
    from geartrain.common.result import print_display_items

    if as_json:
        print_json(comparison.as_json())
        print_notes(*comparison.problems())
    else:
        print_display_items(stdout_console(), comparison.main_items(details))
    print_notes(*comparison.footnotes(details or as_json))

    written = not comparison.write_errors
    if folder is not None and any(result.out for result in comparison.results):
        written &= try_write(lambda: print_notes(f"report: {gt.write_report(folder)}"))
    if plot and any(entry.runs[0].timing.step_time for entry in comparison.best_entries):
        written &= try_write(lambda: print_notes(f"figure: {comparison.plot().save(plot, overwrite=True)}"))
    if folder is not None and any(result.model_folder for result in comparison.results):
        print_notes(f"weights: {folder / '*' / 'model'}")

    if comparison.interrupted:
        return 130
    if comparison.failed or comparison.baseline_failed or not written:
        return 1
    return 0


COMMAND = CommandSpec(
    compare,
    heading="Train and compare",
    summary="Find the strategy that trains a model fastest on a cluster.",
    position=11,
    epilog=HELP_EPILOG,
)
