"""What the sandbox adds to a simulation, in a project that holds a large dataset."""

from __future__ import annotations

import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import chdir
from pathlib import Path

from geartrain.user_scripts.sandbox.session import BACKEND_VARIABLE, open_sandbox

from benchmarks.common.results import Header, Outputs
from benchmarks.common.timing import children_cpu_seconds
from geartrain.runtime.launch.child_processes import temporary_environ

SCRIPT = Path(__file__).with_name("checked_script.py")
BACKENDS = ("overlay", "landlock")
FILES_PER_CLASS = 1000


def _simulation_cpu_seconds(backend: str | None) -> float:
    options = ["--workers", "2", "--cluster", "dgx-h100", "--sandbox" if backend else "--no-sandbox"]
    command = [sys.executable, "-m", "geartrain", "simulate", *options, SCRIPT.name, "16", "8"]
    existing = set(Path().iterdir())
    start = children_cpu_seconds()
    subprocess.run(command, env=os.environ | {BACKEND_VARIABLE: backend or ""}, capture_output=True, check=True)
    for checkpoint in set(Path().iterdir()) - existing:  # the next run would resume from it
        checkpoint.unlink()
    return children_cpu_seconds() - start


def _setup_seconds(backend: str) -> float:
    """Return the wall time to prove a backend, build a view, write a file in it, and remove it."""
    start = time.perf_counter()
    with temporary_environ({BACKEND_VARIABLE: backend}), open_sandbox() as sandbox:
        assert sandbox is not None
        with sandbox.attempt() as attempt:
            subprocess.run(["touch", "data/index"], preexec_fn=attempt.enter, check=True)
    return time.perf_counter() - start


def _write_dataset(num_classes: int) -> None:
    for label in range(num_classes):
        os.makedirs(f"data/{label}")
        Path(f"data/{label}/0.jpg").touch()
        for index in range(1, FILES_PER_CLASS):
            os.link(f"data/{label}/0.jpg", f"data/{label}/{index}.jpg")  # a small disk may lack that many inodes


def overhead(quick: bool) -> Outputs:
    num_classes = 2 if quick else 500
    num_rounds = 1 if quick else 5
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        shutil.copy(SCRIPT, folder)
        _write_dataset(num_classes)
        rounds = [{name: _simulation_cpu_seconds(name) for name in (None, *BACKENDS)} for _ in range(num_rounds)]
        setup = {name: statistics.median(_setup_seconds(name) for _ in range(num_rounds)) for name in BACKENDS}
    yield f"12 steps on two ranks, beside {num_classes * FILES_PER_CLASS:,} files; medians of {num_rounds} runs."
    yield Header("backend", "CPU s", "ratio to `--no-sandbox`", "range of ratios", "set-up and removal, s")
    for name in BACKENDS:
        seconds = statistics.median(times[name] for times in rounds)
        ratios = [times[name] / times[None] for times in rounds]
        spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
        yield name, f"{seconds:.1f}", f"{statistics.median(ratios):.3f}", spread, f"{setup[name]:.2f}"
