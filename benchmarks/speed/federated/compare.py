"""Run the job once with each tool, in a new interpreter, and measure all the processes that it starts. Needs Linux.

Flower pins versions that geartrain's tests do not use, so each baseline has a folder of its own in `--input`:

    pip install --target FOLDER/pfl pfl==0.6.0
    pip install --target FOLDER/flwr 'flwr[simulation]==1.42.0'
    pip install --target FOLDER/exogym --no-deps einops git+https://github.com/exo-explore/gym@9fa323c

EXO Gym's package on PyPI is empty. Run the benchmark twice, since the first run compiles the modules.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from dataclasses import dataclass
from importlib.metadata import distributions, version
from pathlib import Path

import psutil

from benchmarks.common.results import ROOT, Header, Outputs

JOBS = ((8, 8, 20), (1000, 100, 10))  # clients, clients in a round, and rounds
SAMPLING_SECONDS = 0.2


@dataclass(frozen=True)
class Tool:
    name: str
    package: str
    script: str
    samples_clients: bool = True


TOOLS = (
    Tool("geartrain", "geartrain", "with_geartrain"),
    Tool("pfl", "pfl", "with_pfl"),
    Tool("Flower", "flwr", "with_flower"),
    Tool("EXO Gym", "exogym", "with_exogym", samples_clients=False),
)


def _memory_bytes(pid: int) -> int:
    """Return a process's share of anonymous and shared memory. Mapped files would depend on what else runs."""
    text = Path(f"/proc/{pid}/smaps_rollup").read_text()
    return 1024 * sum(map(int, re.findall(r"Pss_(?:Anon|Shmem): +(\d+)", text)))


def _watch(process: psutil.Popen) -> tuple[float, int]:
    """Return the CPU seconds and the peak bytes of a process and its descendants, once it has ended.

    They are sampled, because `getrusage` misses processes that nobody waits for, such as Ray's workers.
    """
    seconds = {}
    peak = 0
    is_running = True
    while is_running:
        time.sleep(SAMPLING_SECONDS)
        is_running = process.status() != psutil.STATUS_ZOMBIE
        memory = 0
        for member in (process, *process.children(recursive=True)):
            with suppress(psutil.NoSuchProcess, ProcessLookupError, FileNotFoundError):
                times = member.cpu_times()
                seconds[member.pid] = times.user + times.system
                memory += _memory_bytes(member.pid)
        peak = max(peak, memory)
    return sum(seconds.values()), peak


def _measure(tool: Tool, libraries: Path, sizes: tuple[int, int, int]) -> tuple[str, str, str]:
    environment = {
        **os.environ,
        "PYTHONPATH": os.pathsep.join([str(ROOT), str(libraries / tool.package)]),
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": "lo",
        "FLWR_TELEMETRY_ENABLED": "0",
    }
    command = [sys.executable, "-m", f"{__package__}.{tool.script}", *map(str, sizes)]
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryFile("w+") as log:
        process = psutil.Popen(command, cwd=folder, env=environment, stdout=log, stderr=subprocess.STDOUT)
        seconds, peak = _watch(process)
        log.seek(0)
        output = log.read()
    accuracy = re.search(r"final accuracy ([\d.]+)", output)
    if process.wait() or accuracy is None:
        raise RuntimeError(f"{tool.name} failed:\n{output[-4000:]}")
    return f"{seconds:.1f} s", f"{peak / 1e9:.2f} GB", f"{float(accuracy[1]):.3f}"


def _count_lines(tool: Tool) -> int:
    """Return the number of lines of a tool's script, without its docstring, comments and blank lines."""
    code = Path(__file__).with_name(f"{tool.script}.py").read_text().split('"""')[-1]
    return len(re.findall(r"^ *[^#\s]", code, re.MULTILINE))


def _label(tool: Tool, libraries: Path) -> str:
    if tool.package == "geartrain":
        return f"geartrain {version('geartrain')}"
    for distribution in distributions(name=tool.package, path=[str(libraries / tool.package)]):
        return f"{tool.name} {distribution.version}"
    raise FileNotFoundError(f"{libraries / tool.package} does not have {tool.name}; see {__file__}")


def cost(libraries: Path, quick: bool) -> Outputs:
    labels = {tool: _label(tool, libraries) for tool in TOOLS}
    yield Header("job", "tool", "CPU time", "peak memory", "accuracy", "lines")
    for sizes in [(2, 2, 2)] if quick else JOBS:
        clients, cohort, rounds = sizes
        job = f"{cohort} of {clients:,} clients, {rounds} rounds"
        for tool in TOOLS:
            if cohort == clients or tool.samples_clients:
                yield job, labels[tool], *_measure(tool, libraries, sizes), _count_lines(tool)
