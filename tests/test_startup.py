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
def test_commands_avoid_slow_imports():
    cached_task_workload(get_task("digits"))  # as after the first run on a machine
    run(
        """
digits = "--task", "digits", "--cluster", "ethernet-10g", "--workers", "2"
for words in (
    ("predict", *digits),
    ("compare", *digits, "--steps", "1", "--strategies", "ddp"),
):
    assert not loaded(*words), (words, loaded(*words))
""",
    )
