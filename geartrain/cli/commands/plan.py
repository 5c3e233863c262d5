"""The `geartrain plan` command."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

import geartrain
from geartrain.cli.flags import (
    ComputeModelFlag,
    DetailsFlag,
    FrameworkFlag,
    JsonFlag,
    OverwriteFlag,
    TaskFlag,
    reject_flags,
)
from geartrain.cli.output import (
    print_notes,
    print_result,
    try_write,
)
from geartrain.cli.startup import import_with_gc_paused, long_lived_objects
from geartrain.cli.world_sizes import parse_int_list, parse_worker_counts
from geartrain.common.errors import ConfigurationError
from geartrain.common.output_files import (
    check_not_user_files,
    check_output_files,
    output_folder,
    write_files_into_folder,
)

if TYPE_CHECKING:
    from geartrain.planning.result import PlanResult

_COMMON_SEQ_LEN = 2048  # of fine-tuning data, which is usually shorter than the model's context

HELP_EPILOG = (
    "Examples:\n\n"
    "geartrain plan --workload llama3-8b --gpu h100 --workers 64 --tokens 100B\n\n"
    "geartrain plan --workload llama3-8b:tuning=lora,seq_len=2048 --tokens 50M --emit accelerate\n\n"
    "geartrain plan --workload qwen3-8b:tuning=lora --data chats.jsonl --epochs 3 --budget 50\n\n"
    "geartrain plan --workload timm:convnext_base --examples 1.28M --epochs 90 --max-time 2d\n\n"
    "geartrain plan --workload hf:openai/whisper-small --examples 200k --epochs 3 --budget 20\n\n"
    "geartrain plan --workload qwen3-32b --gpu h100,b200 --workers 32,64 --price h100=2.5\n\n"
    "geartrain plan --workload resnet50 --cluster ethernet-10g --workers 16 --details"
)


def plan(
    context: typer.Context,
    workload: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME",
            help="A built-in model (geartrain list workloads), NAME:tuning=lora,seq_len=2048, hf:ID, timm:NAME or "
            "FILE.py:FUNCTION. Repeat it to schedule several trials on the same GPUs.",
        ),
    ] = None,
    task: TaskFlag = None,
    gpu: Annotated[
        str | None,
        typer.Option(
            metavar="LIST", help="GPU types to rent, like h100,a100, or all. (default with tokens or a length: all)"
        ),
    ] = None,
    cluster: Annotated[
        str | None,
        typer.Option(
            metavar="NAME|FILE",
            help="Instead of --gpu: a preset (geartrain list clusters) or a TOML file. (default for other models: "
            "ethernet-10g)",
        ),
    ] = None,
    workers: Annotated[
        str | None,
        typer.Option(
            metavar="LIST",
            help="Numbers of GPUs; with --cluster, upper limits. (default: the cheapest count; with --cluster, its "
            "size rounded down to a multiple of 8, or 8 if it has no fixed size)",
        ),
    ] = None,
    batch: Annotated[
        int | None,
        typer.Option(metavar="N", help="Global batch size, in samples or sequences. (default: chosen by the plan)"),
    ] = None,
    tokens: Annotated[str | None, typer.Option(metavar="N", help="Size of the dataset, like 50M or 1.5T.")] = None,
    examples: Annotated[
        str | None, typer.Option(metavar="N", help="Instead of --tokens: images, clips or full sequences, like 1.28M.")
    ] = None,
    data: Annotated[
        str | None,
        typer.Option(metavar="FILE", help="Instead of --tokens: measure a text, JSONL or Parquet file, or a pattern."),
    ] = None,
    epochs: Annotated[float | None, typer.Option(metavar="N", help="Passes over the dataset. (default: 1)")] = None,
    completed_steps: Annotated[
        str | None,
        typer.Option(metavar="LIST", help="Plan the rest of trials that have run this many steps each, like 900,0."),
    ] = None,
    max_time: Annotated[
        str | None,
        typer.Option(metavar="TIME", help="Choose the cheapest plan that finishes in this time, like 24h or 7d."),
    ] = None,
    budget: Annotated[
        str | None,
        typer.Option(metavar="USD", help="The most to spend. Without --max-time, choose the fastest plan within it."),
    ] = None,
    price: Annotated[
        str | None,
        typer.Option(
            metavar="USD",
            help="Per GPU-hour, like 2.5 or h100=2.5,a100=1.3; or dated list prices: cloud or marketplace. "
            "(default: cloud, if it has the GPUs)",
        ),
    ] = None,
    emit: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="Plan for geartrain, torchtitan, deepspeed, accelerate or megatron, and write its config files to "
            "--out, by default plan-NAME.",
        ),
    ] = None,
    framework: FrameworkFlag = None,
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
    details: DetailsFlag = False,
    out: Annotated[
        Path | None, typer.Option(metavar="DIR", help="Write the page plan.html there, and the plan as JSON and code.")
    ] = None,
    overwrite: OverwriteFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Find the fastest way to train a model, how long it takes, what it costs, and which GPUs are cheapest.

    Exit code 2 if the request is invalid, nothing fits into memory, or every plan exceeds --max-time or --budget.
    """
    import_with_gc_paused("geartrain.planning.plan")
    from geartrain.planning.emit.registry import EMIT_TARGETS
    from geartrain.planning.result import PLAN_FILES

    if len(workload or ()) > 1 or completed_steps is not None:
        if not workload:
            raise ConfigurationError("a schedule of trials needs --workload")
        single_plan_options = [
            "task",
            "cluster",
            "examples",
            "data",
            "epochs",
            "max_time",
            "budget",
            "price",
            "emit",
            "min_efficiency",
            "statistics",
            "details",
        ]
        reject_flags(context, single_plan_options, "this is a schedule of trials on one set of GPUs")
        options = {"gpu": gpu, "batch": batch, "tokens": tokens, "framework": framework, "compute": compute}
        steps = None if completed_steps is None else parse_int_list("completed_steps", completed_steps, "900,0")
        _print_trial_schedule(workload, workers, {**options, "completed_steps": steps}, out, overwrite, as_json)
        return
    if out is None and emit in EMIT_TARGETS:
        out = Path(f"plan-{emit}")
    with output_folder(out, PLAN_FILES, overwrite=overwrite), long_lived_objects():
        result = geartrain.plan(
            workload=workload[0] if workload else None,
            task=task,
            gpu=gpu,
            cluster=cluster,
            workers=None if workers is None else parse_worker_counts(workers),
            batch=batch,
            tokens=tokens,
            examples=examples,
            data=data,
            epochs=epochs,
            max_time=max_time,
            budget=budget,
            price=price,
            framework=framework,
            emit=emit,
            min_efficiency=min_efficiency,
            statistics=statistics,
            compute=compute,
        )
        print_result(result, as_json, details)
        if not as_json:
            if out is None and not details:
                print_notes("\n--details says why, --out DIR writes a page, --emit NAME a config file")
            if result.plan.request.gpu and result.job.length and not (workers or max_time or budget):
                print_notes("to finish sooner on more GPUs, give --max-time or --workers")
            if workload and data is None:
                _suggest_shorter_sequences(result, workload[0])
        written = out is None or try_write(lambda: _write_plan_files(result, out, overwrite))
        print_notes(*result.plan.request.compute_model.report())
    raise typer.Exit(0 if written else 1)


