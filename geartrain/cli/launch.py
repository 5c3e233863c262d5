"""Commands that a launcher gives to many processes at once, and that only the first one carries out."""

from __future__ import annotations

from collections.abc import Callable

from geartrain.common.errors import RunError
from geartrain.engines.launch.environment import launched
from geartrain.engines.launch.multinode.command import everywhere, launched_with_others


def led(command: Callable[[], int]) -> int:
    """The exit code of a command that may start ranks in all processes of a launch.

    Only the first process prints, and fails where the command does; launchers tell of each that fails.
    """
    found = launched()
    if found is None or found.rank == 0 or not launched_with_others():
        return everywhere(command)
    try:
        everywhere(command)
    except RunError:
        return 0  # the first process says why
    return 0
