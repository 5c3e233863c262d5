"""The `geartrain check` command for strategies and tasks."""

from __future__ import annotations

from typing import Annotated, NoReturn

import typer

from geartrain.cli.command import CommandSpec
from geartrain.cli.flags import JsonFlag, TimeoutFlag, drop_unset
from geartrain.cli.output import output_to_stderr, print_result
from geartrain.cli.startup import import_at_startup

HELP_EPILOG = "Examples:\n\ngeartrain check --task my_task.py:task --strategies ddp,fsdp,pipeline"

TaskFlag = Annotated[
    str | None, typer.Option(metavar="NAME", help="A task (geartrain list tasks, or FILE.py:NAME). (default: digits)")
]
StrategiesFlag = Annotated[str | None, typer.Option(metavar="LIST", help="Strategies, comma-separated. (default: ddp)")]
BatchFlag = Annotated[int | None, typer.Option(metavar="N", help="Global batch size. (default: 8 per worker)")]
SeedFlag = Annotated[int, typer.Option(metavar="N", help="Seed of the weights and the data.")]


def check(
    task: TaskFlag = None,
    strategies: StrategiesFlag = None,
    workers: Annotated[
        int | None, typer.Option(metavar="N", help="Number of workers; servers are extra. (default: 2)")
    ] = None,
    batch: BatchFlag = None,
    steps: Annotated[
        int | None, typer.Option(metavar="N", help="Steps per run; periodic strategies get two periods. (default: 6)")
    ] = None,
    timeout: TimeoutFlag = None,
    seed: SeedFlag = 0,
    cluster: Annotated[
        str | None, typer.Option(metavar="NAME", help="The simulated cluster. (default: ethernet-10g)")
    ] = None,
    as_json: JsonFlag = False,
) -> NoReturn:
    """Check that strategies train a task correctly.

    Exit code 1 for an error or a strategy that could not be verified, 2 if the request is invalid.
    """
    import_at_startup("geartrain.compare.conformance.check")
    from geartrain.compare.conformance.check import check_strategies

    options = drop_unset(task=task, strategies=strategies, workers=workers, batch=batch)
    options |= drop_unset(steps=steps, timeout=timeout, seed=seed, cluster=cluster)
    with output_to_stderr():
        report = check_strategies(**options, progress=True)
    print_result(report, as_json, details=False)
    raise typer.Exit(0 if report else 1)


COMMAND = CommandSpec(
    check,
    heading="Train and compare",
    summary="Verify that a strategy trains correctly.",
    position=14,
    epilog=HELP_EPILOG,
)
