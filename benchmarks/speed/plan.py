"""CPU time of `geartrain plan` for large jobs, including Python's startup and tracing the model."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from functools import partial

from benchmarks.common.results import Header, Outputs
from benchmarks.common.timing import time_call

MAX_CPU_SECONDS_BY_ARGUMENTS = {
    "--workload llama3-70b --gpu h100 --workers 1024 --tokens 1T": 30,
    "--workload llama2-7b --gpu a100-40gb --workers 64": 60,
    "--workload llama2-7b --cluster dtfm-worldwide --workers 64": 60,
}
QUICK_ARGUMENTS = {"--workload gpt2 --gpu h100 --workers 2": 30}


def plan_with_empty_cache(arguments: str) -> None:
    with tempfile.TemporaryDirectory() as cache:
        command = [sys.executable, "-m", "geartrain", "plan", *arguments.split()]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, env={**os.environ, "XDG_CACHE_HOME": cache})


def cpu_times(quick: bool) -> Outputs:
    yield Header("`geartrain plan`, with an empty cache", "CPU seconds", "target")
    for arguments, target in (QUICK_ARGUMENTS if quick else MAX_CPU_SECONDS_BY_ARGUMENTS).items():
        yield f"`{arguments}`", f"{time_call(partial(plan_with_empty_cache, arguments)).cpu:.1f}", target
