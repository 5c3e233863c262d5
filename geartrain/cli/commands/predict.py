"""The `geartrain predict` command."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from geartrain.cli.flags import (
    BatchFlag,
    BatchPerWorkerFlag,
    BatchSplitFlag,
    ComputeModelFlag,
    DetailsFlag,
    FrameworkFlag,
    JsonFlag,
    SimulateFlag,
    TaskFlag,
    WorkloadFlag,
)
from geartrain.cli.output import (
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
    "geartrain predict --workload llama3-8b --gpu h100 --workers 8 --batch 8 --strategies fsdp\n\n"
    "geartrain predict --workload bert-large --cluster ethernet-10g --workers 1,2,8,16\n\n"
    "geartrain predict --workload resnet50 --cluster ethernet-10g,ethernet-100g --workers 16 "
    "--strategies ddp,dear,parameter_server:servers=4 --json\n\n"
    "geartrain predict --task digits --workers 2,4 --simulate"
)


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
    workers: Annotated[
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
        from geartrain.cli.predict_runs import predict_run_table

        _reject_flags_besides_runs(ctx)
        raise typer.Exit(predict_run_table(runs, as_json))
    from geartrain.cli.world_sizes import parse_worker_counts
    from geartrain.run.predict.rescaling import rescale_to_measurement
    from geartrain.run.predictions import build_prediction_specs

    with print_warnings_plainly():
        unscaled = build_prediction_specs(
            workload=workload,
            task=task,
            cluster=cluster,
            gpu=gpu,
            strategies=strategies,
            workers=None if workers is None else parse_worker_counts(workers),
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
