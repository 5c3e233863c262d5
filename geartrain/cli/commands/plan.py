"""The `geartrain plan` command. Slow imports are deferred to keep `--help` fast."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from geartrain.cli.commands.predict import ComputeModelFlag, JsonFlag, TaskFlag, WorkloadFlag
from geartrain.cli.output import OverwriteFlag, print_json, print_notes, stdout_console, try_write
from geartrain.common.output_files import output_folder, write_files_into_folder

if TYPE_CHECKING:
    from geartrain.analysis.planner.export import PlanInputNames
    from geartrain.analysis.planner.plan_types import PlanRequest


_OUTPUT_FILES = ("plan.py", "plan.toml", "plan.sh", "plan.json")

HELP_EPILOG = (
    "Examples:\n\n"
    "geartrain plan --workload gpt2-xl --cluster dgx-a100 --ranks 64\n\n"
    "geartrain plan --workload resnet50 --cluster ethernet-10g --ranks 16 --batch 512 --out runs/plan\n\n"
    "geartrain plan --workload vgg16 --cluster ethernet-1g --ranks 32 --min-efficiency 0.8 --statistics runs/digits"
)


def plan(
    workload: WorkloadFlag = None,
    task: TaskFlag = None,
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
    compute: ComputeModelFlag = None,
    out: Annotated[
        Path | None, typer.Option(metavar="DIR", help="Write plan.py, plan.toml, plan.sh and plan.json there.")
    ] = None,
    overwrite: OverwriteFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Choose strategy, batch size, workers, servers and settings for a model on a cluster, and explain why.

    Exit code 2 if the request is invalid, or nothing fits into memory.
    """
    from geartrain.api.plan import build_plan_request

    request, names = build_plan_request(
        workload=workload,
        task=task,
        cluster=cluster,
        workers=ranks,
        batch=batch,
        min_efficiency=min_efficiency,
        statistics=statistics,
        compute=compute,
    )
    raise typer.Exit(run_plan(request, names, out, overwrite, as_json))


def run_plan(request: PlanRequest, names: PlanInputNames, out: Path | None, overwrite: bool, json: bool) -> int:
    """Search for the best training configuration, print and optionally save it, and return the exit code."""
    from geartrain.analysis.planner.export import as_json
    from geartrain.analysis.report.result_base import print_display_items
    from geartrain.api.plan import run_planner

    with output_folder(out, _OUTPUT_FILES, overwrite=overwrite):
        result = run_planner(request, names)
        if json:
            print_json(as_json(result.plan, names))
        else:
            print_display_items(stdout_console(), result.display_items())
        write_ok = out is None or try_write(
            lambda: print_notes(f"plan: {write_files_into_folder(out, result.files()) / 'plan.py'}")
        )
        print_notes(*request.compute_model.report())
    return 0 if write_ok else 1
