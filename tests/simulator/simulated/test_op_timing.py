"""Tests simulated compute time: roofline values, slow devices and seeded jitter."""

from typing import Any

import pytest
import torch

from geartrain.common import compute_accounting
from geartrain.common.op_cost import OpCost, host_device_copy_cost
from geartrain.core.context import Context
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.cluster.overrides import NodeOverride, Overrides, Straggler
from geartrain.simulator.cluster.spec import Cluster
from geartrain.simulator.compute.models import ConstantCompute, Roofline
from geartrain.simulator.simulated.engine import SimulatedEngine

CLUSTER = load_cluster("ethernet-10g")  # V100s: 15.7 TFLOP/s in fp32, 900 GB/s
FLOPS = 15.7e12
MEMORY_BANDWIDTH = 900e9


def simulated(main: Any, cluster: Cluster = CLUSTER, workers: int = 1, **options: Any) -> Any:
    model = options.pop("compute", Roofline())
    return SimulatedEngine(model).run(main, cluster, workers=workers, **options).results


def cluster_with_override(**override: Any) -> Cluster:
    return CLUSTER.model_copy(update={"overrides": Overrides(nodes=(NodeOverride(**override),))})


def time_matmul(ctx: Context) -> float:
    left = torch.empty(512, 1024, device=ctx.device)
    right = torch.empty(1024, 2048, device=ctx.device)
    before = ctx.clock.now()
    left @ right
    return ctx.clock.now() - before


def test_matmul_is_compute_bound():
    assert simulated(time_matmul) == [pytest.approx(2 * 512 * 1024 * 2048 / FLOPS, rel=1e-9)]


def test_addition_is_memory_bound():
    def main(ctx: Context) -> float:
        x = torch.zeros(1_000_000)
        y = torch.zeros(1_000_000)
        before = ctx.clock.now()
        x + y
        return ctx.clock.now() - before

    assert simulated(main) == [pytest.approx(3 * 4e6 / MEMORY_BANDWIDTH, rel=1e-9)]


def test_forward_and_backward_are_timed_as_they_run():
    def main(ctx: Context) -> Any:
        layer = torch.nn.Linear(256, 256, bias=False)
        inputs = torch.zeros(64, 256, requires_grad=True)
        times = [ctx.clock.now()]
        seen: list[float] = []
        layer.weight.register_hook(lambda _: seen.append(ctx.clock.now()))
        loss = layer(inputs).sum()
        times.append(ctx.clock.now())
        loss.backward()
        return times[1] - times[0], seen[0] - times[1], ctx.clock.now() - times[1]

    forward, at_weight, backward = simulated(main)[0]
    kernel = 2 * 64 * 256 * 256 / FLOPS
    assert forward > kernel * 0.9
    assert 0.0 < at_weight <= backward
    assert backward > 2 * kernel * 0.9


def test_a_slow_device_takes_twice_the_time_and_others_do_not():
    base = simulated(time_matmul, workers=2)
    slowed = simulated(time_matmul, cluster_with_override(node=1, speed=0.5), workers=2)
    assert slowed == [base[0], pytest.approx(2 * base[1], rel=1e-12)]


def test_devices_with_same_name_use_their_own_flops():
    (group,) = CLUSTER.nodes
    slow = group.device.model_copy(update={"flops": {"fp32": FLOPS / 4}})
    both = (
        group.model_copy(update={"name": "fast", "count": 1}),
        group.model_copy(update={"name": "slow", "device": slow}),
    )
    mixed = CLUSTER.model_copy(update={"nodes": both})
    fast, slower = simulated(time_matmul, mixed, workers=2)
    assert fast == simulated(time_matmul)[0]
    assert slower > 2 * fast


def time_steps(ctx: Context) -> list[float]:
    found = []
    for step in range(200):
        ctx.mark_step(step, "begin")
        found.append(time_matmul(ctx))
        ctx.mark_step(step, "end")
    return found


def test_jitter_is_drawn_per_step_and_by_seed():
    cluster = cluster_with_override(node="all", jitter=0.1)
    first, again, other = (simulated(time_steps, cluster, 2, seed=seed, meta=True) for seed in (3, 3, 4))
    assert first == again != other
    assert first[0] != first[1]
    mean = simulated(time_matmul, meta=True)[0]
    assert sum(first[0]) / 200 == pytest.approx(mean, rel=0.05)  # 0.1 / sqrt(200) is 0.007: seven deviations
    assert len(set(first[0])) == 200


def test_straggler_is_slow_with_given_probability():
    cluster = cluster_with_override(node=0, straggler=Straggler(probability=0.25, factor=4.0))
    (found,) = simulated(time_steps, cluster, meta=True)
    mean = simulated(time_matmul, meta=True)[0]
    slow = sum(time == pytest.approx(4 * mean, rel=1e-9) for time in found)
    assert slow + sum(time == pytest.approx(mean, rel=1e-9) for time in found) == 200
    assert 25 <= slow <= 75  # 50 are expected, with a deviation of 6


def test_meta_tensors_cost_what_real_ones_cost():
    assert simulated(time_matmul) == simulated(time_matmul, meta=True)


def test_constant_counts_kernels_and_no_model_is_free():
    def main(ctx: Context) -> float:
        x = torch.zeros(8)
        before = ctx.clock.now()
        (x + 1).view(2, 4).mul_(2)
        return ctx.clock.now() - before

    assert simulated(main, compute=ConstantCompute(1.0)) == [2.0]  # views run no kernel
    assert simulated(main, compute=None) == [0.0]


def test_explicit_costs_take_time_and_untimed_ops_do_not():
    def main(ctx: Context) -> Any:
        compute_accounting.add_simulated_op_time(OpCost("pretended", flop=FLOPS, nbytes=0.0))
        earlier = ctx.clock.now()
        with compute_accounting.untimed():
            time_matmul(ctx)
        return earlier, ctx.clock.now()

    assert simulated(main) == [(1.0, 1.0)]


def test_background_tasks_take_compute_time():
    def main(ctx: Context) -> float:
        ctx.spawn(lambda: [time_matmul(ctx) for _ in range(3)] and None, "computes").join()
        return ctx.clock.now()

    assert simulated(main, compute=ConstantCompute(1.0))[0] >= 3.0


def test_preempting_kernels_delay_the_main_thread_but_copies_do_not():
    def background() -> None:
        with compute_accounting.preempting_compute():
            compute_accounting.add_simulated_op_time(host_device_copy_cost(10**9))
            compute_accounting.add_simulated_op_time(OpCost("codec", 0.0, 0.0, fixed_seconds=2.0))

    def main(ctx: Context) -> float:
        task = ctx.spawn(background, "codec")
        compute_accounting.add_simulated_op_time(OpCost("backward", 0.0, 0.0, fixed_seconds=5.0))
        task.join()
        return ctx.clock.now()

    assert simulated(main) == [pytest.approx(7.0)]


def test_speed_is_resampled_after_each_wait_without_step_marks():
    def main(ctx: Context) -> list[float]:
        took = []
        for _ in range(12):
            took.append(time_matmul(ctx))
            torch.distributed.barrier(group=ctx.workers)
        return took

    cluster = cluster_with_override(node=0, straggler=Straggler(probability=0.5, factor=4.0))
    slow, steady = simulated(main, cluster, workers=2)
    even = min(slow)
    assert steady == [pytest.approx(even)] * 12
    factors = {round(seconds / even) for seconds in slow}
    assert factors == {1, 4}
