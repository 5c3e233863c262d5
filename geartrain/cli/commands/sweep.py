"""The `geartrain sweep` command."""

from __future__ import annotations

from collections.abc import Mapping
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
    OverwriteFlag,
    SimulateFlag,
    TaskFlag,
    WorkloadFlag,
)
from geartrain.cli.output import (
    print_json,
    print_notes,
    stderr_console,
    stderr_progress,
    stdout_console,
    try_write,
)
from geartrain.common.output_files import output_folder, remove_outputs, write_files_into_folder
from geartrain.perf.trace.progress import no_progress

if TYPE_CHECKING:
    from geartrain.planning.sweep.sweep import PreparedSweep


_OUTPUT_FILES = ("index.html", "curves.svg", "map.svg", "sweep.json", "sweep.csv")

HELP_EPILOG = (
    "Examples:\n\n"
    "geartrain sweep --workload vgg16 --strategies ddp,parameter_server:servers=4,dear "
    "--vary links.bandwidth=1Gbit/s..100Gbit/s --workers 16 --out runs/vgg16\n\n"
    "geartrain sweep --workload resnet50 --strategies ddp,dear --vary links.bandwidth=1Gbit/s..100Gbit/s:12 "
    "--vary ranks=2..256\n\n"
    "geartrain sweep --workload resnet50 --vary strategy.bucket_size=1MiB..64MiB --workers 8 --json"
)


def sweep(
    vary: Annotated[
        list[str],
        typer.Option(
            metavar="KEY=VALUES",
            help="What to vary; give it once or twice: links.bandwidth=1Gbit/s..100Gbit/s (25 values; "
            ":N for N of them), "
            "ranks=2..64 (doubled), batch=32,64, strategy.OPTION=..., or any key of a cluster file.",
            show_default=False,
        ),
    ],
    workload: WorkloadFlag = None,
    task: TaskFlag = None,
    cluster: Annotated[
        str, typer.Option(metavar="NAME|FILE", help="A preset (geartrain clusters), TOML or nccl-tests file.")
    ] = "ethernet-10g",
    strategies: Annotated[
        str, typer.Option(metavar="LIST", help="Strategies, comma-separated.")
    ] = "ddp,parameter_server,dear",
    workers: Annotated[
        int, typer.Option(metavar="N", help="Number of workers, unless --vary ranks; servers are extra.")
    ] = 8,
    batch: BatchFlag = None,
    batch_per_worker: BatchPerWorkerFlag = None,
    compute: ComputeModelFlag = None,
    batch_split: BatchSplitFlag = None,
    framework: FrameworkFlag = None,
    simulate: SimulateFlag = False,
    out: Annotated[
        Path | None,
        typer.Option(metavar="DIR", help="Write index.html, curves.svg, map.svg, sweep.json and sweep.csv there."),
    ] = None,
    overwrite: OverwriteFlag = False,
    details: DetailsFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Vary one or two parameters, and show which strategy wins where and at which value that changes.

    Exit code 1 if some point could not be predicted for any strategy, 2 if the request is invalid.
    """
    from geartrain.planning.sweep.sweep import prepare_sweep

    prepared_sweep = prepare_sweep(
        vary,
        workload=workload,
        task=task,
        cluster=cluster,
        strategies=strategies,
        workers=workers,
        batch=batch,
        batch_per_worker=batch_per_worker,
        compute=compute,
        batch_split=batch_split,
        framework=framework,
        simulated=simulate,
    )
    raise typer.Exit(run_sweep(prepared_sweep, out, overwrite, as_json, details))


def run_sweep(prepared_sweep: PreparedSweep, out: Path | None, overwrite: bool, json: bool, details: bool) -> int:
    """Run, print and optionally save the sweep, and return the exit code."""
    from geartrain.planning.sweep.export import as_json
    from geartrain.report.result import print_display_items

    with output_folder(out, _OUTPUT_FILES, overwrite=overwrite):
        # Without a terminal, progress would be hundreds of uninformative lines.
        with stderr_progress(prepared_sweep.num_points) if stderr_console().is_terminal else no_progress() as progress:
            result = prepared_sweep.run(progress)
        if json:
            print_json(as_json(result.grid))
        else:
            print_display_items(stdout_console(), result.display_items(details))
        write_ok = out is None or try_write(lambda: _save_output_files(out, result.files()))
        print_notes(*prepared_sweep.base_specs[0].compute_model.report())
    return 0 if write_ok and all(point.fastest_strategy_index is not None for point in result.grid.points) else 1


def _save_output_files(out: Path, files: Mapping[str, bytes]) -> None:
    write_files_into_folder(out, files)
    remove_outputs(out, set(_OUTPUT_FILES) - set(files))  # the map of an earlier two-parameter sweep
    print_notes(f"page: {out / 'index.html'}")
