"""The simulated engine: a virtual clock, a fluid network, and a process group that runs on them."""

from torch import __version__ as _installed

from geartrain.common.errors import ConfigurationError

OLDEST, NEWEST = (2, 10), (2, 14)
"""The PyTorch releases that the simulator was tried with; it uses private names of theirs."""


def check_release(installed: str) -> None:
    """ConfigurationError for a PyTorch release that the simulator was not tried with."""
    if not OLDEST <= tuple(map(int, installed.split(".")[:2])) <= NEWEST:
        raise ConfigurationError(
            f"the simulator works with PyTorch 2.10 to 2.14, and this is PyTorch {installed}.\n"
            "  pip install 'torch>=2.10,<2.15'; attach, init, geartrain run and geartrain doctor work without it"
        )


check_release(_installed)
