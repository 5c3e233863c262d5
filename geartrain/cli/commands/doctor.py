"""The `geartrain doctor` command."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

import geartrain
from geartrain.cli.command import CommandSpec
from geartrain.cli.errors import run_and_report
from geartrain.cli.flags import (
    DeviceFlag,
    JsonFlag,
    OverwriteFlag,
    reject_flags,
)
from geartrain.cli.output import (
    output_to_stderr,
    print_notes,
    print_result,
)
from geartrain.cli.startup import import_at_startup

HELP_EPILOG = (
    "Examples:\n\n"
    "torchrun --nnodes 2 --nproc-per-node 1 --rdzv-backend c10d --rdzv-endpoint node-0 -m geartrain doctor\n\n"
    "srun --ntasks-per-node 1 geartrain doctor\n\n"
    "geartrain doctor --cluster-out lab.toml\n\n"
    "geartrain doctor --train --join invite.txt"
)


_EXIT_CODES = {"passed": 0, "failed": 1, "not checked": 3}


def doctor(
    context: typer.Context,
    train: Annotated[
        bool, typer.Option("--train", help="Instead, test the device, `run` and the strategies (3 min).")
    ] = False,
    workers: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="With --train or --cluster-out. (default: the launcher's processes, else one per GPU, else 2 with "
            "--train and 1 without)",
        ),
    ] = None,
    device: DeviceFlag = None,
    join: Annotated[
        str | None,
        typer.Option(metavar="INVITE", help="With --train, also measure the link to this elastic job's server."),
    ] = None,
    out: Annotated[
        Path, typer.Option(metavar="DIR", help="With --train, a folder for the report that all machines share.")
    ] = Path(),
    cluster_out: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Also describe the machines in this cluster file (.toml), for --cluster."),
    ] = None,
    overwrite: OverwriteFlag = False,
    as_json: JsonFlag = False,
) -> None:
    """Check the machines of a launch: interfaces, ports, versions, clocks, and the bandwidth between all pairs.

    Start it with your launcher, once on each machine; with --train or --cluster-out, once for each GPU. Exit code 1
    when something is wrong, 3 if --train could not check everything.
    """
    if train:
        reject_flags(context, ("cluster_out", "overwrite"), "the test of training writes no cluster file")
        import_at_startup("geartrain.cli.doctor.self_test")
        from geartrain.cli.doctor.self_test import SelfTestReport
        from geartrain.runtime.launch.launch import current_launch

        def command() -> SelfTestReport:
            if current_launch().rank == 0:
                print_notes("Training on two local nodes, and with each family; --verbose shows the progress.")
            return geartrain.self_test(workers=workers, device=device, join=join, out=out)

        def show(result: SelfTestReport) -> int:
            print_result(result, as_json, details=False)
            return _EXIT_CODES[result.outcome]

        raise typer.Exit(run_and_report(command, show, as_json))
    reject_flags(context, ("join", "out"), "only `doctor --train` takes these")
    import_at_startup("geartrain.cli.doctor.doctor")
    with output_to_stderr():  # older releases of Gloo print a line per connection
        report = geartrain.doctor(cluster_out=cluster_out, overwrite=overwrite, workers=workers, device=device)
    if report is None:  # rank 0 prints it
        return
    print_result(report, as_json, details=False)
    if not as_json:
        print_notes(f"geartrain: {report.launch_info}")
    raise typer.Exit(1 if report.problems else 0)


COMMAND = CommandSpec(
    doctor,
    heading="Measure a cluster",
    summary="Find out whether your machines can train together.",
    position=40,
    epilog=HELP_EPILOG,
)
