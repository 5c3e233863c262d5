"""The PyTorch versions that the simulator works with."""

from geartrain.common.errors import ConfigurationError

MIN_TORCH_VERSION = (2, 13)
MAX_TORCH_VERSION = (2, 15)
"""Range of PyTorch versions that the simulator, which uses private PyTorch APIs, was tested with."""


def check_torch_version(installed: str) -> None:
    """Raise `ConfigurationError` if the simulator was not tested with this PyTorch version."""
    if not MIN_TORCH_VERSION <= tuple(map(int, installed.split(".")[:2])) <= MAX_TORCH_VERSION:
        raise ConfigurationError(
            f"the simulator works with PyTorch 2.13 to 2.15, and this is PyTorch {installed}.\n"
            "  pip install 'torch>=2.13,<2.16'; attach, init, geartrain run and geartrain doctor work without it"
        )
