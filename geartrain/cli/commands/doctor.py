"""The `geartrain doctor` command."""

from __future__ import annotations

import typer

import geartrain
from geartrain.cli.flags import (
    JsonFlag,
)
from geartrain.cli.output import (
    print_notes,
    print_result,
)

HELP_EPILOG = (
    "Examples:\n\n"
    "torchrun --nnodes 2 --nproc-per-node 1 --rdzv-backend c10d --rdzv-endpoint node-0 -m geartrain doctor\n\n"
    "srun --ntasks-per-node 1 geartrain doctor"
)


def doctor(as_json: JsonFlag = False) -> None:
    """Check the machines of a launch: interfaces, ports, versions, clocks, and the bandwidth between all pairs.

    Start it with your launcher, once on each machine. Exit code 1 when something is wrong.
    """
    report = geartrain.doctor()
    if report is None:  # rank 0 prints it
        return
    print_result(report, as_json, details=False)
    if not as_json:
        print_notes(f"geartrain: {report.launch_info}")
    raise typer.Exit(1 if report.problems else 0)
