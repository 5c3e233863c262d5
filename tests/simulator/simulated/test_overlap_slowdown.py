"""Compute time lost to overlapped communication."""

import pytest
import torch
import torch.distributed as dist

from geartrain.simulator.cluster import load_cluster
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.graph.framework_overhead import with_framework_timing
from geartrain.simulator.graph.framework_profiles import load_framework
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.simulator.simulated.overlap_slowdown import OverlapSlowdown


def test_stalls_are_free_and_concurrent_transfers_count_once():
    slowdown = OverlapSlowdown(0.5)
    slowdown.record_stall(3, 5)
    slowdown.record_transfer(1, 4)
    assert slowdown.pop_compute_delay() == 0.5 * 2
    assert slowdown.pop_compute_delay() == 0
    slowdown.record_transfer(0, 8)
    assert slowdown.pop_compute_delay() == 0.5 * (1 + 3)


def test_overlapped_all_reduce_slows_down_compute():
    def main(ctx):
        values = torch.ones(1000)
        weight = torch.zeros(4, requires_grad=True)
        work = dist.all_reduce(values, async_op=True)
        for _ in range(50):
            weight.sum().backward()
        work.wait()
        dist.all_reduce(values)
        values.sum().item()

    cluster = load_cluster("ethernet-1g")
    logs = []
    for factor in (0, 1):
        framework = load_framework(f"eager:overlap_slowdown={factor}")
        compute = with_framework_timing(DEFAULT_COMPUTE, framework, cluster.nodes[0].device)
        logs.append(SimulatedEngine(compute).run(main, cluster, workers=2).logs[0])
    overlapped = logs[0].ops[0]
    assert logs[1].end - logs[0].end == pytest.approx(overlapped.done - overlapped.posted, abs=25e-6)
