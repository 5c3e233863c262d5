"""The CPU time of a small step under `geartrain run`, while no other machine is online, against `python`."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from benchmarks.common.results import Header, Outputs
from benchmarks.speed.pool_start import GEARTRAIN

SCRIPT = Path(__file__).with_name("alone_script.py")

# The label, and the script's argument under `python` and under `run`.
LOOPS = (
    ("own loop", "loop", "attached"),
    ("`Trainer`", "trainer", "trainer"),
    ("Lightning", "lightning", "lightning"),
)


def _seconds_per_step(command: list[str], folder: Path, environment: dict[str, str]) -> float:
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=True)
    if "Training alone" in done.stderr:
        raise RuntimeError(f"no machine could have joined this training:\n{done.stderr}")
    return float(done.stdout.split("seconds per step:")[1].split()[0])


def step_cost(quick: bool = False) -> Outputs:
    yield Header("loop", "`python`, ms", "`run`, ms", "ratio")
    steps = "20" if quick else "700"
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        folder = Path(tempfile.mkdtemp(dir=root))
        shutil.copy(SCRIPT, folder)
        environment = {**os.environ, "OMP_NUM_THREADS": "1", "GEARTRAIN_POOL": str(root / "pool")}
        stack.callback(subprocess.run, [*GEARTRAIN, "serve", "--stop"], env=environment, capture_output=True)
        invite = [*GEARTRAIN, "invite", "laptop", "--address", "127.0.0.1:0"]
        subprocess.run(invite, env=environment, capture_output=True, check=True)

        for label, plain_kind, run_kind in LOOPS[:1] if quick else LOOPS:
            plain = []
            pooled = []
            for _ in range(1 if quick else 2):
                plain.append(_seconds_per_step([sys.executable, SCRIPT.name, plain_kind, steps], folder, environment))
                pooled.append(_seconds_per_step([*GEARTRAIN, "run", SCRIPT.name, run_kind, steps], folder, environment))
            yield label, f"{1e3 * min(plain):.2f}", f"{1e3 * min(pooled):.2f}", f"{min(pooled) / min(plain):.2f}"
