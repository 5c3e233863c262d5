"""Support for commands that a launcher starts in many processes but only rank 0 executes."""

from __future__ import annotations

from collections.abc import Callable

from geartrain.cli.output import print_notes
from geartrain.common.errors import RunError
from geartrain.engines.launch.launcher_env import detect_launcher
from geartrain.engines.launch.multinode.command import (
    current_coordinator,
    is_multiprocess_launch,
    run_multinode_command,
)


def run_on_rank_zero(command: Callable[[], int]) -> int:
    """Under a launcher such as torchrun, run a CLI command only on rank 0 and return its exit code.

    The other processes serve as workers for the training runs that the command starts.

    Only rank 0 prints or fails, because launchers report every failed process.
    """

    def announce_and_run() -> int:
        coordinator = current_coordinator()
        if coordinator is not None:
            print_notes(f"geartrain: {coordinator.topology}")
        return command()

    launch = detect_launcher()
    if launch is None or launch.rank == 0 or not is_multiprocess_launch():
        return run_multinode_command(announce_and_run)
    try:
        run_multinode_command(command)
    except RunError:
        return 0  # rank 0 reports the error
    return 0
