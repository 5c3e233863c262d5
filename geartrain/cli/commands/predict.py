"""The `geartrain predict` command. Slow imports are deferred to keep `--help` fast."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from geartrain.cli.output import (
    DetailsFlag,
    JsonFlag,
    print_json,
    print_notes,
    print_warnings_plainly,
    stderr_progress,
    stdout_console,
)
from geartrain.common.errors import ConfigurationError
from geartrain.perf.trace.progress import no_progress

if TYPE_CHECKING:
    from geartrain.run.predict.run_spec import RunSpec


HELP_EPILOG = (
    "Examples:\n\n"
    "geartrain predict --workload llama3-8b --gpu h100 --ranks 8 --batch 8 --strategies fsdp\n\n"
    "geartrain predict --workload bert-large --cluster ethernet-10g --ranks 1,2,8,16\n\n"
    "geartrain predict --workload resnet50 --cluster ethernet-10g,ethernet-100g --ranks 16 "
    "--strategies ddp,dear,parameter_server:servers=4 --json\n\n"
    "geartrain predict --task digits --ranks 2,4 --simulate"
)

WorkloadFlag = Annotated[
    str | None,
    typer.Option(
        metavar="NAME",
        help="A built-in model (geartrain workloads), NAME:tuning=lora,seq_len=2048,dtype=bf16, "
        "hf:ID or FILE.py:FUNCTION.",
        show_default=False,
    ),
]
TaskFlag = Annotated[
    str | None, typer.Option(metavar="NAME", help="The model of a task (geartrain tasks, or FILE.py:NAME).")
]
BatchFlag = Annotated[
    int | None, typer.Option(metavar="N", help="Global batch size, over all workers; the same in all runs.")
]
BatchPerWorkerFlag = Annotated[
    int | None,
    typer.Option(metavar="N", help="Batch size per worker. (default: 32; in predict, fewer for long sequences)"),
]
ComputeModelFlag = Annotated[
    str | None,
    typer.Option(
        metavar="MODEL",
        help='How compute time is estimated: fitted, roofline[:efficiency=0.5], "constant:10 us" a kernel, table:FILE, '
        "profile:FILE, measured (of a task, on this machine). "
        "(default: measured for a task on cluster local, fitted otherwise)",
    ),
]
BatchSplitFlag = Annotated[
    str | None,
    typer.Option(
        metavar="equal|speed",
        help="Give every worker an equal share of the batch, or one in proportion to the speed of its device. "
        "(default: as the cluster file says, else equal)",
        show_default=False,
    ),
]
FrameworkFlag = Annotated[
    str | None,
    typer.Option(
        metavar="NAME",
        help="Training framework to predict for: transformers, deepspeed, torchtitan:compile=true, megatron, nemo, "
        "another built-in profile, or FILE.toml. (default: eager PyTorch, as geartrain trains)",
    ),
]
SimulateFlag = Annotated[
    bool, typer.Option("--simulate", help="Simulate a few steps instead of using analytical models.")
]


def predict(
    ctx: typer.Context,
    workload: WorkloadFlag = None,
    task: TaskFlag = None,
    cluster: Annotated[
        str | None,
        typer.Option(metavar="LIST", help="Presets (geartrain clusters), TOML or nccl-tests files. (default: local)"),
    ] = None,
    gpu: Annotated[
        str | None, typer.Option(metavar="LIST", help="Instead of --cluster: typical servers of these GPUs, like h100.")
    ] = None,
    strategies: Annotated[
        str | None,
        typer.Option(
            metavar="LIST",
            help="Strategies, or DeepSpeed or Accelerate config files, comma-separated. "
            "(default: ddp; one worker alone: single)",
        ),
    ] = None,
    ranks: Annotated[
        str | None, typer.Option(metavar="LIST", help="Numbers of workers; servers are extra. (default: 1,2,4,8)")
    ] = None,
    batch: BatchFlag = None,
    batch_per_worker: BatchPerWorkerFlag = None,
    compute: ComputeModelFlag = None,
    batch_split: BatchSplitFlag = None,
    framework: FrameworkFlag = None,
    measured_step_time: Annotated[
        str | None,
        typer.Option(metavar="TIME", help="Your measurement of the first run, like 1.2s. All times are scaled to it."),
    ] = None,
    runs: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE.csv", help="Predict each row of a table of runs instead (docs/explanation/accuracy.md)."
        ),
    ] = None,
    simulate: SimulateFlag = False,
    details: DetailsFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Predict step time, memory, energy and price, what limits the step, and which upgrade helps most.

    Exit code 1 if a run cannot be predicted or does not fit into memory, 2 if the request is invalid.
    """
    from geartrain.cli.startup import import_torch_with_gc_paused

    import_torch_with_gc_paused()
    if runs is not None:
        from geartrain.cli.commands.predict_runs import predict_run_table

        _reject_flags_besides_runs(ctx)
        raise typer.Exit(predict_run_table(runs, as_json))
    from geartrain.cli.world_sizes import parse_worker_counts
    from geartrain.run.predict.predict import build_prediction_specs
    from geartrain.run.predict.rescaling import rescale_to_measurement

    with print_warnings_plainly():
        unscaled = build_prediction_specs(
            workload=workload,
            task=task,
            cluster=cluster,
            gpu=gpu,
            strategies=strategies,
            workers=None if ranks is None else parse_worker_counts(ranks),
            batch=batch,
            batch_per_worker=batch_per_worker,
            compute=compute,
            batch_split=batch_split,
            framework=framework,
        )
    specs = rescale_to_measurement(unscaled, measured_step_time)
    if measured_step_time is not None:
        print_notes(f"to reuse this scale in plan or sweep, give --framework {specs[0].framework}")
    raise typer.Exit(run_predictions(specs, simulate, as_json, details))


def _reject_flags_besides_runs(ctx: typer.Context) -> None:
    for param in ctx.command.params:
        if param.name not in ("runs", "as_json") and ctx.params.get(str(param.name)) not in (param.default, None, ()):
            raise ConfigurationError(f"--runs takes every setting from the table; leave out {param.opts[0]}")


def run_predictions(specs: Sequence[RunSpec], simulated: bool, as_json: bool, details: bool) -> int:
    """Predict and print all runs, and return the exit code."""
    from geartrain.report.result import print_display_items
    from geartrain.run.predict.prediction_list import predict_all

    with stderr_progress(len(specs)) if simulated else no_progress() as progress:
        predictions = predict_all(specs, simulated=simulated, progress=progress)
    if as_json:
        print_json(predictions.as_json())
    else:
        print_display_items(stdout_console(), predictions.display_items(details))
        print_notes(
            *dict.fromkeys(line for prediction in predictions for line in prediction.spec.compute_model.report())
        )
    return 0 if not predictions.failed and all(prediction.fits for prediction in predictions) else 1
