"""The cost of a strategy without an analytical model, and the traffic of a recorded run."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from geartrain.common.errors import StrategyError
from geartrain.core.strategy import Requirements
from geartrain.core.trace.rank_log import RankLog, StepLogEntry
from geartrain.simulator.compute.models import Roofline
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.descriptions import describes
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.simulated_cost import (
    NON_PERIODIC_TRAFFIC_WARNING,
    SIMULATED_COST_NOTE,
    simulate_step_cost,
    traffic_per_step,
)
from geartrain.simulator.step_cost import Traffic
from geartrain.simulator.workload.spec import StepMemory
from tests.simulator.prediction.scripted_strategy import scripted
from tests.simulator.prediction.toy_setup import cluster, gpu_cluster, make_spec, mixed_cluster, workload

MODEL = workload(layers=1, numel=1000, forward=1e9, activation=100.0)  # 3 ms and 100 B per sample
MACHINES = cluster(rate=1e6)


def cost_of(strategy, ranks=2, batch=16, **more):
    spec = make_spec(strategy, ranks, batch, **{"workload": MODEL, "cluster": MACHINES, **more})
    return simulate_step_cost(spec.strategy, spec.workload, spec.placement(), spec.batch, spec.compute_model)


def test_times_and_traffic_are_means_over_two_periods_after_warm_up():
    strategy = scripted(sent=[9000] * 4 + [3968, 0, 4032, 0], codec=0.005, steps_per_period=2)
    cost = cost_of(strategy)
    assert (cost.compute, cost.codec, cost.exposed_communication) == pytest.approx((0.024, 0.005, 0.002))
    assert cost.sent == (Traffic(nbytes=2000, messages=1),) * 2
    assert cost.notes == (SIMULATED_COST_NOTE,)
    assert predict(make_spec(strategy, 2, workload=MODEL, cluster=MACHINES)).estimator == "simulated"


@pytest.mark.parametrize(("last", "is_steady"), [(8120, True), (8200, False)])
def test_last_period_may_differ_from_the_mean_by_one_percent(last, is_steady):
    notes = cost_of(scripted(sent=[0, 0, 8000, last])).notes
    assert (NON_PERIODIC_TRAFFIC_WARNING not in notes) is is_steady


def test_memory_is_that_of_the_largest_batch_and_the_tensors_of_the_strategy():
    memory = cost_of(scripted(state=2048), batch=17).memory
    assert (memory["parameters"], memory["gradients"], memory["activations"]) == (4000, 4000, 900)
    assert memory["method"] - cost_of(scripted(), batch=17).memory["method"] == 2048


@pytest.mark.parametrize(
    ("strategy", "gradients", "activations"),
    [
        (scripted(), 0, 90_000),
        (scripted(owns_gradients=True), 4000, 90_000),
        (scripted(num_microbatches=2), 4000, 50_000),
    ],
)
def test_gradients_count_during_forward_only_if_they_are_kept(strategy, gradients, activations):
    peaks = StepMemory(buffers=0, forward=((0, 10_000),), backward_fresh=(), backward_kept=(), update=0)
    memory = cost_of(strategy, ranks=1, batch=9, workload=replace(MODEL, memory=peaks)).memory
    assert (memory["gradients"], memory["activations"]) == (gradients, activations)


def test_gradients_of_the_strategy_are_not_counted_twice():
    assert cost_of(scripted(owns_gradients=True), ranks=1).memory == cost_of(scripted(), ranks=1).memory


def test_cached_cost_is_reused_only_for_the_same_run():
    strategy = scripted()
    first = cost_of(strategy, ranks=1)
    assert cost_of(strategy, ranks=1) is first
    changes = [
        {"ranks": 2},
        {"batch": 8},
        {"workload": workload(layers=1, numel=1000, forward=5e8)},
        {"cluster": cluster(flops={"fp32": 2e12})},
    ]
    for change in changes:
        assert cost_of(strategy, **{"ranks": 1, **change}).compute == pytest.approx(first.compute / 2)
    assert cost_of(strategy, ranks=1, compute_model=Roofline(0.5)).compute == pytest.approx(2 * first.compute)


def test_batch_is_split_by_speed():
    machines = mixed_cluster(cluster(flops={"fp32": 3e12}), cluster()).model_copy(update={"batch_split": "speed"})
    cost = cost_of(scripted(), cluster=machines)
    assert cost.compute == pytest.approx(4 * 0.003)
    assert cost.memory["activations"] == 1200


def test_server_runs_beside_the_workers():
    cost = cost_of("parameter_server:servers=1")
    assert [traffic.nbytes for traffic in cost.sent] == pytest.approx([4000, 4000, 8000], rel=0.02)


def test_simulated_overlap_is_not_slowed_down_twice():
    spec = make_spec("ddp:bucket_size=4MiB", 2, cluster=gpu_cluster())

    class Unmodeled(type(spec.strategy)):
        pass

    describes(Unmodeled)(CostModel)

    spec = replace(spec, strategy=Unmodeled(bucket_size=spec.strategy.bucket_size))
    cost = simulate_step_cost(spec.strategy, spec.workload, spec.placement(), spec.batch, spec.framework_compute_model)
    assert cost.hidden_communication > 0
    assert predict(spec).step_time == cost.step_time


@pytest.mark.parametrize(("need", "text"), [("modules", "real modules"), ("data_dependent", "gradient values")])
def test_strategy_that_needs_more_than_shapes_is_rejected(need, text):
    with pytest.raises(StrategyError, match=text):
        cost_of(scripted(requirements=Requirements(**{need: True})))


def rank_log(*steps):
    """Build the log of a rank that sends 10**t bytes in two messages at each second t from 0 to 6."""
    ops = [SimpleNamespace(posted=second, nbytes=10**second, messages=2) for second in range(7)]
    return RankLog(0, "worker", ops=ops, steps=[StepLogEntry(index, *times) for index, times in enumerate(steps)])


def test_traffic_counts_from_the_end_of_warm_up_to_the_end_of_the_last_step():
    logs = [
        rank_log((0, 1), (1, 2), (2, 3)),
        rank_log((0, 2), (2, 3), (3, 5)),
        rank_log((0, 1)),  # with too few steps of its own, a server counts during those of the others
        rank_log((0, 4), (4, -1)),  # shut down before it marked the end
    ]
    traffic = traffic_per_step(SimpleNamespace(logs=logs), warmup=1, steps=2)
    assert [(2 * rank.nbytes, rank.messages) for rank in traffic] == [(110, 2), (11100, 3), (11110, 4), (1110000, 3)]


def test_run_that_ends_within_a_second_has_no_open_end():
    (traffic,) = traffic_per_step(SimpleNamespace(logs=[rank_log((0, 0.5))]), warmup=0, steps=1)
    assert traffic.nbytes == 1
