import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.stored.released import FIXTURES, skip_without


@pytest.fixture(scope="session")
def interpreter():
    """A process that forks for each program, so that the libraries are imported once."""
    command = [sys.executable, "-m", "tests.stored.programs"]
    options = {"cwd": Path(__file__).parents[2], "env": os.environ | {"OMP_NUM_THREADS": "1"}, "text": True}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **options) as process:
        yield process


@pytest.fixture
def run_program(interpreter, workdir):
    """Runs a case of `programs.py` in the current folder, and returns its `result` or its `error`."""

    def run(case, **options):
        print(json.dumps([case, str(workdir), options]), file=interpreter.stdin, flush=True)
        return json.loads(interpreter.stdout.readline())

    return run


@pytest.fixture
def copy_fixture(workdir):
    """Copies what the release has stored for a case into the current folder."""

    def copy(case):
        if case.startswith(("transformers", "lightning")):
            skip_without(case.partition("-")[0])
        shutil.copytree(FIXTURES / case, workdir, dirs_exist_ok=True)

    return copy
