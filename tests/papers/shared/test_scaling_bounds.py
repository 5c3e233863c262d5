"""Tests of the scaling lemmas against hand calculations, their inverses and simulations."""

import math

import pytest
import torch
import torch.distributed as dist

from geartrain.comm.collectives.p2p import post_recv, post_send, wait_all
from geartrain.common import compute_accounting
from geartrain.common.op_cost import OpCost
from geartrain.core.services import ServicePlacement
from geartrain.papers.shared import scaling_bounds
from geartrain.simulator.cluster.files import parse_cluster
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.simulated.engine import SimulatedEngine

RATE = 1e9
CLUSTER = parse_cluster("""
name = "flat"
source = "made for tests"
[[nodes]]
name = "node"
count = "any"
[nodes.device]
name = "one"
source = "made for tests"
memory = "1 GiB"
memory_bandwidth = "1000000 GB/s"
flops = { fp32 = "1 GFLOP/s" }
[topology]
kind = "star"
link = { bandwidth = "8 Gbit/s", latency = "0 s" }
""")


@pytest.mark.parametrize(
    ("devices", "wanted", "overhead"),
    [(4, 0.8, 0.2 / 2.2), (8, 0.8, 0.2 / 5.4), (2, 0.9, 0.1 / 0.8), (64, 0.5, 0.5 / 31)],
)
def test_max_overhead_matches_hand_calculation(devices, wanted, overhead):
    assert scaling_bounds.amdahl_efficiency(devices, overhead) == pytest.approx(wanted, rel=1e-12)


def test_speedup_matches_hand_calculation_and_limits():
    assert 4 * scaling_bounds.amdahl_efficiency(4, 0.1) == pytest.approx(3.142857, rel=1e-6)
    assert 8 * scaling_bounds.amdahl_efficiency(8, 0.1) == pytest.approx(4.888889, rel=1e-6)
    assert scaling_bounds.amdahl_efficiency(1, 0.7) == 1.0
    assert scaling_bounds.amdahl_efficiency(100, 0.0) == 1.0


@pytest.mark.parametrize("devices", [1, 3, 8])
def test_speedup_matches_simulation_with_serial_part(devices):
    """The workers split one second of compute; worker 0 also runs a serial part of 0.1 s."""

    def main(ctx):
        compute_accounting.add_simulated_op_time(OpCost("share", flop=1e9 / devices, nbytes=0.0))
        dist.barrier()
        if ctx.rank == 0:
            compute_accounting.add_simulated_op_time(OpCost("rest", flop=0.1e9, nbytes=0.0))
        dist.barrier()
        return ctx.clock.now()

    record = SimulatedEngine(DEFAULT_COMPUTE).run(main, CLUSTER, workers=devices, meta=True)
    assert 1.1 / max(record.results) == pytest.approx(
        devices * scaling_bounds.amdahl_efficiency(devices, 0.1), rel=1e-9
    )


@pytest.mark.parametrize(
    ("size", "workers", "rate", "servers"), [(244e6, 4, 1.25e9, 2), (553e6, 8, 1.25e9, 8), (553e6, 8, 12.5e9, 1)]
)
def test_min_servers_matches_hand_calculation(size, workers, rate, servers):
    """AlexNet: 2 * 244 MB * 4 / 1.25 GB/s = 1.56; VGG-16: 7.08."""
    assert scaling_bounds.min_parameter_servers(size, workers, rate, 1.0) == servers


def test_min_servers_edge_cases():
    assert scaling_bounds.min_parameter_servers(RATE, 1, RATE, 1.0) == 2
    assert scaling_bounds.min_parameter_servers(0, 8, RATE, 1.0) == 1
    assert scaling_bounds.min_parameter_servers(RATE, 8, RATE, 0.0) is None


def exchange(ctx, servers, numel, rounds):
    """A worker's or a server's side of rounds: shards are pushed, then pulled."""
    workers, group = ctx.num_workers, ctx.everyone
    for _ in range(rounds):
        if ctx.role == "worker":
            shards = list(torch.zeros(numel, device="meta").chunk(servers))
            wait_all([work for s, shard in enumerate(shards) for work in post_send(shard, workers + s, group, 1)])
            wait_all([work for s, shard in enumerate(shards) for work in post_recv(shard, workers + s, group, 2)])
        else:
            shard = torch.zeros(numel // servers, device="meta")
            wait_all([work for w in range(workers) for work in post_recv(shard, w, group, 1)])
            wait_all([work for w in range(workers) for work in post_send(shard, w, group, 2)])


def simulated_round(servers, seconds, workers=4, numel=12_000_000, rounds=4):
    """Return the mean round time when compute overlaps the previous round's exchange."""

    def main(ctx):
        lane = ctx.spawn(lambda: exchange(ctx, servers, numel, rounds), "exchange")
        if ctx.role == "worker":
            for _ in range(rounds):
                compute_accounting.add_simulated_op_time(OpCost("round", flop=seconds * 1e9, nbytes=0.0))
        lane.join()
        return ctx.clock.now()

    services = [ServicePlacement("server")] * servers
    record = SimulatedEngine(DEFAULT_COMPUTE).run(main, CLUSTER, workers=workers, services=services, meta=True)
    return max(record.results) / rounds


@pytest.mark.parametrize("seconds", [0.1, 0.128, 0.2, 0.5])
def test_round_becomes_compute_bound_at_min_servers(seconds):
    """48 MB of parameters, 4 workers, 1 GB/s: 0.384 s of exchange with one server."""
    size, workers = 48e6, 4
    bound = scaling_bounds.min_parameter_servers(size, workers, RATE, seconds)
    assert bound == math.ceil(0.384 / seconds - 1e-9)
    assert simulated_round(bound, seconds) == pytest.approx(seconds, rel=2e-3)
    if bound > 1:
        fewer = simulated_round(bound - 1, seconds)
        assert fewer == pytest.approx(0.384 / (bound - 1), rel=2e-3)
        assert fewer > seconds * 1.05
