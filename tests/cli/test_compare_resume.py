"""End-to-end tests of `compare --resume` and `--jobs` with killed and interrupted runs."""

import json
import os
import signal
import subprocess
import sys
import time

import pytest

from geartrain.checkpoint.files import METADATA_FILE, latest_checkpoint
from geartrain.cli.main import main
from geartrain.compare import runner
from geartrain.compare.jobs import execute_job, failed_result
from geartrain.reports.loader import read_runs
from geartrain.trainer.run.resume import CHECKPOINT_DIR
from tests.printed_text import unwrapped
from tests.tiers import slow

GRID = ["compare", "--task", "digits", "--cluster", "ethernet-1g", "--workers", "2", "--batch", "64", "--steps", "50"]
GRID += ["--strategies", "ddp,parameter_server:servers=2,peer_to_peer"]
GRID += ["--checkpoint-every", "5", "--target-loss", "2.25", "--one-worker-budget", "0", "--json"]


def run_cli_json(capsys, *args, code=0):
    with pytest.raises(SystemExit) as system_exit:
        main(args)
    assert (system_exit.value.code or 0) == code
    found = json.loads(capsys.readouterr().out)["runs"]
    for row in found:
        row.pop("out")
    return found


def start_compare_process(out, *args):
    """Start the comparison in a subprocess and wait until both of its jobs have completed a checkpoint."""
    process = subprocess.Popen(
        [sys.executable, "-m", "geartrain", *GRID, "--jobs", "2", "--out", str(out), *args],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    until = time.monotonic() + 90
    while len({path.parents[1] for path in out.glob(f"*/{CHECKPOINT_DIR}/step-*/{METADATA_FILE}")}) < 2:
        assert process.poll() is None and time.monotonic() < until, process.communicate()[1]
        time.sleep(0.02)
    return process


def wait_until_gone(session):
    """Wait until all processes of an OS session have exited. Children exit when their parent dies."""
    until = time.monotonic() + 20
    while subprocess.run(["ps", "-o", "pid=", "-s", str(session)], capture_output=True, text=True).stdout.split():
        assert time.monotonic() < until
        time.sleep(0.05)


@pytest.mark.extended
@pytest.mark.multi
def test_killed_and_resumed_grid_matches_uninterrupted(capsys, tmp_path):
    process = start_compare_process(tmp_path / "killed")
    os.kill(process.pid, signal.SIGKILL)
    process.communicate()
    wait_until_gone(process.pid)
    unfinished = [
        path for path in (tmp_path / "killed").iterdir() if path.is_dir() and not (path / "run.json").exists()
    ]
    assert any(latest_checkpoint(path / CHECKPOINT_DIR) for path in unfinished)
    resumed = run_cli_json(capsys, "compare", "--resume", str(tmp_path / "killed"), "--json")
    whole = run_cli_json(capsys, *GRID, "--out", str(tmp_path / "whole"))
    assert resumed == whole
    assert all(row["time_to_target"] and row["steps"] < 50 for row in whole)
    for name in (row.name for row in (tmp_path / "whole").iterdir() if row.is_dir()):
        mine, other = (tmp_path / folder / name / "steps.jsonl" for folder in ("killed", "whole"))
        assert mine.read_text() == other.read_text()


@pytest.mark.extended
@pytest.mark.multi
def test_ctrl_c_stops_all_jobs_and_keeps_partial_results(capsys, tmp_path):
    process = start_compare_process(tmp_path, "--steps", "400", "--target-loss", "0")
    os.kill(process.pid, signal.SIGINT)
    out, err = process.communicate(timeout=60)
    assert process.returncode == 130, err
    assert [row["steps"] > 0 for row in json.loads(out)["runs"]] == [True, True] and "Traceback" not in err
    assert "1 of 3 runs did not start" in err and "stopped after" in unwrapped(err)
    wait_until_gone(process.pid)
    assert len(json.loads((tmp_path / "compare.json").read_text())) == 2


@pytest.mark.extended
def test_parallel_jobs_give_same_results(capsys, tmp_path):
    few = ["--strategies", "ddp,peer_to_peer", "--steps", "3", "--checkpoint-every", "0"]
    one = run_cli_json(capsys, *GRID, *few)
    two = run_cli_json(capsys, *GRID, *few, "--jobs", "2")
    assert one == two and len(one) == 2


@pytest.mark.extended
def test_resume_with_conflicting_options_is_rejected(capsys, tmp_path):
    few = ["--strategies", "ddp", "--steps", "2", "--out", str(tmp_path)]
    run_cli_json(capsys, *GRID, *few)
    again = ["compare", "--resume", str(tmp_path)]
    assert run_cli_json(capsys, *again, "--json", "--workers", "2") == run_cli_json(
        capsys, *again, "--json", "--out", str(tmp_path)
    )
    with pytest.raises(SystemExit) as system_exit:
        main([*again, "--seeds", "3", "--batch", "6"])
    err = " ".join(capsys.readouterr().err.split())
    assert (
        system_exit.value.code == 2 and "--seeds 0,1,2, there --seeds 0" in err and "--batch 6, there --batch 64" in err
    )


@pytest.mark.extended
def test_resume_is_suggested_only_if_it_works_and_accepts_more_steps(capsys, tmp_path):
    start = "compare --task digits --cluster ethernet-1g --workers 1 --strategies single --lr-scales 1e-9,2 --jobs 1"
    command = [*start.split(), "--target-metric", "0.3", "--out", str(tmp_path), "--json"]

    def error_of(*args):
        with pytest.raises(SystemExit, match=r"^2$"):
            main(list(args))
        return " ".join(capsys.readouterr().err.split())

    stuck, reached, *_ = run_cli_json(capsys, *command, "--steps", "31")  # the search grows
    assert stuck["time_to_target"] is None and reached["time_to_target"]
    assert "--resume" not in error_of(*command, "--steps", "31", "--target-metric", "0.2")
    assert "--resume to continue" in error_of(*command, "--steps", "33")
    (kept,) = tmp_path.glob("*lr_scale-2.0/run.json")
    saved_at = kept.stat().st_mtime_ns
    extended = run_cli_json(capsys, *command, "--steps", "33", "--resume")
    assert extended[0]["steps"] == 33 and kept.stat().st_mtime_ns == saved_at
    assert "give --steps 33 or more" in error_of("compare", "--resume", str(tmp_path), "--steps", "32")


@pytest.mark.extended
def test_resume_reuses_measured_op_timings(capsys, tmp_path):
    local = ["compare", "--task", "digits", "--workers", "2", "--steps", "2", "--strategies", "single,ddp"]
    flags = [*local, "--workers", "1", "--out", str(tmp_path), "--json"]
    whole = run_cli_json(capsys, *flags)
    for path in tmp_path.glob("ddp*/run.json"):
        path.unlink()
    assert run_cli_json(capsys, "compare", "--resume", str(tmp_path), "--json") == whole


USER_TASKS = """
from geartrain.tasks.digits import Digits

class Mine(Digits):
    name = "mine"

    def evaluate(self, model):
        return {"trained": float(not next(model.parameters()).equal(next(self.build_model(0).parameters())))}

class Blind(Digits):
    def evaluate(self, model):
        return {}
"""


@pytest.mark.extended
@pytest.mark.multi
def test_user_task_runs_on_real_engine(capsys, workdir):
    (workdir / "own.py").write_text(USER_TASKS)
    flags = [
        "compare",
        "--task",
        "own.py:Mine",
        "--workers",
        "2",
        "--strategies",
        "ddp",
        "--steps",
        "12",
        "--json",
    ]
    flags += ["--one-worker-budget", "0"]
    real = run_cli_json(capsys, *flags, "--engine", "real", "--target-metric", "0.05", "--evaluate-every", "3")[0]
    assert real["steps"] == 4 and real["time_to_target"] > 0 and real["metric"] > 0.05


def test_a_metric_target_needs_a_metric(capsys, workdir):
    (workdir / "own.py").write_text(USER_TASKS)
    with pytest.raises(SystemExit) as system_exit:
        main(["compare", "--task", "own.py:Blind", "--target-metric", "0.5"])
    assert system_exit.value.code == 2 and "has no metric" in unwrapped(capsys.readouterr().err)


@pytest.mark.extended
@pytest.mark.parametrize("strategy", [slow("ddp"), "local_sgd"])
def test_resume_with_different_worker_count(strategy, capsys, tmp_path):
    """The run resumes from its last checkpoint with the same global batch. Later resumes keep the new size."""
    grid = ["compare", "--task", "digits", "--cluster", "ethernet-1g", "--steps", "7", "--checkpoint-every", "5"]
    out = ["--out", str(tmp_path), "--json"]
    (before,) = run_cli_json(capsys, *grid, "--strategies", strategy, "--workers", "2", *out)
    (after,) = run_cli_json(capsys, "compare", "--resume", str(tmp_path), "--workers", "3", "--json")
    assert (before["workers"], before["steps"], after["workers"], after["steps"]) == (2, 7, 3, 7)
    (resumed_log,) = tmp_path.glob("*--3/steps.jsonl")
    assert {json.loads(line)["step"] for line in resumed_log.read_text().splitlines()} == {5, 6}
    assert after["final_loss"] == pytest.approx(before["final_loss"], rel=1e-2)
    assert run_cli_json(capsys, "compare", "--resume", str(tmp_path), "--json") == [after]
    assert [run.setup.workers for run in read_runs([tmp_path])] == [3]


@pytest.mark.extended
def test_tuned_batch_sizes_are_restored_on_resume(capsys, tmp_path):
    flags = ["--strategies", "ddp", "--batch", "64,32", "--steps", "10", "--checkpoint-every", "0", "--jobs", "1"]
    rows = run_cli_json(capsys, *GRID, *flags, "--out", str(tmp_path))
    assert [row["batch"] for row in rows] == [32, 64] and sum(row["selected"] for row in rows) == 1
    assert run_cli_json(capsys, "compare", "--resume", str(tmp_path), "--json") == rows


@pytest.mark.parametrize(("reason", "code"), [("rank 0 was killed", 1), ("CUDA out of memory", 0)])
def test_failed_baseline_is_reported_and_repeated_on_resume(reason, code, capsys, monkeypatch, tmp_path):
    def fail_baseline(grid, job, engines):
        return failed_result(job, reason) if job.is_baseline else execute_job(grid, job, engines)

    monkeypatch.setattr(runner, "execute_job", fail_baseline)
    with pytest.raises(SystemExit) as ended:
        main([*GRID, "--strategies", "ddp", "--steps", "1", "--jobs", "1", "--out", str(tmp_path)])
    assert ended.value.code == code and reason in unwrapped(capsys.readouterr().err)
    monkeypatch.undo()
    run_cli_json(capsys, "compare", "--resume", str(tmp_path), "--jobs", "1", "--json")
    assert json.loads((tmp_path / "compare.json").read_text())[0]["efficiency"] > 0
