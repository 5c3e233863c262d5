"""Defines the CLI commands and their flags. The implementations are in `geartrain.cli.commands`.

Modules that load torch are imported only when a command runs, so that `--help` is fast. A test pins the list of
commands and flags.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from geartrain.cli.commands import calibrate, check, plan, predict, sweep, train
from geartrain.cli.errors import CommandGroup
from geartrain.cli.help_layout import GroupedHelpCommand
from geartrain.cli.output import DetailsFlag, JsonFlag, OverwriteFlag
from geartrain.common.usercode.trust_policy import allow_code_from_data_files

app = typer.Typer(
    cls=CommandGroup,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    help="Train, compare, plan and check distributed PyTorch jobs, on real or simulated clusters.",
    epilog="`geartrain COMMAND --help` shows the options of a command, with examples.",
)

# Everything after the script name is passed to the script, even if it looks like one of our flags.
_SCRIPT_CONTEXT_SETTINGS = {"allow_interspersed_args": False}

TrustFlag = Annotated[
    bool,
    typer.Option("--trust", help="Allow DIR's files to run the Python code that they name. Only for files you trust."),
]
TraceFileFlag = Annotated[
    Path | None,
    typer.Option("--trace", metavar="FILE", help="Write a Chrome trace (.json or .json.gz) for ui.perfetto.dev."),
]
TimeoutFlag = Annotated[
    str | None,
    typer.Option(
        metavar="TIME",
        help='End a run that makes no progress for this long, e.g. "5 min". Computing and receiving count as progress. '
        '(default: "8 s")',
        show_default=False,
    ),
]
MaxRestartsFlag = Annotated[
    int,
    typer.Option(
        metavar="N",
        help="Restart all processes up to N times when one fails; training resumes from its last checkpoint.",
    ),
]
ScriptPathArgument = Annotated[
    str, typer.Argument(metavar="SCRIPT", help="A Python file written for torchrun.", show_default=False)
]
Module = Annotated[
    bool, typer.Option("-m", "--module", help="SCRIPT is the name of a module, as after python -m.", show_default=False)
]
ScriptArguments = Annotated[
    list[str] | None,
    typer.Argument(metavar="[ARGS]...", help="Arguments of the script.", show_default=False),
]


@app.callback(invoke_without_command=True)
def _print_version_or_help(
    context: typer.Context,
    version: Annotated[bool, typer.Option("--version", help="Print the version.", is_eager=True)] = False,
) -> None:
    if version:
        from geartrain import __version__

        typer.echo(f"geartrain {__version__}")
        raise typer.Exit
    if context.invoked_subcommand is None:
        typer.echo(context.get_help())
        raise typer.Exit(2)


@app.command(
    epilog=(
        "Examples:\n\n"
        "geartrain compare --task my_task.py:task --cluster ethernet-1g --ranks 4 --strategies ddp,local_sgd,powersgd "
        "--target-metric 0.9 --seeds 3 --plot accuracy.pdf --keep-models --out runs/a\n\n"
        "geartrain compare --task digits --engine real --ranks 2,4 --steps 100\n\n"
        "geartrain compare --resume runs/a --trust --plot accuracy.pdf\n\n"
        "geartrain compare --workload resnet50 --cluster ethernet-1g,ethernet-10g "
        "--strategies parameter_server:servers=4,overlap=true,ddp:exchange=ring\n\n"
        "A strategy is NAME or NAME:KEY=VALUE,KEY=VALUE; between commas, an item with = and no : before it belongs to "
        "the strategy on its left. `geartrain strategies` lists the names."
    )
)
def compare(
    context: typer.Context,
    task: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="Train a task on real data (geartrain tasks, or FILE.py:NAME)."),
    ] = None,
    workload: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="Simulate a built-in model, timing only (geartrain workloads)."),
    ] = None,
    strategies: Annotated[
        str | None,
        typer.Option(
            metavar="LIST",
            help="Strategies, comma-separated. (default: parameter_server, peer_to_peer and ddp, or those "
            "of a specialized task)",
        ),
    ] = None,
    cluster: Annotated[
        str,
        typer.Option(metavar="LIST", help="Comma-separated presets (geartrain clusters), TOML or nccl-tests files."),
    ] = "local",
    ranks: Annotated[
        str, typer.Option(metavar="LIST", help="Numbers of workers, comma-separated; servers are extra.")
    ] = "2,4",
    engine: Annotated[
        str,
        typer.Option(
            metavar="real|simulated|emulated",
            help="simulated: any cluster, in virtual time; real: processes here; emulated: the same, with the "
            "cluster's bandwidth and latency.",
        ),
    ] = "simulated",
    steps: Annotated[
        int | None,
        typer.Option(
            metavar="N", help="Training steps. (default: 50 for a task, up to 500 with a target; 3 for a workload)"
        ),
    ] = None,
    batch: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="Global batch size, over all workers; the same in all runs. (default: 32 per worker)",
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
    plot: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Draw the loss or --target-metric against time as .pdf, .png or .svg."),
    ] = None,
    compute: Annotated[
        str | None,
        typer.Option(
            metavar="MODEL",
            help='How compute time is estimated: fitted, roofline, measured, "constant:10 us" per op, table:FILE, '
            "profile:FILE. "
            "(default: measured for a task on cluster local, fitted otherwise)",
        ),
    ] = None,
    batch_split: predict.BatchSplitFlag = None,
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
            help="Save each run's model in --out: the one that met --target-metric, or else the final one.",
        ),
    ] = False,
    target_loss: Annotated[
        float | None, typer.Option(metavar="X", help="Stop a run when its loss (mean of 10 steps) is X or lower.")
    ] = None,
    target_metric: Annotated[
        float | None,
        typer.Option(metavar="X", help="Stop a run when its metric is X or better (see --evaluate-every)."),
    ] = None,
    evaluate_every: Annotated[
        int,
        typer.Option(
            metavar="N",
            help="Evaluate the model every N steps, on worker 0. (default: 10 with --target-metric, else at the end)",
            show_default=False,
        ),
    ] = 0,
    charge_evaluation: Annotated[
        bool, typer.Option("--charge-evaluation", help="Count evaluation time as training time.")
    ] = False,
    jobs: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="Number of simulated runs at the same time. (default: as many as this machine has cores)",
            show_default=False,
        ),
    ] = None,
    overwrite: OverwriteFlag = False,
    trust: TrustFlag = False,
    timeout: TimeoutFlag = None,
    max_restarts: MaxRestartsFlag = 0,
    details: DetailsFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Compare training strategies on one or more clusters, with different numbers of workers.

    Exit code 1 if a run failed (the others continue), 2 if the request is invalid, 130 after Ctrl-C.
    """
    from geartrain.cli.startup import import_torch_with_gc_paused

    import_torch_with_gc_paused()
    from geartrain.cli.commands.compare import CompareOptions
    from geartrain.cli.commands.compare import compare as run_comparison

    options = CompareOptions(
        task=task,
        workload=workload,
        strategies=strategies,
        cluster=cluster,
        ranks=ranks,
        engine=engine,
        steps=steps,
        batch=batch,
        seeds=seeds,
        lr_scales=lr_scales,
        plot=plot,
        compute=compute,
        out=out,
        resume=resume,
        overwrite=overwrite,
        checkpoint_every=checkpoint_every,
        keep_models=keep_models,
        target_loss=target_loss,
        target_metric=target_metric,
        evaluate_every=evaluate_every,
        charge_evaluation=charge_evaluation,
        jobs=jobs,
        timeout=timeout,
        max_restarts=max_restarts,
        batch_split=batch_split,
    )
    with allow_code_from_data_files(trust):
        raise typer.Exit(run_comparison(options, as_json, details, _explicit_parameters(context)))


