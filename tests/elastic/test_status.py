"""`geartrain status`."""

import json
import os
import pty
import subprocess
import sys
from contextlib import closing
from unittest.mock import MagicMock

import pytest

import geartrain as gt
from geartrain.common.errors import RunError
from geartrain.common.job_record import JobPhase, JobRecord, JobSpec, Member
from geartrain.elastic.heartbeat import encode_heartbeat
from geartrain.elastic.log import JobLog
from geartrain.elastic.presence import Presence
from geartrain.elastic.status import summarize_job
from geartrain.network.client import Client
from geartrain.pool import status as observer

NOW = 1000.0
PC = Member(id="a", name="pc", device="RTX 4070", speed=60, start=0, stop=55)
VM = Member(id="b", name="vm", device="L4", speed=50, start=55, stop=100)
LAPTOP = Member(id="c", name="laptop", device="M3")
RECORD = JobRecord(
    main_id="a",
    phase=JobPhase.TRAINING,
    spec=JobSpec(name="chat", strategy="ddp", batch=100, steps=3000, steps_per_epoch=1000),
    round_id="round",
    state_id="state",
    step=1400,
    members=(PC, VM),
    loss=0.92,
    time=NOW,
    step_seconds=1.0,
    throughput=100.0,
).with_event("failed", LAPTOP, NOW - 120)


def summarize(record=RECORD, alive=(VM,), is_main_running=True):
    presences = {node.id: Presence(node=node) for node in alive}
    return summarize_job(record, presences, NOW, is_main_running=is_main_running)


def test_speedup_is_at_most_what_the_nodes_compute_together():
    assert summarize(RECORD.replace(throughput=150.0)).speedup == pytest.approx(110 / 60)


def test_speedup_compares_with_the_main_node_as_run_does():
    status = summarize(RECORD.replace(members=(PC.replace(speed=25), VM.replace(speed=80))))
    assert "4.0x the throughput of pc alone" in str(status)


def test_node_joins_only_once_it_is_verified():
    record = RECORD.with_event("joined", VM, NOW)
    assert summarize(record).events[-1] == "vm has joined at step 1401"
    audited = record.replace(spec=record.spec.replace(is_audited=True))
    assert summarize(audited).events[-1] == "vm arrived after step 1400, and is verified"
    waiting = audited.replace(members=(PC, VM.replace(is_verified=False)))
    assert summarize(waiting).events[-1] == "vm arrived after step 1400, to be verified before it joins"
    assert summarize(audited.without(VM.id)).events[-1] == "vm arrived after step 1400"


def test_auto_names_no_codec_while_the_main_node_is_alone():
    record = RECORD.replace(spec=RECORD.spec.replace(chooser="auto", strategy="ddp:codec=int4"))
    assert summarize(record).strategy == "ddp:codec=int4"
    assert summarize(record.without(VM.id)).strategy == "auto"


def test_running_job():
    status = summarize()
    assert (status.state, status.epoch, status.epochs, status.seconds_left) == ("training", 1.4, 3, 1600)
    assert (status.fastest_node, status.speedup) == ("pc", pytest.approx(100 / 60))
    assert [(node.device, node.share, node.waiting, node.state, node.absent_seconds) for node in status.nodes] == [
        ("RTX 4070", 0.55, pytest.approx(5 / 60), "training", None),
        ("L4", 0.45, pytest.approx(0.1), "training", None),
        ("M3", 0, None, "disconnected", 120),
    ]
    assert json.loads(json.dumps(status.as_json()))["nodes"][0]["name"] == "pc"
    assert {"1400/3000", "1.4/3"} <= set(str(status).splitlines()[0].split())
    assert max(map(len, str(status).splitlines())) <= 80


@pytest.mark.parametrize(
    ("arguments", "job", "nodes"),
    [
        ({"record": None, "alive": [PC]}, "not started", ["joining"]),
        ({"alive": [], "is_main_running": False}, "stopped", ["disconnected"] * 3),
        ({"record": RECORD.replace(phase=JobPhase.WAITING)}, "waiting for nodes", ["paused", "paused", "disconnected"]),
        ({"record": RECORD.replace(failure="NaN"), "alive": []}, "failed", ["disconnected"] * 3),
        ({"record": RECORD.replace(phase=JobPhase.FINISHED)}, "finished", ["finished", "finished", "disconnected"]),
    ],
)
def test_job_that_is_not_training_promises_no_progress(arguments, job, nodes):
    status = summarize(**arguments)
    assert (status.state, [node.state for node in status.nodes]) == (job, nodes)
    assert (status.seconds_left, status.throughput, status.speedup) == (None, None, None)


