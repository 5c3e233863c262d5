"""Accelerate scripts without any geartrain in them, on two nodes, against the same script under `python`."""

import json
from pathlib import Path

import pytest
import torch

from tests.integrations.test_elastic_libraries import HAS_LIBRARIES
from tests.integrations.test_unchanged_scripts import run_python
from tests.job_server import require_nats_server
from tests.tiers import matrix_case

pytestmark = [
    pytest.mark.multi,
    pytest.mark.extended,
    pytest.mark.timeout(400),
    pytest.mark.skipif(not HAS_LIBRARIES, reason="the extra 'libraries' is not installed"),
]

SHARED = {
    "batches of one": {"arguments": []},
    "resumed": {"arguments": ["workers=1", "steps=19", "resume=9"]},
    "parts": {"arguments": ["batch=4", "accumulation=1"]},
    "own accumulation": {"arguments": ["style=manual", "batch=4", "accumulation=2", "rows=48"]},
    "weight and rate by epoch": {"arguments": ["style=epochs", "steps=28"]},
    "epochs that end early": {"arguments": ["style=capped", "batch=2", "accumulation=1", "rows=90", "steps=135"]},
    "a break before the body": {
        "arguments": ["style=capped before", "batch=2", "accumulation=1", "rows=90", "steps=135"]
    },
    "a sampler with a list": {"arguments": ["style=NumPy sampler, in place"]},
    "a batch sampler with a count": {"arguments": ["style=pairs, counts", "batch=2", "rows=52"]},
    "a shuffled stream": {"arguments": ["style=stream"]},
    "lost node": {"arguments": [], "helper_variables": {"LAST_STEP": "12"}},
}
ALONE = {
    "with a moving average of the weights": {"arguments": ["style=averages"]},
    "steps of unequal sizes": {"arguments": ["style=manual"]},
    "the sampler draws": {"arguments": ["style=sampler, batch by batch"]},
}
WITHOUT_HELPER = {"no other node": {"arguments": [], "has_helper": False, "strategy": "auto"}}
# One for whole batches with a resume, for parts of batches, for the loop's control flow, for a sampler and for a fault.
SHARED_IN_CI = ("resumed", "parts", "a break before the body", "a sampler with a list", "lost node")


def run_cases(folder, cases):
    require_nats_server()
    arguments = ["-m", "tests.integrations.accelerate_runs", folder, json.dumps(cases)]
    done = run_python(folder, *arguments, cwd=Path(__file__).parents[2], OMP_NUM_THREADS="1")
    assert done.returncode == 0, done.stderr[-4000:]
    return folder


@pytest.fixture(scope="module")
def shared(request, tmp_path_factory):
    """Run the cases of the selected tests, in one process that imports Accelerate."""
    cases = SHARED | ALONE | WITHOUT_HELPER
    selected = {}
    for item in request.session.items:
        if item.path == request.path and "shared" in item.fixturenames:
            [name] = item.callspec.params.values()
            selected[name] = cases[name]
    return run_cases(tmp_path_factory.mktemp("shared"), selected)


def load_result(folder):
    assert folder.with_suffix(".code").read_text() == "0", folder.with_suffix(".log").read_text()
    return torch.load(folder / "result.pt")


def rows_in(folder):
    return sorted(map(int, (folder / "rows").read_text().split()))


def files_in(folder):
    return sorted(str(path.relative_to(folder)) for path in folder.rglob("*"))


@pytest.mark.parametrize("name", [matrix_case(name, in_ci=name in SHARED_IN_CI) for name in SHARED])
def test_two_nodes_give_the_weights_averages_logs_and_files_of_python(name, shared):
    plain, main, helper = (shared / name / node for node in ("plain", "main", "helper"))
    torch.testing.assert_close(load_result(main), load_result(plain), rtol=1e-4, atol=1e-5)
    assert files_in(main) == files_in(plain) and files_in(helper) == ["rows"]
    assert len(rows_in(main)) < 0.85 * len(rows_in(plain))
    assert "alone" not in main.with_suffix(".log").read_text()
    assert helper.with_suffix(".ended").exists() and "Traceback" not in helper.with_suffix(".log").read_text()


@pytest.mark.parametrize("reason", ALONE)
def test_a_loop_that_cannot_be_shared_trains_alone_and_says_why(reason, shared):
    plain, main = (shared / reason / node for node in ("plain", "main"))
    torch.testing.assert_close(load_result(main), load_result(plain), rtol=0, atol=0)
    (line,) = main.with_suffix(".log").read_text().splitlines()
    assert "Training alone" in line and reason in line


@pytest.mark.parametrize("name", WITHOUT_HELPER)
def test_without_another_node_it_gives_what_python_gives(name, shared):
    plain, main = (shared / name / node for node in ("plain", "main"))
    torch.testing.assert_close(load_result(main), load_result(plain))
    assert rows_in(main) == rows_in(plain)