@app.command(
    context_settings=_SCRIPT_CONTEXT_SETTINGS,
    epilog=(
        "Examples:\n\n"
        "geartrain simulate --cluster ethernet-10g --ranks 8 train.py --epochs 2\n\n"
        "geartrain simulate --shapes-only --gpu h100 --ranks 128 train.py\n\n"
        "geartrain simulate --ranks 4 --trace run.json.gz train.py"
    ),
)
def simulate(
    script: ScriptPathArgument,
    args: ScriptArguments = None,
    cluster: Annotated[
        str | None,
        typer.Option(
            metavar="NAME|FILE", help="A preset (geartrain clusters), TOML or nccl-tests file. (default: local)"
        ),
    ] = None,
    gpu: Annotated[
        str | None, typer.Option(metavar="NAME", help="Instead of --cluster: typical servers of this GPU, like h100.")
    ] = None,
    ranks: Annotated[int, typer.Option(metavar="N", help="Number of ranks.")] = 4,
    shapes_only: Annotated[
        bool, typer.Option("--shapes-only", help="Full size: large tensors hold no data. Runs 3 steps by default.")
    ] = False,
    share_ranks: Annotated[
        bool,
        typer.Option(
            "--share-ranks/--no-share-ranks",
            help="With --shapes-only, equivalent ranks share a process.",
            show_default=False,
        ),
    ] = True,
    steps: Annotated[int | None, typer.Option(metavar="N", help="Stop the script after N optimizer steps.")] = None,
    trace: TraceFileFlag = None,
    overwrite: OverwriteFlag = False,
    compute: Annotated[
        str,
        typer.Option(
            metavar="MODEL",
            help='How compute time is estimated: fitted, roofline, "constant:10 us", table:FILE, profile:FILE.',
        ),
    ] = "fitted",
    real_clock: Annotated[
        bool, typer.Option("--real-clock", help="Keep time.time() and sleep() real in the script.")
    ] = False,
    seed: Annotated[
        int | None,
        typer.Option(metavar="N", help="Random seed. (default: a new one each time)"),
    ] = None,
    repeatable: Annotated[
        bool, typer.Option("--repeatable", help="Give the same times in every run: measure no host work, fix the seed.")
    ] = False,
    module: Module = False,
    fake_cuda: Annotated[
        bool,
        typer.Option(
            "--fake-cuda/--no-fake-cuda",
            help="Give the script the cluster's GPUs, computed on the CPU. The host's GPUs are never used.",
            show_default=False,
        ),
    ] = True,
    details: DetailsFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Run a torchrun script on a simulated cluster, and show where its time goes.

    Training is real; only time is simulated. Options go before SCRIPT.
    """
    from geartrain.cli.commands import run_script

    raise typer.Exit(
        run_script.simulate(
            script,
            args or [],
            cluster=cluster,
            ranks=ranks,
            compute=compute,
            real_clock=real_clock,
            repeatable=repeatable,
            seed=seed,
            module=module,
            fake_cuda=fake_cuda,
            shapes_only=shapes_only,
            share_ranks=share_ranks,
            gpu=gpu,
            steps=steps,
            trace=trace,
            overwrite=overwrite,
            as_json=as_json,
            details=details,
        )
    )


@app.command(
    context_settings=_SCRIPT_CONTEXT_SETTINGS,
    epilog=(
        "Examples:\n\n"
        "geartrain emulate --cluster slow-link.toml --ranks 4 train.py --epochs 2\n\n"
        "geartrain emulate --clean"
    ),
)
def emulate(
    script: Annotated[
        str | None, typer.Argument(metavar="[SCRIPT]", help="A Python file written for torchrun.", show_default=False)
    ] = None,
    args: ScriptArguments = None,
    cluster: Annotated[
        str, typer.Option(metavar="NAME|FILE", help="A preset (geartrain clusters), TOML or nccl-tests file.")
    ] = "ethernet-1g",
    ranks: Annotated[int, typer.Option(metavar="N", help="Number of ranks.")] = 4,
    trace: TraceFileFlag = None,
    overwrite: OverwriteFlag = False,
    compute: Annotated[
        str | None,
        typer.Option(
            metavar="MODEL",
            help="Sleep for what computing would take on the cluster's devices: fitted, roofline, "
            '"constant:10 us" per operation, table:FILE, profile:FILE. (default: it takes what this machine takes)',
        ),
    ] = None,
    torchrun: Annotated[
        bool, typer.Option("--torchrun", help="Start the ranks with torchrun on each node; slower than the default.")
    ] = False,
    clean: Annotated[
        bool,
        typer.Option("--clean", help="Remove processes and networks left by crashed runs, then run SCRIPT if given."),
    ] = False,
    timeout: TimeoutFlag = None,
    details: DetailsFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Run a torchrun script as real processes on this machine, with the cluster's bandwidth and latency.

    Linux only; needs root, or the right to create user namespaces. Options go before SCRIPT.
    """
    from geartrain.cli.commands import emulate as emulating

    raise typer.Exit(
        emulating.emulate(
            script,
            args or [],
            cluster=cluster,
            ranks=ranks,
            compute=compute,
            torchrun=torchrun,
            clean=clean,
            timeout=timeout,
            trace=trace,
            overwrite=overwrite,
            as_json=as_json,
            details=details,
        )
    )


@app.command(
    context_settings=_SCRIPT_CONTEXT_SETTINGS,
    epilog=(
        "Examples:\n\ngeartrain run --ranks 2 train.py --epochs 2\n\ngeartrain run --ranks 4 --max-restarts 3 train.py"
    ),
)
def run(
    script: ScriptPathArgument,
    args: ScriptArguments = None,
    ranks: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="Number of processes. (default: 2, or all that the launcher started)",
            show_default=False,
        ),
    ] = None,
    trace: TraceFileFlag = None,
    overwrite: OverwriteFlag = False,
    module: Module = False,
    timeout: TimeoutFlag = None,
    max_restarts: MaxRestartsFlag = 0,
    details: DetailsFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Run a torchrun script on this machine, and show where its time goes. Options go before SCRIPT."""
    from geartrain.cli.commands import run_script

    raise typer.Exit(
        run_script.run(
            script,
            args or [],
            ranks=ranks,
            module=module,
            trace=trace,
            overwrite=overwrite,
            timeout=timeout,
            max_restarts=max_restarts,
            as_json=as_json,
            details=details,
        )
    )


@app.command(
    epilog=(
        "Examples:\n\n"
        "geartrain validate --quick\n\n"
        "geartrain validate --only network,hw-scaling\n\n"
        "geartrain validate --out runs/validation\n\n"
        "geartrain validate --resume runs/validation"
    )
)
def validate(
    quick: Annotated[
        bool, typer.Option("--quick", help="Run a small part of the checks, in about two minutes.")
    ] = False,
    only: Annotated[
        str | None,
        typer.Option(
            metavar="LIST",
            help="Sections (network, published, emulated, real) or papers with figures (hw-scaling) between commas. "
            "(default: all sections)",
        ),
    ] = None,
    files: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            help="Folder with the grid and the published figures. (default: those that come with geartrain)",
        ),
    ] = None,
    runs: Annotated[
        Path | None,
        typer.Option(metavar="FILE.csv", help="Score predictions against a table of measured GPU runs instead."),
    ] = None,
    out: Annotated[
        Path | None, typer.Option(metavar="DIR", help="Write validation.json and the files of every run there.")
    ] = None,
    resume: Annotated[
        Path | None,
        typer.Option(metavar="[DIR]", help="Resume the validation in DIR, or in --out; finished runs are kept."),
    ] = None,
    overwrite: OverwriteFlag = False,
    trust: TrustFlag = False,
    details: DetailsFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Measure how accurate predictions are: against emulated runs, real runs and published results.

    Exit code 0 if all accuracy targets are met, 1 if one is missed, 2 if the request is invalid.
    """
    from geartrain.cli.commands.validate import ValidateOptions
    from geartrain.cli.commands.validate import validate as run_validation

    options = ValidateOptions(
        quick=quick, only=only, files=files, runs=runs, out=out, resume=resume, overwrite=overwrite
    )
    with allow_code_from_data_files(trust):
        raise typer.Exit(run_validation(options, as_json, details))


