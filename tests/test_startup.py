"""Checks that commands avoid slow imports, as a proxy for startup time."""

import subprocess
import sys

import pytest

from geartrain.simulator.models.workload_cache import cached_task_workload
from geartrain.tasks.registry import get_task

SLOW = {"altair", "pandas", "scipy", "sklearn", "transformers"}
"""Modules that take from a tenth of what PyTorch itself takes to as much, and that few runs need."""

COMMANDS = """
import sys
from geartrain.cli.main import main

def loaded(*words):
    try:
        main(words)
    except SystemExit as leaving:
        assert not leaving.code, leaving.code
    return SLOW & set(sys.modules)

"""

SCRIPT = """
import sys
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
model = DistributedDataParallel(nn.Linear(4, 4))
optimizer = torch.optim.AdamW(model.parameters())
model(torch.ones(2, 4)).sum().backward()
optimizer.step()
assert not SLOW & set(sys.modules), SLOW & set(sys.modules)
"""


def run(text: str, *arguments: str) -> None:
    command = [sys.executable, "-c", (COMMANDS + text).replace("SLOW", repr(SLOW)), *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr


def test_help_loads_no_torch():
    run(
        """
import geartrain
assert not {"numpy", "pydantic", "rich", "torch", "typer"} & set(sys.modules)
loaded("--help")
assert not {"numpy", "pydantic", "torch"} & set(sys.modules), [*sys.modules]
"""
    )


@pytest.mark.extended
def test_commands_and_simulated_ranks_avoid_slow_imports(tmp_path):
    cached_task_workload(get_task("digits"))  # as after the first run on a machine
    (tmp_path / "train.py").write_text(f"import helper\n{SCRIPT.replace('SLOW', repr(SLOW))}")
    (tmp_path / "helper.py").write_text("import numpy")
    (tmp_path / "other.py").write_text("import torch.distributed.fsdp")  # which nobody imports
    run(
        """
digits = "--task", "digits", "--cluster", "ethernet-10g", "--workers", "2"
for words in (
    ("predict", *digits),
    ("compare", *digits, "--steps", "1", "--strategies", "ddp"),
    ("simulate", "--workers", "2", sys.argv[1]),
):
    assert not loaded(*words), (words, loaded(*words))
""",
        str(tmp_path / "train.py"),
    )
