"""The main node writes the outputs of the unmodified script, whatever happens to the job; see `restarted_job.py`."""

import csv
import json
from collections import defaultdict

import pytest
import torch
from safetensors.torch import load_file

from tests.integrations import restarted_job
from tests.integrations.test_elastic_libraries import pytestmark as pytestmark
from tests.runtime.launch.forked_programs import run_forked
from tests.tiers import matrix_case

TIMES = ("runtime", "per_second")


def files_in(folder):
    return {path.relative_to(folder) for path in folder.rglob("*") if path.is_file()}


def without_times(value):
    if isinstance(value, dict):
        return {key: without_times(item) for key, item in value.items() if not key.endswith(TIMES)}
    if isinstance(value, list):
        return [without_times(item) for item in value]
    return value


def approximately(value):
    if isinstance(value, dict):
        return {key: approximately(item) for key, item in value.items()}
    if isinstance(value, list):
        return [approximately(item) for item in value]
    return pytest.approx(value, rel=1e-4, abs=1e-6) if isinstance(value, float) else value


def read_output(path):
    """Return the logs, weights or counters in a file, as plain values."""
    if path.suffix == ".json":
        return without_times(json.loads(path.read_text()))
    if path.suffix == ".csv":
        rows = csv.DictReader(path.read_text().splitlines())
        return [{key: float(text) for key, text in row.items() if text} for row in rows]
    if path.suffix == ".safetensors":
        return {key: tensor.tolist() for key, tensor in load_file(path).items()}
    if path.suffix == ".ckpt":
        checkpoint = torch.load(path)
        weights = {key: tensor.tolist() for key, tensor in checkpoint["state_dict"].items()}
        return [weights, checkpoint["epoch"], checkpoint["global_step"], checkpoint["lr_schedulers"]]
    return None


def batches_by_step(path, *, resumes=True):
    batches = defaultdict(list)
    for step, has_resumed, rows in map(json.loads, path.read_text().splitlines()):
        if has_resumed == resumes:
            batches[step].append(rows)
    return batches


def joined(batches):
    return sorted(row for rows in batches for row in rows)


@pytest.mark.parametrize("name", [matrix_case(name, in_ci=name == "transformers") for name in restarted_job.SCRIPTS])
def test_the_main_node_has_the_outputs_of_a_single_process(name, job_server, tmp_path):
    done = run_forked(["-m", restarted_job.__name__, name, job_server.invite_path, tmp_path], tmp_path, timeout=350)
    assert done.returncode == 0, done.stderr[-4000:]

    output = tmp_path / "main/output"
    expected = tmp_path / "plain/output"
    assert files_in(output) == files_in(expected) != set()
    for path in files_in(expected):
        assert read_output(output / path) == approximately(read_output(expected / path)), path
    assert files_in(tmp_path / "interrupted") == files_in(tmp_path / "lasting") == set()
    for node in ("main", "lasting"):
        torch.testing.assert_close(torch.load(tmp_path / f"{node}.pt"), torch.load(tmp_path / "plain.pt"))

    # Before the kill, three nodes had shares. The main node went on without the interrupted one.
    plain = batches_by_step(tmp_path / "plain.rows", resumes=False)
    main = batches_by_step(tmp_path / "main.rows", resumes=False)
    helpers = [batches_by_step(tmp_path / f"{node}.rows") for node in ("interrupted", "lasting-before")]
    assert max(helpers[0]) < max(main) == restarted_job.KILL_STEP
    assert all(min(helper) < restarted_job.RESUME_STEP for helper in helpers)
    for step in range(restarted_job.RESUME_STEP):
        assert joined(main[step] + helpers[0][step] + helpers[1][step]) == joined(plain[step])

    # Afterwards, the remaining node went back with the main node, and stopped early with it.
    plain = batches_by_step(tmp_path / "plain.rows")
    main = batches_by_step(tmp_path / "main.rows")
    lasting = batches_by_step(tmp_path / "lasting.rows")
    assert main.keys() == plain.keys() and max(plain) + 1 < restarted_job.EPOCHS * 5
    assert min(lasting) <= restarted_job.RESUME_STEP + 2
    for step in plain:
        assert joined(main[step] + lasting[step]) == joined(plain[step])
        assert name == "accelerate" or all(len(rows) <= 3 for rows in lasting[step])