@app.command(epilog="Examples:\n\ngeartrain report runs/a\n\ngeartrain report runs/real runs/simulated --out both.html")
def report(
    folders: Annotated[
        list[Path],
        typer.Argument(
            metavar="DIR...",
            help="Folders that compare --out or validate --out wrote.",
            show_default=False,
        ),
    ],
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="The page to write. (default: report.html in DIR, or here when there are several)"
        ),
    ] = None,
    overwrite: OverwriteFlag = False,
) -> None:
    """Make an HTML page of finished runs: the winner, tables, figures and timelines. Prints its path."""
    from geartrain.cli.commands import report as reporting

    raise typer.Exit(reporting.report(folders, out, overwrite))


@app.command(
    epilog=(
        "Examples:\n\n"
        "geartrain export runs/a --to tensorboard:logs\n\n"
        "WANDB_MODE=offline geartrain export runs/a runs/b --to wandb:my-project"
    )
)
def export(
    folders: Annotated[
        list[Path], typer.Argument(metavar="DIR...", help="Folders that compare --out wrote.", show_default=False)
    ],
    to: Annotated[
        str,
        typer.Option(
            metavar="KIND:TARGET",
            help="tensorboard:FOLDER, wandb:PROJECT, mlflow:EXPERIMENT, csv:FOLDER or parquet:FOLDER.",
            show_default=False,
        ),
    ],
    overwrite: OverwriteFlag = False,
) -> None:
    """Send finished runs to an experiment tracker, or write them as tables. Prints their names."""
    from geartrain.report import trackers

    for name in trackers.export(folders, to, overwrite=overwrite):
        typer.echo(name)


