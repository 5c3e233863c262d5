"""Tests that ended runs leave nothing behind and that live runs are not touched."""

import json
import os
import signal
import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from pickle import dumps

import pytest

from geartrain.common.errors import ConfigurationError
from geartrain.runtime.launch.cleanup import ProcessIdentity, find_run_processes, remove_stale_runs, run_registry_dir
from geartrain.simulator.cluster import LinkSpec, Placement, Star
from geartrain.simulator.emulated.network_plan import make_network_plan
from geartrain.simulator.emulated.supervisor_client import NetworkSupervisorClient
from geartrain.simulator.emulated.supervisor_messages import ChildProcessSpec
from tests.simulator.emulated import programs
from tests.simulator.emulated.support import CAN_ADD_DELAYS, cluster, live_resources

pytestmark = [pytest.mark.emu, pytest.mark.xdist_group("processes")]
ROOT = Path(__file__).parents[3]
LATENCY = "10 ms" if CAN_ADD_DELAYS else "0 s"  # a delay may add a relay process, which must end too
PLAN = make_network_plan(Placement(cluster(Star(link=LinkSpec(bandwidth="100 Mbit/s", latency=LATENCY))), 3))


def wait_until(condition, seconds=10.0):
    end = time.monotonic() + seconds
    while not condition() and time.monotonic() < end:
        time.sleep(0.05)
    return condition()


def child(host, function, *args):
    return ChildProcessSpec(host, {}, dumps(partial(function, *args)))


def test_closing_supervisor_restores_host_state(tmp_path):
    before = live_resources()
    supervisor = NetworkSupervisorClient()
    network = supervisor.get_network(PLAN)
    ended, _ = supervisor.run_children(network, [child(0, programs.spawn_orphan, str(tmp_path / "pid"))], 5)
    assert ended.failed == {}
    assert ProcessIdentity.from_pid(int((tmp_path / "pid").read_text())) is None, (
        "what a rank left behind ends with the run"
    )
    assert live_resources() > before
    supervisor.close()
    assert wait_until(lambda: live_resources() == before)
    assert not (run_registry_dir() / f"{supervisor.run_id}.json").exists()
    with pytest.raises((ConfigurationError, OSError)):
        supervisor.get_network(PLAN)


def test_child_failure_stops_other_children(tmp_path):
    supervisor = NetworkSupervisorClient()
    ready = str(tmp_path / "ready")
    failer = child(1, programs.exit_with, 3, 0.2)
    children = [child(0, programs.sleep, 60.0, ready), failer, child(2, programs.sleep, 60.0, ready)]
    started = time.monotonic()
    ended, _ = supervisor.run_children(supervisor.get_network(PLAN), children, 5)
    assert ended.failed == {1: 3}
    assert time.monotonic() - started < 50, "the others would sleep for a minute"
    supervisor.close()


def start_run(tmp_path, *extra):
    """Start an emulated run in a subprocess and return `(process, run ID, supervisor PID)` once ready."""
    command = [sys.executable, "-m", "tests.simulator.emulated.long_run", str(tmp_path), *extra]
    program = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True)
    assert program.stdout is not None
    report = json.loads(program.stdout.readline())
    awaited = ["ready", *(["pid"] if "orphan" in extra else [])]
    assert wait_until(lambda: all((tmp_path / name).exists() for name in awaited))
    return program, report["run"], report["supervisor"]


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_killing_parent_stops_all_processes(tmp_path, number):
    before = live_resources()
    program, run, _ = start_run(tmp_path)
    with program:
        program.send_signal(number)
    assert wait_until(lambda: not list(find_run_processes(run)) and live_resources() == before)
    assert not (run_registry_dir() / f"{run}.json").exists()


def test_orphaned_processes_are_found_and_killed(tmp_path):
    before = live_resources()
    program, run, supervisor = start_run(tmp_path, "orphan")
    with program:
        os.kill(supervisor, signal.SIGSTOP)  # so that it cannot end what the run left
        program.kill()
        program.wait()
        os.kill(supervisor, signal.SIGKILL)
    assert wait_until(lambda: len(list(find_run_processes(run))) == 1), "only what a rank had started by itself"
    NetworkSupervisorClient().close()  # as the next run does
    assert wait_until(lambda: live_resources() == before)
    assert not (run_registry_dir() / f"{run}.json").exists()


def test_killing_one_run_does_not_affect_concurrent_run(tmp_path):
    """Both runs use the same addresses."""
    folders = [tmp_path / "one", tmp_path / "other"]
    for place in folders:
        place.mkdir()
    (program, run, _), (beside, other, _) = map(start_run, folders)
    with beside, program:
        there = set(find_run_processes(other))
        program.kill()
        assert wait_until(lambda: not list(find_run_processes(run)))
        remove_stale_runs()
        assert (
            beside.poll() is None
            and set(find_run_processes(other)) == there
            and (run_registry_dir() / f"{other}.json").exists()
        )
        beside.kill()
    assert wait_until(lambda: not list(find_run_processes(other)))


def test_remove_stale_skips_live_run(tmp_path):
    program, run, _ = start_run(tmp_path)
    with program:
        remove_stale_runs()
        assert len(list(find_run_processes(run))) >= 2
        program.send_signal(signal.SIGTERM)
