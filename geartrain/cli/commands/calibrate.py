"""The `geartrain calibrate` command."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

import geartrain
from geartrain.cli.command import CommandSpec
from geartrain.cli.flags import (
    DetailsFlag,
    JsonFlag,
    OverwriteFlag,
    reject_flags,
)
from geartrain.cli.output import (
    print_notes,
    print_result,
    try_write,
)
from geartrain.cli.startup import import_torch_with_gc_paused
from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.common.output_files import (
    check_output_files,
    write_files_atomically,
)

HELP_EPILOG = (
    "Examples:\n\n"
    "geartrain calibrate --workers 2 --out lab.toml\n\n"
    "torchrun --nnodes 2 --nproc-per-node 8 ... -m geartrain calibrate --out lab.toml\n\n"
    "geartrain calibrate --profile here.json\n\n"
    "geartrain calibrate --engine emulated --cluster examples/clusters/slow-office.toml --quick"
)


def calibrate(
    context: typer.Context,
    workers: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="Number of ranks to measure. (default: 2 on this machine, all that a launcher started, up to 8 of a "
            "cluster's devices)",
        ),
    ] = None,
    engine: Annotated[
        str,
        typer.Option(
            metavar="real|emulated|simulated",
            help="real: processes of this machine, or those that torchrun started; the others need --cluster and check "
            "the measuring itself.",
        ),
    ] = "real",
    cluster: Annotated[
        str | None,
        typer.Option(metavar="NAME|FILE", help="The cluster to emulate or simulate: a preset or a TOML file."),
    ] = None,
    sizes: Annotated[
        str | None,
        typer.Option(
            metavar="LIST",
            help='Message sizes of collectives. (default: "4 KiB,64 KiB,1 MiB,16 MiB"; quick: "64 KiB,1 MiB")',
        ),
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="The cluster file to write (.toml)."),
    ] = None,
    profile: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Measure the kernels of this machine's device instead, and write them to this profile (.json).",
        ),
    ] = None,
    trace: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="With --profile: read a trace of torch.profiler instead of measuring."),
    ] = None,
    device: Annotated[
        str | None,
        typer.Option(metavar="NAME|FILE", help="With --trace: the device of the trace, a preset or a TOML file."),
    ] = None,
    overwrite: OverwriteFlag = False,
    quick: Annotated[
        bool, typer.Option("--quick", help="Fewer repeats and sizes: takes seconds, less accurate.")
    ] = False,
    details: DetailsFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Measure your cluster's network and devices, and write a cluster file.

    Each measured collective is shown next to its simulated time, so you can judge the quality of the fit.
    """
    if profile is not None:
        reason = "--profile measures the kernels of one device, not the network"
        reject_flags(context, ["workers", "engine", "cluster", "sizes", "out"], reason)
        _check_output_file("profile", profile, ".json", overwrite)
        import_torch_with_gc_paused()
        result = geartrain.profile_device(trace=trace, device=device, quick=quick, name=profile.stem, progress=True)
        written = try_write(lambda: write_files_atomically({profile: result.profile.to_json().encode()}))
        print_result(result, as_json, details)
        if not written:
            raise typer.Exit(1)
        print_notes(f"profile: {profile} (--compute profile:{profile})")
        return

    reject_flags(context, ["trace", "device"], "only --profile FILE.json makes a profile")
    import_torch_with_gc_paused()
    from geartrain.runtime.launch.launcher_env import detect_launcher

    if out is None:
        reject_flags(context, ["overwrite"], "no file is written without --out")
    else:
        _check_output_file("out", out, ".toml", overwrite)
    try:
        calibration = geartrain.calibrate(
            workers=workers,
            engine=engine,
            cluster=cluster,
            sizes=sizes,
            quick=quick,
            name=out.stem if out else "measured",
            progress=True,
        )
    except KeyboardInterrupt:
        print_notes("interrupted: nothing written")
        raise typer.Exit(130) from None
    launch = detect_launcher()
    if launch is None or launch.rank == 0:
        raise typer.Exit(_write_and_print(calibration, out, as_json, details))


def _check_output_file(option: str, path: Path, suffix: str, overwrite: bool) -> None:
    if path.suffix != suffix:
        raise ConfigurationError("{}: give a name that ends in {}", Option(option, path), suffix)
    check_output_files([path], overwrite)


def _write_and_print(calibration: geartrain.Calibration, out: Path | None, as_json: bool, details: bool) -> int:
    files = {out: calibration.to_toml().encode()} if out else {}
    # Write the files first, because printing fails if the reader closes the pipe.
    written = try_write(lambda: write_files_atomically(files))
    print_result(calibration, as_json, details)
    if as_json:
        print_notes(*calibration.notes)
    if not written:
        return 1
    if out is None:
        print_notes("no file written; use --out FILE.toml to write one")
    else:
        print_notes(f"cluster: {out}")
    return 0


COMMAND = CommandSpec(
    calibrate,
    heading="Measure a cluster",
    summary="Measure your network and devices, and write a cluster file.",
    position=41,
    epilog=HELP_EPILOG,
)
