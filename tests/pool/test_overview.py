"""What `geartrain status` says about machines and recent jobs."""

import json
import platform

import pytest

from geartrain.common.errors import ConfigurationError
from geartrain.elastic.heartbeat import Header, ParsedHeartbeat, own_header
from geartrain.elastic.presence import MachineDescription, MachineReport
from geartrain.elastic.status import JobStatus
from geartrain.network.routes import RouteReport
from geartrain.pool import addresses, companion, description
from geartrain.pool.history import MAX_JOBS, RecentJob, add_to_history, job_name, read_history
from geartrain.pool.overview import describe_pool
from geartrain.pool.roster import PoolSummary, Sighting, summarize_pool
from geartrain.pool.users import load_credentials, save_credentials
from tests.elastic.test_status import NOW, summarize
from tests.network.test_client import wait_until
from tests.pool.machines import Machines

DESKTOP = MachineDescription(device="RTX 4070", memory=12 * 2**30, address="192.168.7.2", route="local")
REMOTE = MachineDescription(device="L4", memory=24 * 2**30, address="192.168.7.3", route="relay", link_speed=117e6)
JOB = RecentJob(id="a", name="sft.py", machine="pc", end_time=NOW, seconds=1080, exit_code=0, speedup="1.4 times")
IDLE = JobStatus(state="not started")


def heard(age=0.0, **fields):
    return ParsedHeartbeat(own_header(""), MachineReport(description=REMOTE, **fields), age)


def pool(job=IDLE, own_name="pc", routes=None, **reports):
    machines = {
        "pc": Sighting(time=NOW, version="0.1.0", description=DESKTOP),
        "laptop": Sighting(time=NOW - 120, version="0.1.0", description=REMOTE.replace(device="M3")),
        "vm": None,
    }
    return describe_pool(
        job,
        reports,
        PoolSummary(time=NOW, server="pc", machines=machines, jobs=(JOB,)),
        own_name,
        DESKTOP,
        routes or {},
    )


def rows(status):
    return [(machine.name, machine.state, machine.device, machine.seconds_since_seen) for machine in status.machines]


def test_idle_pool_lists_this_machine_first_and_remembers_those_offline():
    status = pool()
    assert rows(status) == [
        ("pc", "server", "RTX 4070", 0),
        ("laptop", "offline", "M3", 120),
        ("vm", "offline", None, None),
    ]
    text = " ".join(str(status).split())
    parts = ("pc (this)", "12 GiB", "0.1.0", "192.168.7.3", "to server", "sft.py", "1.4 times")
    assert all(part in text for part in parts)
    assert json.loads(json.dumps(status.as_json()))["recent_jobs"][0]["outcome"] == "finished"
    assert rows(pool(own_name="vm"))[0] == ("vm", "offline", "RTX 4070", None)


def test_state_comes_from_the_job_unless_the_node_has_failed():
    status = pool(summarize(), vm=heard(state="starting"), laptop=heard(state="failed", error="No module \x1b[2J"))
    assert [machine.state for machine in status.machines] == ["training", "failed", "training"]
    assert "laptop failed: No module \\x1b[2J" in str(status)


def test_last_error_outlasts_a_restart():
    assert "vm failed earlier: it was killed" in str(pool(summarize(), vm=heard(last_error="it was killed")))


def test_route_and_speed_in_a_job_are_those_of_its_tensors():
    direct, relay = RouteReport(route="direct", rate=9e8), RouteReport(route="relay")
    routes = {"pc": RouteReport.combine([direct, relay]), "laptop": relay}
    shown = [(machine.route, machine.link_speed) for machine in pool(routes=routes, vm=heard()).machines]
    assert shown == [("mixed", 9e8), ("relay", None), ("to server", 117e6)]


def test_silent_revoked_and_other_versions():
    other = ParsedHeartbeat(Header(release="9.0", protocol=1, node="vm"), None, 0.0)
    status = pool(laptop=heard(age=30), revoked=heard(age=30), vm=other)
    assert rows(status)[1:] == [("laptop", "offline", "L4", 30), ("vm", "another version", None, 0)]
    assert status.machines[2].version == "9.0"


