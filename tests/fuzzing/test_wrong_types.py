"""A wrong value in a file ends the command with exit code 2, and names the file, the key and what was expected."""

import json
import re
from functools import reduce
from operator import getitem
from pathlib import Path

import pytest

from tests.fuzzing.commands import QWEN2, RUN, call, edit_file, write_comparison
from tests.printed_text import unwrapped

EXPORT, RESUME = "report runs --to csv:tables", "compare --resume runs --jobs 1"
CONFIG = "predict --workload hf:qwen2.json"


@pytest.fixture(autouse=True)
def valid_files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_comparison(tmp_path / "runs")
    Path("qwen2.json").write_text(json.dumps(QWEN2))
    Path("llama.json").write_text(json.dumps({**QWEN2, "model_type": "llama"}))


@pytest.mark.parametrize(
    ("command", "file", "key", "value", "expected"),
    [
        ("report runs", f"runs/{RUN}/run.json", "timing.step_time", "0.5", "a number"),
        ("report runs", f"runs/{RUN}/run.json", "nodes.events[0].begin", None, "a number"),
        ("report runs", f"runs/{RUN}/run.json", "files", {"/dev/zero": ""}, "'steps.jsonl'"),
        ("report runs", "runs/grid.json", f"runs.{RUN}.workers", True, "an integer"),
        (EXPORT, f"runs/{RUN}/run.json", "setup.config", [], "an object"),
        (EXPORT, f"runs/{RUN}/trace.json.gz", "traceEvents[3].pid", "0", "an integer"),
        (RESUME, "runs/grid.json", "arguments.workers", 2, "a list"),
        (RESUME, "runs/grid.json", "files", [], "an object"),
        (RESUME, "runs/baselines.json", "local", {"step_time": "fast", "fits": True}, "a number"),
        (RESUME, "runs/compute.json", "entries[1].seconds", -1, "a number greater than or equal to 0"),
        (RESUME, "runs/grid.json", "arguments.target_loss", "9", "a number"),
        ("predict --workload hf:llama.json", "llama.json", "tie_word_embeddings", "false", "true or false"),
        (CONFIG, "qwen2.json", "hidden_size", "64", "an integer"),
        (CONFIG, "qwen2.json", "num_hidden_layers", 2**31, "a number less than or equal to 1000"),
    ],
)
def test_wrong_value_is_named(command, file, key, value, expected):
    *parents, last = (int(part) if part.isdigit() else part for part in re.findall(r"[^.\[\]]+", key))

    def edit(data):
        reduce(getitem, parents, data)[last] = value
        return data

    edit_file(Path(file), edit)
    code, output = call(command.split())
    assert code == 2 and file in output and key in output and f"expected {expected}" in unwrapped(output), output


def test_wrong_step_is_named_by_line_and_nothing_is_exported():
    edit_file(Path("runs", RUN, "steps.jsonl"), lambda rows: [rows[0], {**rows[1], "loss": "low"}])
    code, output = call(EXPORT.split())
    assert code == 2 and re.search(r"steps.jsonl.*line 2.*loss: expected a number, got 'low'", unwrapped(output))
    assert not Path("tables").exists()
