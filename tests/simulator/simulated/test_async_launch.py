"""Tests asynchronous kernel launches against the analytical model and hand-computed times."""

from dataclasses import replace

import pytest
import torch

from geartrain.common.compute_accounting import add_simulated_op_time
from geartrain.common.op_cost import OpCost
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.compute.device_profile import HostOverheads, ProfiledCompute
from geartrain.simulator.compute.models import step_times
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.simulator.timing_only.task import TimingOnlyTask
from geartrain.simulator.workload.spec import ParameterSpec, Workload
from geartrain.strategies import parse
from geartrain.trainer.loop.trainer import Trainer
from tests.simulator.compute.test_device_profile import RELU, make_layer, profile

CLUSTER = load_cluster("ethernet-10g")
RELU_COST = OpCost("aten.relu.default", 4.0, 50.0, key=RELU)  # 5 s


def make_compute_model(between):
    return ProfiledCompute(
        profile(queued=True, overheads=HostOverheads(between=between, before={}, after={}, inside={}, launch=0.0))
    )


def run(main, between=1.0, workers=1):
    return SimulatedEngine(make_compute_model(between)).run(main, CLUSTER, workers=workers).results


def test_host_runs_ahead_until_it_reads_a_scalar():
    def main(ctx):
        times = []
        for read in (False, False, True, False):
            add_simulated_op_time(RELU_COST)
            if read:
                torch.ones(()).item()
            times.append(ctx.clock.now())
        return times

    (times,) = run(main)
    assert times[0] == 6.0
    # The number that is read is made by a kernel of its own, which is why only the last step is compared.
    assert times[1] == 11.0
    assert times[3] - times[2] == pytest.approx(1.0 + 5.0)


def test_host_keeps_launching_while_device_waits():
    def main(ctx):
        add_simulated_op_time(RELU_COST)
        ctx.clock.sleep(10.0)  # the device stalls while the host continues
        add_simulated_op_time(RELU_COST)
        return ctx.clock.now()

    assert run(main) == [6.0 + 10.0 + 5.0]


@pytest.mark.parametrize("between", [0.0, 1.0, 4.0, 7.0])
def test_step_time_matches_analytical_model(between):
    weights = tuple(ParameterSpec(f"{name}.weight", (3,), index) for index, name in enumerate("ab"))
    layers = tuple(
        replace(make_layer(2, 3, name), parameters=(weight,)) for name, weight in zip("ab", weights, strict=True)
    )
    workload = Workload(name="two", source="chosen", layers=layers, update_kernels=1)
    training = Trainer(task=TimingOnlyTask(workload), strategy=parse("single"), steps=3, batch=1)
    log = SimulatedEngine(make_compute_model(between)).run(training, CLUSTER, workers=1, meta=True).logs[0]
    closed = step_times(workload, CLUSTER.nodes[0].device, 1, make_compute_model(between)).total
    assert [step.end - step.begin for step in log.steps] == pytest.approx([closed] * 3)
