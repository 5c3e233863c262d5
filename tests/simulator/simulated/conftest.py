"""Fixtures for comparing the simulator with gloo, whose results are computed once per test run."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from geartrain.user_scripts.ranks.run import simulate_script
from geartrain.user_scripts.records.run import ScriptRecord
from geartrain.user_scripts.sandbox.session import open_sandbox

from geartrain.simulator.cluster.files import load_cluster

ROOT = Path(__file__).parents[3]
CLUSTER = load_cluster("ethernet-10g")


@pytest.fixture(scope="session")
def gloo(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the folder that holds the gloo reference results."""
    out = tmp_path_factory.mktemp("gloo")
    done = subprocess.run(
        [sys.executable, "-m", "tests.simulator.simulated.references", str(out)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=240,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return out


@pytest.fixture(scope="session")
def gloo_results(gloo: Path) -> Callable[[int, str], list[Any]]:
    """Return a lookup from (world size, case name) to the per-rank results on gloo."""
    loaded: dict[int, list[Any]] = {}

    def of(size: int, name: str) -> list[Any]:
        if size not in loaded:
            files = [gloo / str(size) / f"{rank}.pt" for rank in range(size)]
            loaded[size] = [torch.load(file, weights_only=False) for file in files]
        return [results[name] for results in loaded[size]]

    return of


@pytest.fixture(scope="session")
def simulated_results(tmp_path_factory: pytest.TempPathFactory) -> Callable[[int, str], list[Any]]:
    """Return a lookup from (world size, case name) to the per-rank results of the simulator.

    One run covers all cases of a size. The two-rank run first uses a fake GPU, which must not affect CPU results.
    """
    loaded: dict[int, list[Any]] = {}

    def of(size: int, name: str) -> list[Any]:
        if size not in loaded:
            out = tmp_path_factory.mktemp(f"simulated-{size}")
            args = [str(out), *(["--cuda"] if size == 2 else [])]
            simulate_script(str(ROOT / "tests/simulator/simulated/run_cases.py"), args, CLUSTER, size, fake_cuda=True)
            loaded[size] = [torch.load(out / f"{rank}.pt", weights_only=False) for rank in range(size)]
        return [results[name] for results in loaded[size]]

    return of


@pytest.fixture
def simulate(tmp_path: Path) -> Callable[..., ScriptRecord]:
    """Simulate a script given as text; keyword arguments are those of `simulate_script`."""

    def run(text: str, *args: str, ranks: int = 2, cluster: Any = CLUSTER, **options: Any) -> ScriptRecord:
        path = tmp_path / "script.py"
        path.write_text(text)
        # Looking ahead needs a sandbox.
        with open_sandbox(["python", str(path), *args], enabled=options.get("shapes_only", False)) as sandbox:
            return simulate_script(str(path), list(args), cluster, ranks, sandbox=sandbox, **options)

    return run
