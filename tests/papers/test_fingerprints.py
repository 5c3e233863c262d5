"""A paper's fingerprint notices each kind of change to its behavior, and no refactoring."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from geartrain.papers.catalog import load_experiment
from geartrain.papers.shared.fingerprint import changed_values
from tests.paper_fingerprints import explain_changes, run_short_form

ROOT = Path(__file__).parents[2]
PRINT_FINGERPRINT = """
import json, sys
from tests.paper_fingerprints import run_short_form

print(json.dumps(run_short_form(sys.argv[1])[1]))
"""
TRAINS = "dasgd"
HAS_NO_STRATEGY = "large-scale-archs"
MERGE = ("strategies/local/fragment.py", "dtype), 1 - local_weight)")
DASGD_EXPERIMENT = "papers/dasgd/experiment.py"

# The paper; the file, its text and the replacement; and the beginning of a value's name that must change.
MUTATIONS = {
    "update rule": (TRAINS, (*MERGE, "dtype), 1 - 0.9 * local_weight)"), "held-out loss in the probe of dasgd"),
    "model": (TRAINS, ("papers/shared/image_task.py", "nn.ReLU()", "nn.GELU()"), "norm of the initial gradient"),
    "end of the schedule": (TRAINS, (DASGD_EXPERIMENT, "(1 - progress) / 0.75", "1"), "mean learning rate"),
    "default option": (
        HAS_NO_STRATEGY,
        ("strategies/data_parallel/ddp.py", "= DEFAULT_BUCKET_SIZE", "= 2 * DEFAULT_BUCKET_SIZE"),
        "setting bucket_size",
    ),
    "kernel efficiency": (
        HAS_NO_STRATEGY,
        ("simulator/compute/kernel_efficiency.json", '"flops_fraction": 0.794', '"flops_fraction": 0.78'),
        "compute seconds of vgg16",
    ),
    "cost model": (
        HAS_NO_STRATEGY,
        ("papers/shared/conv_algorithms.py", "_OUTPUT_TILE = 4", "_OUTPUT_TILE = 2"),
        "sum of",
    ),
}


def fingerprint_after(edits, name, folder):
    """Return the fingerprint in an edited copy of the package. In this process, caches would hide or keep the edits."""
    shutil.copytree(ROOT / "geartrain", folder / "geartrain")
    for file, old, new in edits:
        path = folder / "geartrain" / file
        text = path.read_text(encoding="utf-8")
        assert old in text
        path.write_text(text.replace(old, new), encoding="utf-8")
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(folder), str(ROOT)])}
    command = [sys.executable, "-c", PRINT_FINGERPRINT, name]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.slow
@pytest.mark.multi
@pytest.mark.parametrize("mutation", MUTATIONS)
def test_a_change_in_behavior_is_noticed(mutation, tmp_path):
    name, edit, expected = MUTATIONS[mutation]
    changes = changed_values(run_short_form(name)[1], fingerprint_after([edit], name, tmp_path))
    assert any(change.startswith(expected) for change in changes), changes


@pytest.mark.slow
@pytest.mark.multi
def test_refactoring_wording_and_rules_keep_the_fingerprint(tmp_path):
    edits = [
        (*MERGE, "dtype), weight=-(local_weight - 1))"),
        ("papers/shared/image_task.py", "network: Callable", "new_option: int = 0\n    network: Callable"),
        (DASGD_EXPERIMENT, "LOCAL_BATCH", "SAMPLES_PER_WORKER"),
        (DASGD_EXPERIMENT, '"S-SGD"', '"synchronous SGD"'),
        (DASGD_EXPERIMENT, "the authors", "its authors"),
        (DASGD_EXPERIMENT, "An MLP", "A perceptron"),
        ("papers/shared/intervals.py", "MIN_GAIN = 1.05", "MIN_GAIN = 1.1"),
        (DASGD_EXPERIMENT, "OneCycle", "TriangularSchedule"),
        (DASGD_EXPERIMENT, "samples=50 * MNIST_EPOCH", "samples=(EPOCHS := 50) * MNIST_EPOCH"),
    ]
    assert changed_values(run_short_form(TRAINS)[1], fingerprint_after(edits, TRAINS, tmp_path)) == []


@pytest.mark.extended
def test_a_setting_that_the_short_form_skips_is_named_with_the_command(monkeypatch):
    _, recorded = run_short_form(HAS_NO_STRATEGY)
    assert explain_changes(HAS_NO_STRATEGY, recorded, recorded) == ""
    monkeypatch.setattr(load_experiment(HAS_NO_STRATEGY), "GPU_COUNTS", (2, 4, 16))
    message = explain_changes(HAS_NO_STRATEGY, recorded, run_short_form(HAS_NO_STRATEGY)[1])
    for expected in ("(2, 4, 8)", "(2, 4, 16)", f"make papers NAMES={HAS_NO_STRATEGY}"):
        assert expected in message
