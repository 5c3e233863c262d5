"""The PyTorch versions that the simulator works with."""

import os
import warnings

from geartrain.common.errors import ConfigurationError

MIN_TORCH_VERSION = (2, 10)
MAX_TORCH_VERSION = (2, 16)
"""Range of PyTorch versions that the simulator, which uses private PyTorch APIs, was tested with."""

INSTALL_COMMAND = "pip install 'torch>=2.10,<2.17'"


def is_newer_than_tested(installed: str) -> bool:
    """Return whether a version such as "2.16.0+cpu" came after the last release that was tested."""
    return _release(installed) > MAX_TORCH_VERSION


def check_torch_version(installed: str) -> None:
    """Raise `ConfigurationError` if this PyTorch version is too old for the simulator. Warn if it is untested."""
    if _release(installed) < MIN_TORCH_VERSION:
        raise ConfigurationError(
            f"the simulator needs PyTorch 2.10 or newer, and this is PyTorch {installed}.\n"
            f"  {INSTALL_COMMAND}; attach, init and geartrain doctor work without it"
        )
    if is_newer_than_tested(installed):
        warnings.warn(
            f"the simulator was tested with PyTorch 2.10 to 2.16, and this is PyTorch {installed}\n"
            f"  if it fails, {INSTALL_COMMAND}",
            stacklevel=2,
        )
        # Each worker process of a comparison would repeat it.
        filters = [os.environ.get("PYTHONWARNINGS"), "ignore:the simulator was tested with"]
        os.environ["PYTHONWARNINGS"] = ",".join(filter(None, filters))


def _release(version: str) -> tuple[int, ...]:
    return tuple(map(int, version.split(".")[:2]))
