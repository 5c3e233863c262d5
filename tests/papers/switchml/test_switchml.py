"""Tests of SwitchML (arXiv 1903.06701) on the engines. See also `test_switchml_protocol.py`.

There are n workers, with B bytes per second in each direction and a round-trip time RTT to the switch.
"""

import re
from dataclasses import replace

import pytest
import torch

from geartrain.common.errors import PlacementError, RunError, StrategyError
from geartrain.papers.switchml.cost import SwitchPath, aggregation_time
from geartrain.papers.switchml.method import SwitchML
from geartrain.papers.switchml.protocol import transport
from geartrain.papers.switchml.protocol.config import ProtocolConfig
from geartrain.papers.switchml.protocol.packets import HEADER_BYTES
from geartrain.papers.switchml.protocol.sliding_window import num_header_only_packets
from geartrain.simulator.cluster import LinkSpec, Star
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.resolution import resolve_with_costs
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from tests.conformance.harness import StepRunner, plain_loop, run, train
from tests.conformance.tasks import CurveFitTask, IntegerGradTask
from tests.papers.ps_p2p_ring.test_ps_p2p_ring import communication_time
from tests.papers.switchml.switch_program import SWITCH, SwitchSumProgram, packets_sent
from tests.simulator.emulated.support import cluster

CLUSTER = load_cluster("ethernet-10g")
# the link latency covers a full route, half of which leads to the switch
B = 1.25e9
RTT = 50e-6
CONFIG = ProtocolConfig(slots=64, values_per_packet=256, timeout=1e-3, packet_loss=0.0, burst=8)


def simulated(main, workers, seed=0):
    return SimulatedEngine().run(main, CLUSTER, workers=workers, services=SWITCH, seed=seed)


def seconds(settings, numel, workers=4):
    """Return the duration of the second all-reduce; the first includes process group setup."""
    results = simulated(SwitchSumProgram(settings, (numel, numel)), workers).results
    return max(durations[1] for _, durations in results[:workers])


@pytest.mark.parametrize("workers", [1, 2, 5])
def test_integers_are_exact_under_loss_for_any_length(workers):
    settings = replace(CONFIG, slots=3, values_per_packet=8, packet_loss=0.05, burst=2)
    main = SwitchSumProgram(settings, (1, 8, 24, 25, 100), torch.int32)
    for tensors, _ in simulated(main, workers).results[:workers]:
        assert all(torch.equal(found, exact) for found, exact in zip(tensors, main.exact(workers), strict=True))


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
def test_all_workers_get_the_same_bits(dtype):
    main = SwitchSumProgram(replace(CONFIG, packet_loss=0.02, values_per_packet=16, slots=8), (1000,), dtype)
    results = [tensors[0] for tensors, _ in simulated(main, 3).results[:3]]
    assert all(torch.equal(results[0], other) for other in results[1:])
    coarse = 0.05 if dtype == torch.bfloat16 else 1e-6
    torch.testing.assert_close(results[0], main.exact(3)[0], rtol=coarse, atol=coarse)


