"""Tests on a pretended Mac, Windows PC and GPU host. They find accidental dependencies, not platform quirks."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import geartrain
from geartrain.common.errors import ConfigurationError
from geartrain.run.backend import create_real_engine

FOLDER = Path(__file__).parent / "other_platforms"
ROOT = Path(__file__).parents[2]
ONE_GPU = """
#include <stdlib.h>
int cudaGetDeviceCount(int *count) {
    const char *visible = getenv("CUDA_VISIBLE_DEVICES");
    *count = !visible || *visible;
    return *count ? 0 : 100; /* cudaErrorNoDevice */
}
"""
"""Replaces the CUDA runtime's device count. PyTorch's C++ code then sees a GPU, and any use of it fails."""

pytestmark = [pytest.mark.skipif(sys.platform != "linux", reason="pretends on top of Linux"), pytest.mark.timeout(400)]


def run_session(folder, features, **variables):
    """Return the features that did not work, with their messages."""
    path = f"{FOLDER}:{ROOT}" if "PRETEND_PLATFORM" in variables else str(ROOT)
    command = [sys.executable, FOLDER / "session.py", *features.split()]
    environ = {**os.environ, "PYTHONPATH": path, **variables}
    done = subprocess.run(command, cwd=folder, env=environ, capture_output=True, text=True)
    assert done.returncode == 0 and "Traceback" not in done.stderr, done.stderr
    outcomes = json.loads(done.stdout.splitlines()[-1])
    return {feature: outcome for feature, outcome in outcomes.items() if outcome != "ok"}


@pytest.mark.multi
@pytest.mark.extended
def test_everything_but_emulation_works_without_linux(tmp_path):
    failures = run_session(tmp_path, "import compare real train emulate attach", PRETEND_PLATFORM="macos")
    assert list(failures) == ["emulate"] and "needs Linux" in failures["emulate"], failures


@pytest.mark.multi
@pytest.mark.slow
def test_windows_predicts_plans_and_attaches_and_otherwise_points_to_wsl(tmp_path):
    features = "import predict plan compare real train emulate attach"
    failures = run_session(tmp_path, features, PRETEND_PLATFORM="windows")
    assert list(failures) == ["real", "train", "emulate"], failures
    assert all("WSL" in message for message in failures.values())


@pytest.mark.multi
@pytest.mark.newest_torch
def test_simulations_ignore_the_host_gpu(tmp_path):
    if not torch.backends.cuda.is_built() or not shutil.which("cc"):
        pytest.skip("needs the CUDA build and a C compiler")
    library = str(tmp_path / "one_gpu.so")
    subprocess.run(["cc", "-shared", "-fPIC", "-xc", "-", "-o", library], input=ONE_GPU, text=True, check=True)
    features = "host_gpu compare parallel_compare"
    assert run_session(tmp_path, features, LD_PRELOAD=library, CUDA_VISIBLE_DEVICES="0") == {}


def fake_gpus(monkeypatch, count):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: count > 0)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: count)


@pytest.mark.parametrize(
    ("gpus", "requested", "device"), [(0, None, "cpu"), (4, None, "cuda"), (2, "cpu", "cpu"), (4, "cuda", "cuda")]
)
def test_real_runs_use_gpus_if_there_are_any(monkeypatch, gpus, requested, device):
    fake_gpus(monkeypatch, gpus)
    assert create_real_engine(None, 4, requested).device == device


@pytest.mark.parametrize(("gpus", "requested"), [(2, None), (2, "cuda"), (0, "cuda")])
def test_too_few_gpus_are_an_error_before_any_worker_starts(monkeypatch, gpus, requested):
    fake_gpus(monkeypatch, gpus)
    with pytest.raises(ConfigurationError, match=r"device=.cpu"):
        geartrain.train("digits", steps=1, workers=4, device=requested)
    with pytest.raises(ConfigurationError, match=r"device=.cpu"):
        geartrain.compare(task="digits", steps=1, workers=[1, 4], engine="real", device=requested)
