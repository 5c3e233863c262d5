"""The measurement of links, on simulated ones whose speed is known."""

import pytest

from benchmarks.common.tasks import cpu_cluster
from geartrain.auto import links
from geartrain.auto.hardware import measure_hardware
from geartrain.core.membership import Members
from geartrain.simulator.simulated.engine import SimulatedEngine


def measure(ctx):
    hardware = measure_hardware(ctx, Members(group=ctx.workers, nodes=ctx.nodes), 1.0 + ctx.rank, 4, 1000 - ctx.rank)
    return hardware, ctx.clock.now()


def test_all_find_the_slowest_link_in_seconds():
    overrides = {"links": [{"node": "machine-2", "direction": "up", "bandwidth": "1 Mbit/s"}]}
    cluster = cpu_cluster(1, "10 Mbit/s", "2 ms", overrides=overrides)
    results = SimulatedEngine().run(measure, cluster, workers=3).results
    ((hardware, _),) = {(hardware, None) for hardware, _ in results}
    assert hardware.network.bandwidth == pytest.approx(1e6 / 8, rel=0.02)
    assert hardware.network.latency == pytest.approx(0.002, rel=0.05)
    assert (hardware.step_times, hardware.memory, hardware.within_node) == ((1.0, 2.0, 3.0), 998, None)
    assert [link.bandwidth * 8 for link in hardware.links] == pytest.approx([1e7, 1e7, 1e6], rel=0.02)
    assert [group.device.memory for group in hardware.cluster().nodes] == [1000, 999, 998]
    assert max(seconds for _, seconds in results) < 3


@pytest.mark.parametrize("burst", [32e3, 1e6])
def test_a_shapers_burst_does_not_count(burst, monkeypatch):
    rate = 250e3
    bucket = {"tokens": burst, "time": 0.0}
    swap = links._PairProbe._swap

    def shaped(sender, message):
        if sender._ctx.rank == 1:
            return swap(sender, message)
        clock = sender._ctx.clock
        tokens = min(burst, bucket["tokens"] + rate * (clock.now() - bucket["time"])) - len(message)
        clock.sleep(max(0.0, -tokens / rate))
        bucket.update(tokens=max(0.0, tokens), time=clock.now())
        return swap(sender, message)

    monkeypatch.setattr(links._PairProbe, "_swap", shaped)
    record = SimulatedEngine().run(
        lambda ctx: links.measure_node_links(ctx, Members(group=ctx.workers, nodes=ctx.nodes))[0],
        cpu_cluster(1, "10 Gbit/s", "1 ms"),
        workers=2,
    )
    assert record.results[0].bandwidth == pytest.approx(rate, rel=0.1)
