"""The `geartrain doctor` command."""

from __future__ import annotations

import typer

from geartrain.cli.flags import (
    JsonFlag,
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
    from geartrain.cli import doctor_report as examining

    raise typer.Exit(examining.doctor(as_json))
