"""The `geartrain check` command."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from geartrain.cli.flags import JsonFlag
from geartrain.cli.output import output_to_stderr, print_json, stdout_console
from geartrain.common.errors import ConfigurationError

HELP_EPILOG = (
    "Examples:\n\n"
    "geartrain check --workers 4 train.py --epochs 2\n\n"
    "geartrain check --ignore no-reshuffle --json -m my_package.train\n\n"
    "geartrain check --task my_task.py:task --strategies ddp,fsdp,pipeline"
)


def check(
    script: Annotated[
        str | None, typer.Argument(metavar="[SCRIPT]", help="A Python file written for torchrun.", show_default=False)
    ] = None,
    args: Annotated[
        list[str] | None, typer.Argument(metavar="[ARGS]...", help="Arguments of the script.", show_default=False)
    ] = None,
    module: Annotated[
        bool, typer.Option("-m", "--module", help="SCRIPT is the name of a module, as after python -m.")
    ] = False,
    ignore: Annotated[
        list[str] | None,
        typer.Option(metavar="LIST", help="A script's findings to suppress: RULE or RULE:TENSOR, comma-separated."),
    ] = None,
    task: Annotated[
        str | None, typer.Option(metavar="NAME", help="A task (geartrain tasks, or FILE.py:NAME). (default: digits)")
    ] = None,
    strategies: Annotated[
        str | None, typer.Option(metavar="LIST", help="Strategies, comma-separated. (default: ddp)")
    ] = None,
    workers: Annotated[int, typer.Option(metavar="N", help="Number of workers; servers are extra.")] = 2,
    batch: Annotated[int | None, typer.Option(metavar="N", help="Global batch size. (default: 8 per worker)")] = None,
    steps: Annotated[
        int | None, typer.Option(metavar="N", help="Steps per run. (default: up to 100 for a script, 6 for a task)")
    ] = None,
    seed: Annotated[int, typer.Option(metavar="N", help="Seed of the weights and the data.")] = 0,
    cluster: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="The simulated cluster. (default: dgx-h100 for a script, else ethernet-10g)"),
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Find silent errors in a torchrun script, or check that strategies train a task correctly.

    Options go before SCRIPT. Exit code 1 if a problem is found or a run fails, 2 if the request is invalid.
    """
    task_options = _drop_unset_options(task=task, strategies=strategies, batch=batch)
    script_options = _drop_unset_options(module=module or None, ignore=ignore or None)
    if script is not None and task_options:
        raise ConfigurationError(
            f"--{next(iter(task_options))} does not apply to a script; put the script's own options after {script}"
        )
    if script is None and script_options:
        raise ConfigurationError(f"--{next(iter(script_options))} needs a script, as in: geartrain check train.py")
    from geartrain.cli.startup import import_torch_with_gc_paused

    import_torch_with_gc_paused()
    from geartrain.report.result import Result, print_display_items
    from geartrain.run.conformance.check import check as check_task
    from geartrain.scripts.check.check import check_script

    options = _drop_unset_options(workers=workers, steps=steps, seed=seed, cluster=cluster)
    report: Result
    if script is None:
        report = check_task(**task_options, **options, progress=True)
    else:
        with output_to_stderr():  # the script's subprocesses must not corrupt the JSON
            report = check_script(script, args or (), **script_options, **options)
    if as_json:
        print_json(report.as_json())
    else:
        print_display_items(stdout_console(), report.display_items())
    raise typer.Exit(0 if report else 1)


def _drop_unset_options(**options: object) -> dict[str, Any]:
    return {name: value for name, value in options.items() if value is not None}