def test_node_without_a_share_stands_by():
    status = summarize(RECORD.replace(members=(PC, VM, LAPTOP)), alive=(PC, VM, LAPTOP))
    assert [node.state for node in status.nodes] == ["training", "training", "standby"]


def test_status_says_why_a_node_stands_by_outside_the_job():
    status = summarize(RECORD.replace(standby={LAPTOP.id: "unhelpful"}), alive=(VM, LAPTOP))
    assert [node.reason for node in status.nodes] == [None, None, "slows the job down"]
    assert "standby: slows the job down" in str(status)


def test_node_that_holds_up_the_job_or_was_left_out_is_late():
    awaited = RECORD.replace(waiting_for="vm")
    left_out = RECORD.without(VM.id).with_event("late", VM, NOW).replace(standby={VM.id: "late"})
    for record in (awaited, left_out):
        assert [node.state for node in summarize(record).nodes] == ["training", "late", "disconnected"]


def test_failed_node_is_listed_until_its_machine_joins_again():
    twin = PC.replace(id="d")
    record = RECORD.replace(events=()).with_event("failed", twin, NOW)
    assert [node.state for node in summarize(record).nodes] == ["training", "training", "disconnected"]
    restarted = PC.replace(id="e")
    record = record.replace(members=(PC, VM, restarted)).with_event("joined", restarted, NOW)
    assert [node.state for node in summarize(record, alive=record.members).nodes] == ["training"] * 3


def test_machines_outside_the_job_are_listed_after_its_nodes():
    before = [(node.name, node.state) for node in summarize().nodes]
    status = summarize().with_machines({"vm": "starting", "spare": "idle", "attic": "offline"})
    assert [(node.name, node.state) for node in status.nodes] == [*before, ("attic", "offline"), ("spare", "idle")]


def test_names_cannot_control_the_terminal():
    text = str(summarize(RECORD.replace(members=(PC.replace(name="[/x]\x1b[2J"), VM))))
    assert "\x1b" not in text
    assert "[/x]" in text


@pytest.mark.extended
def test_unreachable_server_is_named(job_server, monkeypatch):
    monkeypatch.setattr(observer, "_UNREACHABLE_SECONDS", 0.2)
    job_server.stop()
    with pytest.raises(RunError, match=job_server.invite.address):
        gt.status(job_server.invite_path)


@pytest.mark.slow
@pytest.mark.multi
def test_terminal_follows_the_job_through_a_restart_until_it_ends(job_server):
    record = RECORD.replace(members=(PC,))
    screen, terminal = pty.openpty()
    command = [sys.executable, "-m", "geartrain", "status"]
    environment = {**os.environ, "TERM": "xterm", "GEARTRAIN_JOIN": str(job_server.invite_path)}

    def wait_for(text):
        shown = b""
        while text not in shown:
            shown += os.read(screen, 4096)

    with closing(Client(job_server.invite, PC.id, "main")) as node:
        node.set_heartbeat(lambda: encode_heartbeat(PC.name, record))
        with subprocess.Popen(command, stdout=terminal, env=environment) as process:
            os.close(terminal)
            try:
                wait_for(b"training")
                job_server.stop()
                wait_for(b"Reconnecting")
                job_server.start()
                record = record.replace(phase=JobPhase.FINISHED)
                wait_for(b"finished")
                assert process.wait() == 0
            finally:
                process.kill()
                os.close(screen)
        assert not node.heartbeats("node")


def test_the_main_node_logs_once_what_was_dropped_with_a_lost_node(caplog):
    protocol = MagicMock(node=PC, notice=None)
    log = JobLog(protocol)
    for dropped in (0, 16, 16):
        protocol.latest = RECORD.replace(step=RECORD.step + 2, dropped_samples=dropped)
        log.update()
    assert [record.args for record in caplog.records] == [RECORD.events, ("16 samples",)]