def _suggest_shorter_sequences(result: PlanResult, workload: str) -> None:
    recipe = result.plan.request.workload.recipe
    if recipe.tuning != "full" and recipe.seq_len > _COMMON_SEQ_LEN and "seq_len=" not in workload:
        print_notes(f"shorter sequences cost less: set yours, like {workload},seq_len={_COMMON_SEQ_LEN}")


def _print_trial_schedule(
    workloads: list[str], workers: str | None, options: dict[str, Any], out: Path | None, overwrite: bool, as_json: bool
) -> None:
    from geartrain.planning.result import PLAN_FILES

    counts = parse_worker_counts(workers) if workers else ()
    if len(counts) != 1 or not options["gpu"]:
        raise ConfigurationError("several workloads share one set of GPUs; give it like --gpu a100 --workers 8")
    with output_folder(out, PLAN_FILES, overwrite=overwrite):
        result = geartrain.plan_many(workloads, workers=counts[0], **options)
        print_result(result, as_json, details=False)
        if out is not None:
            write_files_into_folder(out, result.files())


def _write_plan_files(result: PlanResult, out: Path, overwrite: bool) -> None:
    check_not_user_files(out, result.config_files)
    check_output_files([out / name for name in result.config_files], overwrite)
    write_files_into_folder(out, result.files())
    print_notes(*(f"wrote {out / name}" for name in result.config_files))
    write_files_into_folder(out, result.figure_files())
    print_notes(f"wrote {out / 'plan.html'}")
