"""The time that `geartrain run` adds to a script, with one other machine in the pool."""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from benchmarks.common.results import Header, Outputs

EMPTY_SCRIPT = "import time; print(time.time())"

TRAINER_SCRIPT = """
import os, time
if "GEARTRAIN_JOIN" in os.environ and "GEARTRAIN_MAIN" not in os.environ:
    time.sleep(600)  # a real second machine would not take this one's cores

import torch, transformers

class FirstStep(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        print(time.time())

config = transformers.GPT2Config(vocab_size=100, n_embd=64, n_layer=2, n_head=2)
data = [{"input_ids": torch.arange(16), "labels": torch.arange(16)}] * 64
arguments = transformers.TrainingArguments("out", max_steps=1, use_cpu=True, save_strategy="no", report_to=[])
model = transformers.GPT2LMHeadModel(config)
transformers.Trainer(model, arguments, train_dataset=data, callbacks=[FirstStep()]).train()
"""

# The script, what it has done when it prints the time, the number of source files, and the megabytes of data.
CASES = (
    (EMPTY_SCRIPT, "the first line", 20, 1),
    (EMPTY_SCRIPT, "the first line", 2000, 400),
    (TRAINER_SCRIPT, "a `Trainer`'s first step", 20, 1),
)
GEARTRAIN = [sys.executable, "-m", "geartrain"]


def _time_script(command: list[str], folder: Path, environment: dict[str, str]) -> float:
    """Return the seconds until the script prints the time."""
    begin = time.time()
    # Linux divides a busy CPU among sessions, and `run` gives its script a new one.
    done = subprocess.run(
        [*command, "script.py"], cwd=folder, env=environment, capture_output=True, check=True, start_new_session=True
    )
    return float(done.stdout.split()[0]) - begin


def added_time(quick: bool = False) -> Outputs:
    yield Header("time until", "source files", "data, MB", "`python`, s", "added by the first `run`", "by later ones")
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        desktop = {**os.environ, "OMP_NUM_THREADS": "1", "GEARTRAIN_POOL": str(root / "desktop")}
        stack.callback(subprocess.run, [*GEARTRAIN, "serve", "--stop"], env=desktop, capture_output=True)
        invite = [*GEARTRAIN, "invite", "laptop", "--address", "127.0.0.1:0"]
        join = subprocess.run(invite, env=desktop, capture_output=True, text=True, check=True).stdout.split()[1:]
        laptop = {**desktop, "GEARTRAIN_POOL": str(root / "laptop")}
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
        machine = stack.enter_context(subprocess.Popen([*GEARTRAIN, *join], env=laptop, **pipes))
        stack.callback(machine.terminate)
        machine.stdout.readline()

        for script, event, num_files, megabytes in CASES[:1] if quick else CASES:
            folder = Path(tempfile.mkdtemp(dir=root))
            (folder / "script.py").write_text(script)
            (folder / "data.bin").write_bytes(os.urandom(megabytes * 10**6))
            for index in range(num_files):
                (folder / f"module_{index}.py").write_text(f"value = {index}\n" * 500)
            first = _time_script([*GEARTRAIN, "run"], folder, desktop)
            alone = []
            later = []
            for _ in range(1 if quick else 3):
                alone.append(_time_script([sys.executable], folder, desktop))
                later.append(_time_script([*GEARTRAIN, "run"], folder, desktop))
            own = statistics.median(alone)
            yield (
                event,
                num_files,
                megabytes,
                f"{own:.1f}",
                f"{first - own:.1f}",
                f"{statistics.median(later) - own:.1f}",
            )
