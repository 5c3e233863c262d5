"""Tests that emulated ranks behave as on the real engine, at the configured link bandwidths."""

import os
import signal
import socket
import subprocess
import sys
import time
from itertools import pairwise
from pathlib import Path

import pytest

from geartrain.common.errors import ConfigurationError, RankFailed
from geartrain.simulator.cluster import InjectedFault, LinkSpec, NodeOverride, ServicePlacement, Star, TwoLevelTopology
from geartrain.simulator.cluster.overrides import Overrides
from geartrain.simulator.compute.models import ConstantCompute
from geartrain.simulator.emulated.engine import EmulatedEngine
from geartrain.simulator.emulation_accuracy import describe_emulation_accuracy
from tests.raising import raises_with
from tests.runtime import programs
from tests.simulator.emulated import engine_programs
from tests.simulator.emulated.support import cluster, live_resources

pytestmark = [pytest.mark.emu, pytest.mark.xdist_group("processes")]
ROOT = Path(__file__).parents[3]
STAR = cluster(Star(link=LinkSpec(bandwidth="400 Mbit/s", latency="50 us", mtu="1500 B")))
INTRA_NODE_TOPOLOGY = TwoLevelTopology(
    link=LinkSpec(bandwidth="50 Mbit/s", latency="0 s"), intra_node=LinkSpec(bandwidth="1 Gbit/s", latency="0 s")
)


@pytest.fixture(scope="module", autouse=True)
def nothing_left():
    before = live_resources()
    yield
    EmulatedEngine().close()
    end = time.monotonic() + 5
    while live_resources() != before and time.monotonic() < end:
        time.sleep(0.1)
    assert live_resources() == before


def event(at, node, does):
    return InjectedFault(at=at, node=node, action=does)


def run(main, workers=2, services=(), on=STAR, **options):
    return EmulatedEngine(**options).run(main, on, workers=workers, services=services, seed=1)


def test_groups_and_results_match_real_engine():
    record = run(programs.worlds, 2, [ServicePlacement("server")])
    assert record.results == [
        (2, 3, 3, [2.0], "worker"),
        (2, 3, 3, [1.0], "worker"),
        (None, 3, 3, [2.0], "server"),
    ]
    assert (record.engine, record.virtual, record.interrupted) == ("emulated", False, None)
    stats = record.emulation
    assert stats["privilege"] in ("root", "user namespace")
    assert stats["delay"]["method"] == "none"
    assert stats["links"]["node-0.up"]["mtu"] == 1500
    assert 0 <= stats["host_steal"] <= stats["host_busy"] + 1e-9
    for steal, warns in ((0.01, False), (0.1, True)):
        assert (
            any("hypervisor" in line for line in describe_emulation_accuracy({**stats, "host_steal": steal})) == warns
        )


@pytest.mark.parametrize("program", [programs.collectives, programs.messages, programs.deadlines])
def test_programs_of_the_real_engine_run(program):
    assert all(result is not None for result in run(program).results)


def test_all_reduce_time_matches_analytical_model():
    # Large packets on a slow link, so that a late timer costs no bandwidth; see test_network.py.
    link = LinkSpec(bandwidth="40 Mbit/s", latency="50 us", mtu="9000 B")
    record = run(engine_programs.time_all_reduces, 4, on=cluster(Star(link=link)))
    wanted = 1.5 * engine_programs.SIZE / link.goodput
    # Use the fastest: a busy host slows some down, and only the token bucket's burst speeds any up.
    best = min(max(times) for times in zip(*record.results, strict=True))
    assert wanted * 0.97 <= best <= wanted * 1.25, f"{best / wanted - 1:+.1%} against the analytical model"
    # Four steps, and barriers; with headers, as the kernel counts.
    sent = 4 * 1.5 * engine_programs.SIZE * 9014 / 8948
    for name in ("node-0.up", "node-3.down"):
        assert record.link_bytes[name] == pytest.approx(sent, rel=0.02)
    step = record.logs[2].steps[0].values
    # A rank finishes once it has received everything; its last sends may still be queued.
    assert step["wire_received"] == pytest.approx(1.5 * engine_programs.SIZE, rel=0.02)
    assert step["wire_sent"] == pytest.approx(1.5 * engine_programs.SIZE, rel=0.1)


def test_sleep_time_scales_with_device_speed():
    half = cluster(STAR.topology, overrides=Overrides(nodes=(NodeOverride(node=1, speed=0.5),)))
    record = run(engine_programs.time_compute_steps, on=half, compute=ConstantCompute(0.02))
    for rank, took in enumerate(record.results):
        estimated = 0.08 * (rank + 1)  # four operations of 20 ms, on the second node at half speed
        assert estimated * 0.99 <= min(took[:3]) <= estimated + 0.06  # a busy host can only add time
        assert took[3] < 0.05, "what costs nothing is not slept for"
    stats = record.emulation["compute"]
    assert stats["estimated"] >= 3 * (0.08 + 0.16)
    assert 0 < stats["slept"] <= stats["estimated"]
    assert stats["overslept"] >= 0 and stats["compute_lag"] >= 0


