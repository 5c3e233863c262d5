"""Simulate torchtitan's Llama 3 at full size with `--shapes-only`, and compare with its published runs.

    python benchmarks/full_size.py [CASE ...]

Needs torchtitan 0.4. The recipes are in `full_size_recipes.py`. CPU time and host memory cover the whole command,
including imports. Exits with status 1 if a target is missed.
"""

from __future__ import annotations

import contextlib
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

import psutil

ROOT = Path(__file__).resolve().parents[1]


class Case(NamedTuple):
    """A recipe, its number of GPUs, and its published seconds per step and reserved GiB, if any."""

    recipe: str
    ranks: int
    seconds: float | None = None
    gib: float | None = None


# All bf16 runs of Llama 3 8B in torchtitan's benchmarks/llama3_h100_202412_torchtitan.md and
# benchmarks/asyncTP_llama3_h100_2025-06_torchtitan.md. torchtitan 0.4 no longer has the float8 training of the others.
CASES = {
    "eager-128": Case("eager_8b", 128, 2.9231, 67.0),
    "compiled-128": Case("compiled_8b", 128, 2.5152, 62.0),
    "eager-8": Case("eager_8b", 8, 2.8435, 82.4),
    "compiled-8": Case("compiled_8b", 8, 2.4575, 77.0),
    "tp-64": Case("tensor_parallel_8b", 64, 2.8068),
    "async-tp-64": Case("async_tensor_parallel_8b", 64, 2.555),
    "default-128": Case("default_8b", 128),
    "70b-1024": Case("pipelined_70b", 1024),
}
MAX_CPU_SECONDS, MAX_HOST_BYTES, MAX_TIME_ERROR, MAX_MEMORY_ERROR = 60, 2e9, 0.15, 0.10


def write_corpus(folder: Path) -> None:
    """Write documents of one sequence each, since the published runs did not mask attention between documents."""
    subprocess.run([sys.executable, ROOT / "tests/engines/simulated/frameworks/assets.py", folder], check=True)
    (folder / "tests/assets/c4_test/data.json").write_text((json.dumps({"text": "w1 " * 8191}) + "\n") * 256)


def children_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def simulate_recipe(recipe: str, ranks: int, folder: Path) -> tuple[dict[str, Any] | None, float, int]:
    """Return the JSON report (None after a failure), the CPU seconds, and the peak bytes of all processes together."""
    options = f"--shapes-only --gpu h100-96gb-500w --ranks {ranks} --json"
    command = f"-m geartrain simulate {options} -m torchtitan.train --module full_size_recipes --config {recipe}"
    env = {"PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'benchmarks'}", "HF_HUB_OFFLINE": "1", "HF_HOME": str(folder)}
    start, peak, report = children_cpu_seconds(), 0, folder / "report.json"
    with report.open("w") as stdout:
        process = psutil.Popen([sys.executable, *command.split()], cwd=folder, env=os.environ | env, stdout=stdout)
        while process.poll() is None:
            with contextlib.suppress(psutil.Error):
                peak = max(peak, sum(member.memory_info().rss for member in (process, *process.children(True))))
            time.sleep(0.5)
    return None if process.returncode else json.loads(report.read_text()), children_cpu_seconds() - start, peak


def run_case(name: str, folder: Path) -> bool:
    """Print the results of one case, and return whether they meet the targets."""
    case = CASES[name]
    report, cpu_seconds, host_bytes = simulate_recipe(case.recipe, case.ranks, folder)
    print(f"{name}: {cpu_seconds:.0f} CPU s, {host_bytes / 1e9:.2f} GB resident", flush=True)
    if report is None:
        print("  failed; see the error above")
        return False
    step_time, memory = report["step_time"], report["memory"]
    allocated, reserved = memory["allocated"] / 2**30, memory["reserved"] / 2**30
    print(f"  {step_time:.3f} s per step, {allocated:.1f} GiB allocated, {reserved:.1f} GiB reserved")
    meets_targets = case.ranks != 128 or (cpu_seconds < MAX_CPU_SECONDS and host_bytes < MAX_HOST_BYTES)
    for simulated, published, unit, limit in (
        (step_time, case.seconds, "s", MAX_TIME_ERROR),
        (reserved, case.gib, "GiB reserved", MAX_MEMORY_ERROR),
    ):
        if published is not None:
            print(f"  published: {published} {unit} ({simulated / published - 1:+.1%})", flush=True)
            meets_targets &= abs(simulated / published - 1) <= limit
    return meets_targets


def main() -> int:
    with tempfile.TemporaryDirectory() as folder:
        write_corpus(Path(folder))
        return int(not all([run_case(name, Path(folder)) for name in sys.argv[1:] or CASES]))


if __name__ == "__main__":
    sys.exit(main())
