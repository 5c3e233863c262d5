"""Tests on a pretended Mac, Windows PC and GPU host. They find accidental dependencies, not platform quirks."""

import ast
import json
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

import geartrain
from geartrain.common.errors import ConfigurationError
from geartrain.trainer.run.backend import create_real_engine
from tests.job_server import start_server
from tests.runtime.other_platforms.typeshed import names_missing_on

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
    if "PRETEND_PLATFORM" in variables:
        environ["PRETEND_MISSING"] = json.dumps(names_missing_on(variables["PRETEND_PLATFORM"]))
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
@pytest.mark.extended
def test_mac_trains_in_an_elastic_job_with_a_linux_node(tmp_path):
    with start_server(tmp_path / "job", min_nodes=2) as server, ThreadPoolExecutor() as pool:
        mac = pool.submit(run_session, tmp_path, "join", PRETEND_PLATFORM="macos")
        while not geartrain.status(server.invite_path).nodes:
            assert not mac.done(), mac.result()
        linux = geartrain.train("digits", strategy="ddp:codec=int8", steps=6, join=server.invite_path)
        assert mac.result() == {}
    torch.testing.assert_close(load_file(tmp_path / "node/model/model.safetensors"), linux.model.state_dict())


def unguarded_linux_calls(source):
    """Return what macOS lacks, if the function or the top-level statement that uses it does not test `IS_LINUX`."""
    linux_only = {"ctypes.CDLL"}
    for module, names in names_missing_on("macos").items():
        linux_only.update(f"{module}.{name}" for name in names)

    found = []
    statements = ast.parse(source).body
    while statements:
        statement = statements.pop()
        if isinstance(statement, ast.ClassDef):
            statements.extend(statement.body)
            continue
        used = set()
        for node in ast.walk(statement):
            if isinstance(node, ast.Name):
                used.add(node.id)
            elif isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
                used.add(f"{node.value.id}.{node.attr}")
            elif isinstance(node, ast.ImportFrom):
                used.update(f"{node.module}.{alias.name}" for alias in node.names)
        if "IS_LINUX" not in used:
            found.extend(used & linux_only)
    return found


@pytest.mark.extended
def test_linux_calls_are_guarded():
    """Unlike a pretended Mac, this also covers the code that runs only after a fault."""
    example = "from select import epoll\nos.sched_getaffinity(0)\nos.getpid()\nif IS_LINUX: os.memfd_create('a')"
    assert sorted(unguarded_linux_calls(example)) == ["os.sched_getaffinity", "select.epoll"]

    found = {}
    for path in (ROOT / "geartrain").rglob("*.py"):
        is_linux_module = "emulated" in path.parts or path.name in ("landlock.py", "linux_syscalls.py")
        if not is_linux_module and (calls := unguarded_linux_calls(path.read_text(encoding="utf-8"))):
            found[path] = calls
    assert found == {}


@pytest.mark.multi
@pytest.mark.slow
def test_windows_predicts_and_attaches_and_otherwise_points_to_wsl(tmp_path):
    features = "import predict compare real train emulate attach join_from_loop"
    failures = run_session(tmp_path, features, PRETEND_PLATFORM="windows")
    assert list(failures) == ["real", "train", "emulate", "join_from_loop"], failures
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
