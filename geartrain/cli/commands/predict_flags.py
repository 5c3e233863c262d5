"""The flags of `geartrain predict`; what it does stands in `geartrain.cli.commands.predict`."""

from __future__ import annotations

from typing import Annotated

import typer

EPILOG = (
    "Examples:\n\n"
    "geartrain predict --workload bert-large --cluster ethernet-10g --ranks 1,2,8,16\n\n"
    "geartrain predict --workload resnet50 --cluster ethernet-10g,ethernet-100g --ranks 16 "
    "--strategies synchronous,dear,parameter_server:servers=4 --json\n\n"
    "geartrain predict --task digits --ranks 2,4 --simulate"
)

Workload = Annotated[
    str | None,
    typer.Option(
        metavar="NAME",
        help="A built-in model (geartrain workloads), NAME:dtype=bf16,activation_checkpoint=blocks, "
        "hf:ID or FILE.py:FUNCTION.",
        show_default=False,
    ),
]
Task = Annotated[
    str | None, typer.Option(metavar="NAME", help="The model of a task (geartrain tasks, or FILE.py:CLASS).")
]
Batch = Annotated[
    int | None, typer.Option(metavar="N", help="Global batch size, over all workers; the same in all runs.")
]
BatchPerRank = Annotated[
    int | None, typer.Option(metavar="N", help="Batch size per worker. (default: 32, unless --batch is given)")
]
Compute = Annotated[
    str | None,
    typer.Option(
        metavar="MODEL",
        help='How compute time is estimated: roofline, roofline:efficiency=0.5, "constant:10 us" a kernel, table:FILE, '
        "profile:FILE, measured (of a task, on this machine). "
        "(default: measured for a task on cluster local, roofline otherwise)",
    ),
]
Shares = Annotated[
    str | None,
    typer.Option(
        metavar="equal|speed",
        help="Give every worker an equal share of the batch, or one in proportion to the speed of its device. "
        "(default: as the cluster file says, else equal)",
        show_default=False,
    ),
]
Simulate = Annotated[bool, typer.Option("--simulate", help="Simulate a few steps instead of using analytical models.")]
Json = Annotated[bool, typer.Option("--json", help="Print JSON (SI units) instead of text.")]


def predict(
    workload: Workload = None,
    task: Task = None,
    cluster: Annotated[
        str, typer.Option(metavar="LIST", help="Clusters, comma-separated: presets (geartrain clusters) or TOML files.")
    ] = "local",
    strategies: Annotated[
        str | None,
        typer.Option(
            metavar="LIST", help="Strategies, comma-separated. (default: synchronous; one worker alone: single)"
        ),
    ] = None,
    ranks: Annotated[
        str, typer.Option(metavar="LIST", help="Numbers of workers, comma-separated; servers are extra.")
    ] = "1,2,4,8",
    batch: Batch = None,
    batch_per_worker: BatchPerRank = None,
    compute: Compute = None,
    batch_split: Shares = None,
    simulate: Simulate = False,
    as_json: Json = False,
) -> None:
    """Predict step time, memory, energy and price, what limits the step, and which upgrade helps most.

    Exit code 1 if a run cannot be predicted or does not fit into memory, 2 if the request is invalid.
    """
    from geartrain.cli.startup import load_torch

    load_torch()
    from geartrain.api.run import questions, runs
    from geartrain.cli.commands.predict import predict as run_predictions
    from geartrain.cli.numbers import numbers

    asked = runs(
        workload=workload,
        task=task,
        cluster=cluster,
        strategies=strategies,
        workers=numbers(ranks),
        batch=batch,
        batch_per_worker=batch_per_worker,
        compute=compute,
        shares=batch_split,
    )
    raise typer.Exit(run_predictions(questions(asked), simulate, as_json))
