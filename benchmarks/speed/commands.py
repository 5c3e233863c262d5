"""CPU time of the everyday commands, including Python's startup and any tracing.

Listing should take at most a quarter of the time to import PyTorch, and a prediction half.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from functools import partial
from statistics import median

from benchmarks.common.results import Header, Outputs
from benchmarks.common.timing import time_call

COMMANDS = (
    "list strategies",
    "predict --workload llama3-8b --gpu h100 --workers 8 --batch 8 --strategies fsdp:activation_checkpoint=full",
)
REPEATS = 3


def cpu_seconds(*arguments: str) -> float:
    """Return the CPU time of a new Python process with an empty trace cache."""
    with tempfile.TemporaryDirectory() as cache:
        environment = {**os.environ, "XDG_CACHE_HOME": cache, "OMP_NUM_THREADS": "1"}
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
        run = partial(subprocess.run, [sys.executable, *arguments], env=environment, check=True, capture_output=True)
        return time_call(run).cpu


def command_times(quick: bool) -> Outputs:
    yield Header("command, with an empty cache", "CPU seconds", "times `import torch`")
    repeats = 1 if quick else REPEATS
    reference = median(cpu_seconds("-c", "import torch") for _ in range(repeats))
    yield '`python -c "import torch"`', f"{reference:.2f}", "1"
    for command in COMMANDS[:1] if quick else COMMANDS:
        seconds = median(cpu_seconds("-m", "geartrain", *command.split()) for _ in range(repeats))
        yield f"`geartrain {command}`", f"{seconds:.2f}", f"{seconds / reference:.2f}"