def test_worker_traffic_is_independent_of_worker_count():
    numel = 10_000
    chunks = -(-numel // CONFIG.values_per_packet)
    short = num_header_only_packets(chunks, CONFIG.slots)
    expected_traffic = chunks * CONFIG.packet_size + short * HEADER_BYTES, chunks + short
    for workers in (2, 3, 7):
        record = simulated(SwitchSumProgram(CONFIG, (numel,)), workers)
        assert {packets_sent(record, rank) for rank in range(workers)} == {expected_traffic}
        assert packets_sent(record, workers) == (workers * expected_traffic[0], workers * expected_traffic[1])


def test_packet_loss_is_seeded():
    main = SwitchSumProgram(replace(CONFIG, packet_loss=0.02), (50_000,))
    first = simulated(main, 2, 1)
    again = simulated(main, 2, 1)
    other = simulated(main, 2, 2)
    assert first.logs == again.logs
    assert packets_sent(first, 0) != packets_sent(other, 0)
    assert torch.equal(first.results[0][0][0], other.results[0][0][0]), "what is lost changes no sum"


def test_packet_loss_is_identical_on_meta_tensors():
    main = StepRunner(parse("switchml:payload=8B,slots=2,packet_loss=0.1"), IntegerGradTask(), steps=2, batch=8)
    shapes = run(SimulatedEngine(), main, 3, meta=True)
    numbers = run(SimulatedEngine(), main, 3)
    assert [log.ops for log in shapes.logs] == [log.ops for log in numbers.logs]


@pytest.mark.extended
def test_time_grows_with_packet_loss():
    times = [seconds(replace(CONFIG, packet_loss=loss), 60_000, 2) for loss in (0.0, 0.003, 0.05)]
    assert times[0] < times[1] < times[2]


# Time


@pytest.mark.extended
def test_time_is_flat_in_workers_linear_in_size_and_matches_model():
    by_workers = [seconds(CONFIG, 100_000, workers) for workers in (2, 4, 8)]
    assert by_workers == pytest.approx([by_workers[0]] * 3, rel=1e-6)
    many = replace(CONFIG, slots=128)
    for settings in (CONFIG, many):  # too few slots to saturate the link, and enough
        for numel in (300, 10_000, 100_000):
            predicted = aggregation_time(
                SwitchPath(round_trip=RTT, bandwidth=B),
                num_packets=-(-numel // settings.values_per_packet),
                packet_bytes=settings.packet_size,
                slots=settings.slots,
                burst=settings.burst,
            )
            assert seconds(settings, numel, 2) == pytest.approx(predicted, rel=0.02)
    longer = seconds(many, 300_000, 2) - seconds(many, 100_000, 2)
    assert longer == pytest.approx(200_000 * many.packet_size / many.values_per_packet / B, rel=0.02)


@pytest.mark.extended
def test_throughput_falls_below_bandwidth_delay_window():
    large = replace(CONFIG, values_per_packet=1024, burst=1)
    times = {slots: seconds(replace(large, slots=slots), 200_000, 2) for slots in (2, 4, 8, 32)}
    window = B * RTT / large.packet_size  # packets in flight on a saturated link: 15
    assert times[4] / times[32] == pytest.approx((window + 2) / 4, rel=0.15)
    assert times[2] / times[4] == pytest.approx(2, rel=0.05)
    assert times[4] / times[8] == pytest.approx(2, rel=0.1)


@pytest.mark.extended
def test_speedup_over_ring_matches_formula():
    numel = 1_000_000
    workers = 8
    ring = communication_time("ddp:overlap=false,bucket_size=none,exchange=ring", workers, numel)
    actual = seconds(replace(CONFIG, slots=256, values_per_packet=2048, burst=16), numel, workers)
    bytes_ratio = 2 * (workers - 1) / workers
    assert ring / actual > bytes_ratio, "a ring has 14 latencies besides"
    assert (ring - 2 * (workers - 1) * RTT) / actual == pytest.approx(bytes_ratio, rel=0.08)


# The strategy


@pytest.mark.extended
def test_matches_single_process_up_to_quantization():
    for text in ("switchml", "switchml:packet_loss=0.05,slots=4,payload=8B"):
        result = train(SimulatedEngine(), parse(text), CurveFitTask(), 3, steps=20, batch=12)
        for actual, plain in zip(result[0]["weights"], plain_loop(CurveFitTask(), steps=20, batch=12), strict=True):
            torch.testing.assert_close(actual, plain, rtol=2e-3, atol=2e-3)
        for other in result[1:3]:
            assert all(torch.equal(a, b) for a, b in zip(result[0]["weights"], other["weights"], strict=True))


def test_payload_defaults_to_cluster_mtu():
    def payload(mtu):
        link = (
            LinkSpec(bandwidth="1 Gbit/s", latency="1 us", mtu=mtu)
            if mtu
            else LinkSpec(bandwidth="1 Gbit/s", latency="1 us")
        )
        place = Placement(cluster(Star(link=link)), 2, SWITCH)
        return resolve_with_costs(SwitchML(), None, place, 2).payload

    assert [payload(mtu) for mtu in ("1500 B", "9000 B", "65536 B", None)] == [1456, 8956, 65_488, 8956]
    assert resolve_with_costs(SwitchML(payload=256), None, Placement(CLUSTER, 2, SWITCH), 2) == SwitchML(payload=256)


@pytest.mark.parametrize(("text", "payload"), [("switchml", 1456), ("switchml:payload=256B", 256)])
def test_cost_notes_report_payload_and_mtu(text, payload):
    place = Placement(cluster(Star(link=LinkSpec(bandwidth="1 Gbit/s", latency="1 us", mtu="1500 B"))), 2, SWITCH)
    workload = task_workload(IntegerGradTask())
    notes = CostModel.of(resolve_with_costs(parse(text), workload, place, 2)).step_cost(workload, place, 2).notes
    numbers_by_note = [re.findall(r"\d+", note) for note in notes]
    assert [str(payload), "1500"] in numbers_by_note


def test_invalid_options_and_clusters_raise():
    for bad in ("payload=6B", "payload=1MiB", "slots=0", "timeout=0.0", "packet_loss=0.6", "burst=0"):
        with pytest.raises(StrategyError):
            parse(f"switchml:{bad}")
    with pytest.raises(StrategyError, match="service"):
        CostModel.of(SwitchML()).step_cost(task_workload(CurveFitTask()), Placement(CLUSTER, 2), 2)
    with pytest.raises(PlacementError, match="switch"):
        Placement(load_cluster("examples/clusters/two-sites.toml"), 2, SwitchML().roles(2).services)


def test_silent_worker_is_named_in_error(monkeypatch):
    """With packet loss, the other workers would otherwise retransmit forever."""
    monkeypatch.setattr(transport, "STRAGGLER_TIMEOUT", 5.0)
    with pytest.raises(RunError, match=r"\b[56] s\b.*worker\(s\) 1\b"):
        simulated(SwitchSumProgram(replace(CONFIG, packet_loss=0.01), (500,), absent=1), 3)


@pytest.mark.parametrize(("pause", "loss"), [(20.0, 0.01), (100.0, 0.0)])
def test_global_pause_or_lossless_wait_does_not_time_out(monkeypatch, pause, loss):
    """Only waiting for other workers counts: 2 and 4 s with loss, and 10 and 20 s without."""
    monkeypatch.setattr(transport, "STRAGGLER_TIMEOUT", 5.0)
    main = SwitchSumProgram(replace(CONFIG, packet_loss=loss), (500, 500), torch.int32, pause=pause)
    for tensors, _ in simulated(main, 3).results[:3]:
        assert all(torch.equal(found, exact) for found, exact in zip(tensors, main.exact(3), strict=True))


def test_simulator_detects_deadlock_without_packet_loss():
    with pytest.raises(RunError, match="datagrams"):
        simulated(SwitchSumProgram(CONFIG, (500,), absent=1), 3)


# Sockets


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.parametrize("loss", [0.0, 0.02])
def test_real_processes_sum_over_udp(loss):
    from geartrain.runtime.real.engine import RealEngine  # its processes need what only this engine imports

    main = SwitchSumProgram(replace(CONFIG, packet_loss=loss, slots=16), (1, 3000, 60_000))
    record = RealEngine().run(main, workers=3, services=SWITCH)
    for tensors, _ in record.results[:3]:
        for found, actual, exact in zip(tensors, record.results[0][0], main.exact(3), strict=True):
            assert torch.equal(found, actual)
            torch.testing.assert_close(found, exact, rtol=1e-6, atol=1e-6)
    least = sum(-(-numel // 256) + min(16, -(-numel // 256)) for numel in main.numels)
    assert packets_sent(record, 0)[1] >= least


@pytest.mark.slow
@pytest.mark.emu
@pytest.mark.xdist_group("processes")
def test_emulated_switch_aggregates_at_link_bandwidth():
    from geartrain.simulator.emulated.engine import EmulatedEngine

    link = LinkSpec(bandwidth="50 Mbit/s", latency="0 s", mtu="9000 B")
    main = SwitchSumProgram(replace(CONFIG, values_per_packet=2239, timeout=0.1), (500_000,) * 3)
    record = EmulatedEngine().run(main, cluster(Star(link=link)), workers=3, services=SWITCH)
    for tensors, _ in record.results[:3]:
        assert torch.equal(tensors[2], record.results[0][0][2])
        torch.testing.assert_close(tensors[2], main.exact(3)[2], rtol=1e-6, atol=1e-6)
    best = min(max(times) for times in zip(*[durations for _, durations in record.results[:3]], strict=True))
    assert best >= 0.9 * 2e6 / link.goodput, "not faster than the link"
    carried = record.link_bytes["node-1.up"]
    assert 3 * 2e6 <= carried <= 3 * 2e6 * 1.5, "what was sent again is counted, too"
    assert record.link_bytes["node-1.down"] >= 3 * 2e6
