"""Runs the examples from the Lightning and Hugging Face documentation pages unchanged."""

import importlib.util
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.multi, pytest.mark.extended, pytest.mark.timeout(1200)]
DOCS = Path(__file__).parents[2] / "docs"
PROGRAM = re.compile(r'^```python title="(\w+\.py)"\n(.*?)^```$', re.MULTILINE | re.DOTALL)
COMMANDS = re.compile(r"^```bash\n(.*?)^```$", re.MULTILINE | re.DOTALL)
LAUNCHERS = {"python": [sys.executable], "torchrun": [sys.executable, "-m", "torch.distributed.run"]}


@pytest.mark.parametrize(
    ("page", "library", "reached"),
    [
        ("how-to/lightning.md", "lightning", lambda words: words[0] == "accuracy" and float(words[1]) > 0.9),
        ("how-to/hugging-face.md", "transformers", lambda words: words[0] == "loss" and float(words[1]) < 1),
    ],
)
def test_documented_example_runs(page, library, reached, tmp_path):
    if importlib.util.find_spec(library) is None:
        pytest.skip(f"{library} is not installed; the extra 'libraries' has it")
    text = (DOCS / page).read_text(encoding="utf-8")
    name, program = PROGRAM.search(text).groups()
    (tmp_path / name).write_text(program)
    lines = COMMANDS.search(text)[1].splitlines()
    assert len(lines) == 3
    for line in lines:
        starter, *words = shlex.split(line)
        done = subprocess.run([*LAUNCHERS[starter], *words], cwd=tmp_path, capture_output=True, text=True, timeout=390)
        assert done.returncode == 0, done.stdout + done.stderr
        assert reached(done.stdout.splitlines()[-1].split()), done.stdout
