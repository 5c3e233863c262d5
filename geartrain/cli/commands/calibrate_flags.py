"""The flags of `geartrain calibrate`, which is implemented in `geartrain.cli.commands.calibrate`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

EPILOG = (
    "Examples:\n\n"
    "geartrain calibrate --ranks 2 --out lab.toml\n\n"
    "torchrun --nnodes 2 --nproc-per-node 8 ... -m geartrain calibrate --out lab.toml\n\n"
    "geartrain calibrate --profile here.json --task digits --batch 64\n\n"
    "geartrain calibrate --engine emulated --cluster examples/clusters/slow-office.toml --quick"
)


def calibrate(
    ranks: Annotated[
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
        typer.Option(
            metavar="FILE", help="The cluster file to write (.toml); times of operations go to .compute.json beside it."
        ),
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
    task: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="With --profile: also measure the operations of this task's step, each alone, so that it is predicted "
            "more closely.",
        ),
    ] = None,
    batch: Annotated[
        int | None,
        typer.Option(metavar="N", help="With --task: batch size per worker. (default: 32)"),
    ] = None,
    overwrite: Annotated[bool, typer.Option("--overwrite", help="Overwrite files that exist.")] = False,
    quick: Annotated[
        bool, typer.Option("--quick", help="Fewer repeats and sizes: takes seconds, less accurate.")
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON (SI units) instead of text.")] = False,
) -> None:
    """Measure your cluster's network and devices, and write a cluster file.

    Each measured collective is shown next to its simulated time, so you can judge the quality of the fit.
    """
    if any(flag is not None for flag in (profile, trace, device, task, batch)):
        network_flags = {"--ranks": ranks, "--cluster": cluster, "--sizes": sizes, "--out": out}
        conflicting_flags = [name for name, value in network_flags.items() if value is not None] + ["--engine"] * (
            engine != "real"
        )
        if profile is None:
            from geartrain.common.errors import ConfigurationError

            raise ConfigurationError(
                "--trace, --device, --task and --batch make a profile; give --profile FILE.json to write it to"
            )
        from geartrain.cli.commands import profile as profiling

        profile_options = profiling.ProfileOptions(
            out=profile,
            trace=trace,
            device=device,
            task=task,
            batch=batch,
            conflicting_flags=tuple(conflicting_flags),
            overwrite=overwrite,
            quick=quick,
        )
        raise typer.Exit(profiling.make_profile(profile_options, as_json))
    from geartrain.cli.commands.calibrate import CalibrateOptions
    from geartrain.cli.commands.calibrate import calibrate as run_calibration

    options = CalibrateOptions(
        ranks=ranks, engine=engine, cluster=cluster, sizes=sizes, out=out, overwrite=overwrite, quick=quick
    )
    raise typer.Exit(run_calibration(options, as_json))
