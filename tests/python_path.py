"""The module search path of the processes that tests start."""

import os
from pathlib import Path

FAST_IMPORTS = Path(__file__).with_name("fast_imports")


def python_path(*folders: Path | str) -> str:
    """Return a PYTHONPATH with `folders`, under which PyTorch loads faster."""
    return os.pathsep.join([*map(str, folders), str(FAST_IMPORTS)])