@pytest.mark.parametrize(
    ("build", "visible", "device", "gibibytes"),
    [
        ("", "0,1,2", "2 x RTX 3060, L4", 48),
        ("cu130", "GPU-c", "L4", 24),
        ("", "", "CPU", None),
        ("cpu", "0", "CPU", None),
    ],
)
def test_device_is_the_one_that_a_script_would_use(tmp_path, monkeypatch, build, visible, device, gibibytes):
    listing = "0, GPU-a, NVIDIA GeForce RTX 3060, 12288\n1, GPU-b, RTX 3060, 12288\n2, GPU-c1, NVIDIA L4, 24576"
    (tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\necho '{listing}'\n")
    (tmp_path / "nvidia-smi").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    monkeypatch.setattr(platform, "system", lambda: "Linux")
    monkeypatch.setattr(description, "_torch_build", lambda: build)
    hardware = description.describe_hardware()
    assert hardware.device == device
    assert gibibytes is None or hardware.memory == gibibytes * 2**30


def test_history_is_bounded_and_a_damaged_one_stays(tmp_path):
    for number in [*range(30), 29]:
        add_to_history(tmp_path, JOB.replace(id=str(number)))
    assert [job.id for job in read_history(tmp_path)] == [str(number) for number in range(30 - MAX_JOBS, 30)]
    (tmp_path / "history.json").write_text("{")
    add_to_history(tmp_path, JOB)
    with pytest.raises(ConfigurationError, match="delete it"):
        read_history(tmp_path)


@pytest.mark.parametrize(
    ("command", "name"),
    [(f"uv run {__file__} --token x", "test_overview.py"), ("python -m my.train", "my.train"), ("sh --key a.py", "sh")],
)
def test_history_has_no_arguments(command, name):
    assert job_name(command.split()) == name


def test_own_command_is_named_with_its_task():
    assert job_name(["geartrain", "train", "causal-lm:data=a/b.txt", "--steps=3"]) == "train causal-lm"
    assert job_name(["geartrain", "compare", "--steps", "3"]) == "compare"


@pytest.mark.extended
def test_row_of_the_server_follows_its_address(job_server, monkeypatch):
    folder = job_server.invite_path.parent
    credentials = load_credentials(folder / "server/credentials.json")
    credentials.host = None
    save_credentials(credentials, folder / "server/credentials.json")
    monkeypatch.setattr(addresses, "own_ip_addresses", lambda: ["192.168.7.77"])
    summary = summarize_pool(folder, DESKTOP, {})
    assert summary.machines[summary.server].description.address == "192.168.7.77"


@pytest.mark.extended
def test_records_are_kept_although_advertising_fails(job_server, monkeypatch):
    def fail(*_):
        job_server.stop()
        raise RuntimeError("mDNS is broken")

    monkeypatch.setattr(companion, "ALL_INTERFACES", "127.0.0.1")
    monkeypatch.setattr(companion, "is_discovery_enabled", lambda: True)
    monkeypatch.setattr(companion, "_advertise", fail)
    companion.accompany(job_server.invite_path.parent, job_server.pid)
    assert not job_server.is_running


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.timeout(300)
def test_every_machine_sees_the_pool_and_a_launcher_finds_out_why_a_node_fails(tmp_path):
    def status(name):
        return json.loads(machines.run(name, "status", "--json").output)

    script = (
        "import os, time\nif 'GEARTRAIN_MAIN' not in os.environ:\n  print('on the laptop')\n  import missing_package\n"
        "while not os.path.exists('stop'):\n  time.sleep(0.02)\nraise SystemExit(3)"
    )
    with Machines(tmp_path) as machines:
        join = machines.add("desktop", "laptop", "--address", "127.0.0.1:0")
        (machines.folder("desktop") / "script.py").write_text(script)
        run = machines.start("desktop", "run", "script.py")
        join.wait_for("missing_package")
        assert status("desktop")["name"] == "script.py"
        (machines.folder("desktop") / "stop").touch()
        run.wait(3)
        join.wait_for("has ended")
        wait_until(lambda: "on the laptop" in machines.run("desktop", "logs", "laptop").output)
        idle = status("desktop")["machines"][1]
        assert idle["state"] == "idle" and "missing_package" in idle["error"]
        assert "--launch" in machines.run("laptop", "logs", "laptop", code=2).output

        wait_until((tmp_path / "desktop-pool/server/machines.json").exists)
        join.process.kill()
        for name in ("laptop", "desktop"):
            seen = wait_until(lambda name=name: (current := status(name))["recent_jobs"] and current)
            assert [(job["name"], job["outcome"]) for job in seen["recent_jobs"]] == [("script.py", "failed (3)")]
            laptop, desktop = sorted(seen["machines"], key=lambda machine: machine["name"] != "laptop")
            assert (laptop["state"], laptop["address"], desktop["state"]) == ("offline", "127.0.0.1", "server")
            assert laptop["seconds_since_seen"] > 0 and laptop["device"] == desktop["device"]
            assert laptop["is_this_machine"] == (name == "laptop")