def test_injected_faults_slow_devices_and_cut_links():
    planned = (
        event(0.5, 1, "slows to 0.1 for 500 ms"),
        InjectedFault(at=1.0, link=0, action="bandwidth 40 Mbit/s for 1 s"),
        InjectedFault(at=2.3, link=1, action="down for 500 ms"),
    )
    on = STAR.model_copy(update={"events": planned})
    record = run(engine_programs.time_steps_with_faults, on=on, compute=ConstantCompute(0.008))
    assert [incident.what.split()[0] for incident in record.incidents] == ["slows", "bandwidth", "down"]
    first, second = record.results
    slow = [took for started, took, _ in second if 0.5 < started < 0.9]
    assert slow and min(slow) >= 0.08 and min(took for started, took, _ in second if started > 1.1) < 0.08
    assert min(took for _, took, _ in first) < 0.08, "only the device that the event names is slowed down"
    narrow = max(took for started, _, took in first if 1.0 < started < 1.8)
    assert narrow >= 0.15  # 1 MB at 40 Mbit/s takes 200 ms, less what the bucket held; else 20 ms
    starts = [
        started for started, _, _ in first if started > 2.05
    ]  # whole steps: the outage may begin during the barrier
    assert max(end - start for start, end in pairwise(starts)) >= 0.2, "nothing gets through while the link is down"


def test_transfer_continues_when_its_link_slows_down():
    """Large frames are queued when the fault begins. They must not block the link until it ends."""
    fault = InjectedFault(at=0.4, link=0, action="bandwidth 80 Mbit/s for 40 s")
    record = run(engine_programs.time_long_transfer, on=STAR.model_copy(update={"events": (fault,)}))
    assert record.results[1] < 30


def test_background_task_takes_device_time():
    (took,) = run(engine_programs.time_background_task, 1, compute=ConstantCompute(0.02)).results
    assert 0.09 <= took <= 0.3  # making the tensor is an operation, too


def test_switch_service_has_no_link_of_its_own():
    record = run(engine_programs.send_to_server, 2, [ServicePlacement("server", "switch")])
    assert set(record.link_bytes) == {"node-0.up", "node-0.down", "node-1.up", "node-1.down"}
    assert record.link_bytes["node-1.up"] == pytest.approx(2_000_000 * 1514 / 1448, rel=0.02)


def test_ranks_on_one_node_use_intra_node_links():
    record = run(
        engine_programs.send_to_server, 1, [ServicePlacement("server")], on=cluster(INTRA_NODE_TOPOLOGY, devices=2)
    )
    assert "node-0.0.out" not in record.link_bytes, "the service has a dedicated node"
    record = run(programs.collectives, 2, on=cluster(INTRA_NODE_TOPOLOGY, devices=2))
    assert record.link_bytes["node-0.0.out"] > 0
    assert "node-0.up" not in record.link_bytes


@pytest.mark.parametrize(
    ("how", "says"),
    [
        ("raise", r"rank 1 .*ValueError in step 3: a wrong value"),
        ("SIGKILL", "rank 1 .*SIGKILL in step 3"),
        ("os exit", r"rank 1 .*os._exit\(0\) in step 3"),
    ],
)
def test_the_failed_rank_is_named(how, says):
    started = time.monotonic()
    with pytest.raises(RankFailed, match=says) as caught:
        run(programs.FailingProgram(how), services=[ServicePlacement("server")])
    assert time.monotonic() - started < 15
    assert (caught.value.rank, caught.value.step) == (1, 3)
    assert caught.value.record.engine == "emulated"


def test_deadlock_is_aborted_and_reported():
    with raises_with(RankFailed, match="(?s)ended while.*waits in all_reduce", rank=1):
        run(programs.returns_early, timeout=2.0)


@pytest.mark.parametrize("target", [pytest.param("program", marks=pytest.mark.slow), "terminal"])
def test_ctrl_c_returns_partial_record(target):
    before = live_resources()
    command = [sys.executable, "-m", "tests.simulator.emulated.interrupted_emulation"]
    with subprocess.Popen(
        command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, start_new_session=True
    ) as program:
        assert program.stdout is not None
        assert program.stdout.readline() == "started\n"
        if target == "program":
            program.send_signal(signal.SIGINT)
        else:
            os.killpg(program.pid, signal.SIGINT)
        out, err = program.communicate(timeout=30)
    assert out == "SIGINT True ['worker', 'worker', 'server'] emulated\n", err
    assert err == ""
    end = time.monotonic() + 5
    while live_resources() != before and time.monotonic() < end:
        time.sleep(0.1)
    assert live_resources() == before


def test_each_namespace_is_a_node_and_prints_to_the_callers_output(capfd):
    run(lambda ctx: print(socket.gethostname(), os.environ["LOCAL_RANK"], os.environ["GROUP_RANK"]))
    assert sorted(capfd.readouterr().out.splitlines()) == ["node-0 0 0", "node-1 0 1"]


def test_eight_nodes_run_again_on_a_cached_network():
    first = run(programs.streams, 8)
    again = run(programs.streams, 8)
    assert len(first.results) == 8 and again.results == first.results


@pytest.mark.parametrize(
    ("options", "on", "says"),
    [
        ({"meta": True}, STAR, "cannot run with meta=True"),
        (
            {},
            cluster(STAR.topology, overrides=Overrides(nodes=(NodeOverride(node=0, speed=0.5),))),
            "pass a compute model",
        ),
        ({}, STAR.model_copy(update={"events": (event(0.5, 0, "slows to 0.1"),)}), r"\(events\).*pass a compute model"),
        ({}, STAR.model_copy(update={"events": (event(0.5, 0, "dies"),)}), '"dies", which engine emulated does not'),
        ({}, cluster(Star(link=LinkSpec(bandwidth="100 Gbit/s", latency="0 s"))), "emulated engine supports only"),
    ],
)
def test_unsupported_configuration_raises(options, on, says):
    with pytest.raises(ConfigurationError, match=says):
        EmulatedEngine().run(programs.streams, on, workers=2, **options)
