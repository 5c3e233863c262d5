"""Hosts leave and join a live `geartrain train`, on real processes in network namespaces."""

import json
import os
import secrets
import subprocess
import sys
import tempfile
from collections import defaultdict

import pytest

from benchmarks.faults.chaos import find_unshare_command
from tests.engines.launch.launching import ROOT
from tests.faults.elastic_scenario import read_steps

pytestmark = [pytest.mark.multi, pytest.mark.xdist_group("processes"), pytest.mark.timeout(900)]

PERIOD = 5
DILOCO = f"diloco:period={PERIOD}"
STEPS = 200


def run_scenario(folder, strategy, *events, steps=STEPS, **environ):
    """Return the saved result, the hosts' exit codes and the logged steps."""
    unshare = find_unshare_command()
    if unshare is None:
        pytest.skip("this user cannot create namespaces with unshare")
    inherited = {name: value for name, value in os.environ.items() if not name.endswith("_SOCKET_IFNAME")}
    environ = {**inherited, **environ, "GEARTRAIN_SECRET": secrets.token_hex(16), "OMP_NUM_THREADS": "1"}
    with tempfile.TemporaryDirectory() as mounts:  # `folder` is too long for the address of a Unix socket
        args = [mounts, str(folder), strategy, str(steps), *events]
        command = [*unshare, sys.executable, "-m", "tests.faults.elastic_scenario", *args]
        subprocess.run(command, cwd=ROOT, env=environ, check=True, timeout=800)
    result = json.loads((folder / "run/run.json").read_text())
    assert result["steps"] == steps == len(result["losses"])
    assert (folder / "run/model/model.safetensors").exists()
    assert not (folder / "run/.hosts").exists()
    return result, json.loads((folder / "exit-codes.json").read_text()), read_steps(folder)


def check_participants(result, logged):
    """Check the reported participants against what the task saw, and that they shared the model but no samples."""
    by_step = defaultdict(dict)
    for entry in logged:
        by_step[entry["step"]][entry["host"]] = entry
    for step in range(1, result["steps"] + 1):
        hosts = [part["host"] for part in result["participants"] if part["first_step"] <= step <= part["last_step"]]
        entries = [by_step[step][host] for host in hosts]
        samples = [sample for entry in entries for sample in entry["samples"]]
        assert len(set(samples)) == len(samples) > 0
        if step % PERIOD == 1:
            assert len({entry["weights"] for entry in entries}) == 1
    for part in result["participants"]:
        assert part["first_step"] % PERIOD == 1
        assert part["last_step"] % PERIOD == 0


def count_processes(logged, host):
    return len({entry["pid"] for entry in logged if entry["host"] == host})


@pytest.mark.extended
def test_diloco_takes_in_new_hosts_and_outlives_its_leaders(tmp_path):
    result, exit_codes, logged = run_scenario(tmp_path, DILOCO, "start 3", "kill 0", "start 0", "cut 1")
    assert exit_codes == [0, 1, 0, 0]
    assert [part["worker"] for part in result["participants"]] == [0, 0, 1, 2, 3]
    assert sorted(result["lost_workers"]) == ["0", "1"]
    check_participants(result, logged)
    assert [entry["step"] for entry in logged if entry["host"] == "node-2"] == list(range(1, STEPS + 1))
    assert count_processes(logged, "node-2") == count_processes(logged, "node-3") == 1


@pytest.mark.slow
@pytest.mark.parametrize("environ", [{}, {"PACED_TASK_STREAMS": "1"}], ids=["dataset", "stream"])
def test_diloco_takes_back_hosts_that_recover(tmp_path, environ):
    events = ["cut 0", "heal 0", "freeze leader", "thaw same", "cut 2", "heal 2", "freeze leader"]
    result, exit_codes, logged = run_scenario(tmp_path, DILOCO, *events, steps=300, **environ)
    assert sorted(exit_codes[:3]) == [0, 0, 1]
    check_participants(result, logged)
    assert not any("repeated" in note for note in result["notes"])


@pytest.mark.slow
def test_a_host_that_cannot_train_does_not_end_the_run(tmp_path):
    result, exit_codes, logged = run_scenario(tmp_path, DILOCO, "start-broken 3")
    assert exit_codes == [0, 0, 0, 1]
    assert [part["worker"] for part in result["participants"]] == [0, 1, 2]
    check_participants(result, logged)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["local_sgd", "cocod_sgd", "dasgd", "kaldi_ng_sgd", "adpsgd", "async_sgd", "apam"])
def test_other_strategies_that_survive_a_loss(tmp_path, strategy):
    result, exit_codes, _ = run_scenario(tmp_path, strategy, "start 3", "kill 0", "cut 2")
    assert exit_codes == [-9, 0, 1, 0]
    assert sorted(result["lost_workers"]) == ["0", "2"]


@pytest.mark.slow
def test_survivors_do_not_wait_for_an_entry_that_a_lost_worker_began_after_waking_up(tmp_path):
    result, exit_codes, logged = run_scenario(tmp_path, DILOCO, "cut 2", "reserve 1")
    assert exit_codes[:2] == [0, 0]
    check_participants(result, logged)