app.command(epilog=check.HELP_EPILOG, context_settings=_SCRIPT_CONTEXT_SETTINGS)(check.check)
app.command(epilog=train.HELP_EPILOG)(train.train)
app.command(epilog=predict.HELP_EPILOG)(predict.predict)
app.command(epilog=sweep.HELP_EPILOG)(sweep.sweep)
app.command(epilog=plan.HELP_EPILOG)(plan.plan)
app.command(epilog=calibrate.HELP_EPILOG)(calibrate.calibrate)


@app.command(epilog="Examples:\n\ngeartrain strategies\n\ngeartrain strategies parameter_server:servers=4")
def strategies(
    name: Annotated[
        str | None,
        typer.Argument(
            metavar="[NAME[:KEY=VALUE,...]]",
            help="Show one strategy: its update rule, costs, options and paper.",
            show_default=False,
        ),
    ] = None,
    details: DetailsFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """List all strategies, or show what one does, what it costs and when to use it."""
    if name is None:
        _print_list("strategies", as_json, details)
        return
    from geartrain.cli.commands.show_strategy import show_strategy

    show_strategy(name, as_json, details)


@app.command(epilog="Examples:\n\ngeartrain clusters\n\ngeartrain clusters ethernet-10g\n\ngeartrain clusters t4")
def clusters(
    name: Annotated[
        str | None,
        typer.Argument(
            metavar="[NAME|FILE]",
            help="Show the constants of one cluster or device, and their sources.",
            show_default=False,
        ),
    ] = None,
    details: DetailsFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """List the built-in clusters and devices, or show the constants of one and their sources."""
    if name is None:
        _print_list("clusters", as_json, details)
        return
    from geartrain.cli.commands.show_cluster import show_cluster

    show_cluster(name, as_json, details)


@app.command(
    epilog=(
        "Examples:\n\n"
        "torchrun --nnodes 2 --nproc-per-node 1 --rdzv-backend c10d --rdzv-endpoint node-0 -m geartrain doctor\n\n"
        "srun --ntasks-per-node 1 geartrain doctor"
    )
)
def doctor(as_json: JsonFlag = False) -> None:
    """Check the machines of a launch: interfaces, ports, versions, clocks, and the bandwidth between all pairs.

    Start it with your launcher, once on each machine. Exit code 1 when something is wrong.
    """
    from geartrain.cli.commands import doctor as examining

    raise typer.Exit(examining.doctor(as_json))


@app.command()
def tasks(details: DetailsFlag = False, as_json: JsonFlag = False) -> None:
    """List the tasks: models that train on real data."""
    _print_list("tasks", as_json, details)


@app.command()
def workloads(details: DetailsFlag = False, as_json: JsonFlag = False) -> None:
    """List the workloads: models that are simulated for timing only, without training."""
    _print_list("workloads", as_json, details)


for _command in app.registered_commands:
    _command.cls = GroupedHelpCommand


def _explicit_parameters(context: typer.Context) -> frozenset[str]:
    """Return the names of the parameters given explicitly on the command line."""
    sources = {name: context.get_parameter_source(name) for name in context.params}
    return frozenset(name for name, source in sources.items() if source and source.name == "COMMANDLINE")


def _print_list(kind: str, as_json: bool, details: bool) -> None:
    from geartrain.cli.commands.list_builtins import print_builtin_list

    print_builtin_list(kind, as_json, details)
