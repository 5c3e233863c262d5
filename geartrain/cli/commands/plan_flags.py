"""The flags of `geartrain plan`; what it does stands in `geartrain.cli.commands.plan`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from geartrain.cli.commands.predict_flags import Compute, Json, Task, Workload

EPILOG = (
    "Examples:\n\n"
    "geartrain plan --workload gpt2-xl --cluster dgx-a100 --ranks 64\n\n"
    "geartrain plan --workload resnet50 --cluster ethernet-10g --ranks 16 --batch 512 --out runs/plan\n\n"
    "geartrain plan --workload vgg16 --cluster ethernet-1g --ranks 32 --min-efficiency 0.8 --statistics runs/digits"
)


def plan(
    workload: Workload = None,
    task: Task = None,
    cluster: Annotated[
        str, typer.Option(metavar="NAME|FILE", help="A preset (geartrain clusters) or a TOML file.")
    ] = "ethernet-10g",
    ranks: Annotated[int, typer.Option(metavar="N", help="Largest number of workers; servers are extra.")] = 8,
    batch: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="Global batch size, over all workers. (default: chosen by the plan; for a task, 32 per worker)",
            show_default=False,
        ),
    ] = None,
    min_efficiency: Annotated[
        float,
        typer.Option(metavar="X", help="Lowest accepted scaling efficiency, 0 to 1: fewer workers are used if needed."),
    ] = 0.0,
    statistics: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            help="Also consider strategies that change learning, with the steps to a target measured in DIR, a folder "
            "of compare --target-loss (or --target-metric) --out.",
        ),
    ] = None,
    compute: Compute = None,
    out: Annotated[
        Path | None, typer.Option(metavar="DIR", help="Write plan.py, plan.toml, plan.sh and plan.json there.")
    ] = None,
    as_json: Json = False,
) -> None:
    """Choose strategy, batch size, workers, servers and settings for a model on a cluster, and explain why.

    Exit code 2 if the request is invalid, or nothing fits into memory.
    """
    from geartrain.api.plan import ask
    from geartrain.cli.commands.plan import plan as run_plan

    asked, names = ask(
        workload=workload,
        task=task,
        cluster=cluster,
        workers=ranks,
        batch=batch,
        efficiency=min_efficiency,
        statistics=statistics,
        compute=compute,
    )
    raise typer.Exit(run_plan(asked, names, out, as_json))
