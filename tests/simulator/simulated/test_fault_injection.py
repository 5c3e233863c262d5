"""Tests injected slowdowns and link faults against hand-computed virtual times."""

import numpy as np
import pytest
import torch
import torch.distributed as dist

from geartrain.common.errors import RankFailed
from geartrain.simulator.cluster import InjectedFault, load_cluster
from geartrain.simulator.compute.models import ConstantCompute
from geartrain.simulator.simulated.engine import SimulatedEngine
from tests.raising import raises_with

CLUSTER = load_cluster("ethernet-1g")  # 125 MB/s, 50 us
BYTES_PER_SECOND = 125_000_000


def simulated(main, *events, workers=2, compute=None):
    cluster = CLUSTER.model_copy(update={"events": events})
    return SimulatedEngine(compute).run(main, cluster, workers=workers)


def time_operators(ctx):
    """Each operation takes 100 ms; the first one, which is not in the list, makes the tensor."""
    x = torch.ones(1)
    times = []
    for _ in range(10):
        before = ctx.clock.now()
        x.add_(1)
        times.append(round(ctx.clock.now() - before, 9))
    return times


def time_transfer(ctx):
    """A second's worth of bytes from rank 0 to rank 1."""
    data = torch.empty(BYTES_PER_SECOND, dtype=torch.uint8)
    if ctx.rank == 0:
        dist.send(data, 1)
    else:
        dist.recv(data, 0)
    return ctx.clock.now()


def test_slowdown_is_temporary_and_affects_one_device():
    event = InjectedFault(at=0.25, node="node-1", action="slows to 0.5 for 0.4 s")
    first, second = simulated(time_operators, event, compute=ConstantCompute(0.1)).results
    assert first == [0.1] * 10
    # They begin at 0.1, 0.2 | 0.3, 0.5 | 0.7, ...: those that begin between 0.25 and 0.65 take twice as long.
    assert second == [0.1] * 2 + [0.2] * 2 + [0.1] * 6


def test_strongest_overlapping_slowdown_applies():
    events = [
        InjectedFault(at=0.15, node=0, action="slows to 0.5"),
        InjectedFault(at=0.35, node=0, action="slows to 0.25"),
    ]
    times = simulated(time_operators, *events, workers=1, compute=ConstantCompute(0.1)).results[0]
    assert times == [0.1, 0.2] + [0.4] * 8


@pytest.mark.parametrize(
    ("does", "seconds"),
    [
        ("down for 5 s", 6.0),  # data in flight waits
        ("bandwidth 500 Mbit/s", 1.5),  # the first half at full rate, the second at half of it
        ("bandwidth 500 Mbit/s for 0.5 s", 1.25),
    ],
)
def test_link_outage_or_throttling_delays_transfer(does, seconds):
    sent, received = simulated(time_transfer, InjectedFault(at=0.5, link="node-0", action=does)).results
    assert sent == pytest.approx(seconds, rel=1e-9)
    assert received == pytest.approx(seconds + 50e-6, rel=1e-9)


def test_outage_in_one_direction_spares_the_other():
    assert simulated(time_transfer, InjectedFault(at=0.5, link="node-0.down", action="down for 5 s")).results[0] == 1.0


def test_packet_loss_follows_tcp_throughput_model():
    sent, _ = simulated(time_transfer, InjectedFault(at=0.0, link="node-1", action="loses 4 %")).results
    one_connection = 1448 / 100e-6 * (1.5 / 0.04) ** 0.5
    assert sent == pytest.approx(BYTES_PER_SECOND / (0.96 * one_connection), rel=1e-9)


def test_lossy_link_drops_datagrams():
    def main(ctx):
        endpoint = ctx.datagrams(100)
        if ctx.rank == 0:
            endpoint.send([1], np.zeros((10_000, 100), np.uint8))
            return endpoint.reliable
        return sum(len(batch) for batch in endpoint.receive())

    reliable, arrived = simulated(main, InjectedFault(at=0.0, link="node-1", action="loses 10 %")).results
    assert not reliable
    assert arrived == pytest.approx(9000, abs=150)  # five standard deviations
    assert simulated(main).results == [True, 10_000]


def test_deadlock_is_detected_despite_pending_faults():
    def main(ctx):
        if ctx.rank == 0:
            dist.recv(torch.empty(1), 1)

    event = InjectedFault(every=1.0, link="all", action="bandwidth 500 Mbit/s for 1 ms")
    with raises_with(RankFailed, match=r"ended while.*t = 0 s", rank=1):
        simulated(main, event)


def test_link_and_node_faults_add_up():
    def main(ctx):
        data = torch.empty(12_500_000, dtype=torch.uint8)
        if ctx.rank == 0:
            dist.send(data, 1)
        else:
            dist.recv(data, 0)
        torch.ones(1).add_(1)

    events = (
        InjectedFault(at=0.0, link="node-0", action="bandwidth 500 Mbit/s"),
        InjectedFault(at=0.0, node="node-1", action="slows to 0.5"),
    )
    record = simulated(main, *events, compute=ConstantCompute(0.1))
    # 0.2 s on the wire and two operations of 0.1 s, which take twice as long on the second machine.
    assert [round(log.end, 3) for log in record.logs] == [0.4, 0.6]
