"""Tests that calibrate real processes, over loopback and over emulated links of known bandwidth."""

import json
import os
import subprocess
import sys
from contextlib import nullcontext
from dataclasses import replace

import pytest

from geartrain.cli.cluster_description import iter_hardware_constants
from geartrain.runtime.real.engine import RealEngine
from geartrain.simulator.calibration.benchmark_runners import EngineBenchmarkRunner
from geartrain.simulator.calibration.measurement import measure_cluster
from geartrain.simulator.calibration.measurement_budget import QUICK_BUDGET
from geartrain.simulator.calibration.p2p_benchmark import PingPongBenchmark, all_rank_pairs, estimate_links
from geartrain.simulator.cluster import (
    LinkOverride,
    LinkSpec,
    Overrides,
    Placement,
    Star,
    find_provenance,
    load_cluster,
    local_cluster,
)
from geartrain.simulator.emulated.engine import EmulatedEngine
from geartrain.simulator.engine import RealEngineAdapter
from tests.runtime.launch.launching import free_port
from tests.simulator.emulated.support import cluster

TINY_BUDGET = replace(
    QUICK_BUDGET,
    max_pings=50,
    num_large_messages=3,
    max_repeats=3,
    target_seconds=0.05,
    max_message_bytes=1 << 22,
    max_matmul_size=256,
)


def run_calibration(engine, given, ranks, budget=TINY_BUDGET):
    site = EngineBenchmarkRunner(engine, given, ranks)
    return measure_cluster(
        site, sizes=[1 << 16], budget=budget, name="found", nominal_cluster=None, stage=lambda what: nullcontext()
    )


@pytest.mark.slow
@pytest.mark.multi
def test_two_process_calibration_is_plausible():
    found = run_calibration(RealEngineAdapter(RealEngine(device="cpu")), local_cluster(), 2)
    place = Placement(found.cluster, 2)
    assert 1e-6 < place.route(0, 1).latency < 0.1 and 1e7 < place.bandwidth(0, 1) < 1e12
    flops = found.cluster.nodes[0].device.flops
    assert set(flops) == {"fp64", "fp32", "bf16", "fp16"} and all(1e7 < rate < 1e14 for rate in flops.values())
    assert 1e8 < found.cluster.measured.reduction_bandwidth < 1e12
    assert found.cluster.measured.collective_seconds("all_reduce", 4) > 0 and len(found.predictions) == 7
    sharing = found.cluster.measured.node_contention(2)
    curve = found.cluster.measured.collective_time_curve("all_reduce", 2)
    assert 1 <= sharing.slowdown < 20 and 0 <= sharing.overlap_slowdown < 20 and 1e-6 <= curve.seconds(4096) < 1
    assert found.cluster.collectives == local_cluster().collectives
    assert [
        key for key, _ in iter_hardware_constants(found.cluster) if find_provenance(key, found.cluster.origins) is None
    ] == []
    assert "not a network" in found.notes[0] and "engine real" in found.cluster.origins["topology.link.bandwidth"]


@pytest.mark.slow
@pytest.mark.multi
def test_under_launcher_only_rank_zero_writes(tmp_path):
    """With torchrun's environment variables, one process writes and prints and the other is silent."""
    out = tmp_path / "lab.toml"
    port = str(free_port())
    command = [sys.executable, "-m", "geartrain", "calibrate", "--quick", "--sizes", "4 KiB", "--json"]
    ranks = []
    for rank in range(2):
        variables = {"RANK": str(rank), "LOCAL_RANK": str(rank), "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2"}
        place = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "CUDA_VISIBLE_DEVICES": ""}
        ranks.append(
            subprocess.Popen(
                [*command, "--out", str(out)],
                env={**os.environ, **variables, **place},
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
            )
        )
    outputs = [rank.communicate(timeout=100) for rank in ranks]
    assert [rank.returncode for rank in ranks] == [0, 0], outputs
    assert json.loads(outputs[0][0])["cluster"]["measured"]["ranks"] == 2
    assert outputs[1][0] == ""
    found = load_cluster(out)
    assert found.name == "lab" and found.measured.ranks == 2


@pytest.mark.slow
@pytest.mark.emu
def test_emulated_links_measure_configured_goodput():
    link = LinkSpec(bandwidth="16 Mbit/s", latency="0 s", mtu="1500 B")
    slow = "8 Mbit/s"
    given = cluster(Star(link=link), 3, overrides=Overrides(links=(LinkOverride(node=2, bandwidth=slow),)))
    before = Placement(given, 3)
    engine = EmulatedEngine()
    budget = replace(TINY_BUDGET, target_seconds=0.3)  # long against the burst of a rate limiter
    try:
        after = Placement(run_calibration(engine, given, 3, budget).cluster, 3)
        rates = {pair: after.bandwidth(*pair) for pair in all_rank_pairs(3)}
        off = deviations(rates, before)
        for _ in range(3):  # a busy host occasionally delays a short message
            if max(off) <= 0.05:
                break
            times = EngineBenchmarkRunner(engine, given, 3).run(PingPongBenchmark(all_rank_pairs(3), budget))
            found = estimate_links({pair: one for rank in times for pair, one in rank.items()})
            off = deviations({pair: way.bandwidth for pair, way in found.items()}, before)
    finally:
        engine.close()
    assert max(off) <= 0.05, off


def deviations(rates, place):
    return [abs(rate / place.bandwidth(*pair) - 1) for pair, rate in rates.items()]
