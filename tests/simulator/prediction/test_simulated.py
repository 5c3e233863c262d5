"""Tests that analytical predictions match simulation on meta tensors when there is no contention."""

import pytest

from geartrain.common.errors import StrategyError
from geartrain.core.strategy import Requirements
from geartrain.core.trace.step_times import mean_step_statistics
from geartrain.core.trace.time_breakdown import compute_run_time_breakdown
from geartrain.simulator.cluster import Cluster, Device, LinkSpec, NodeGroup, Star
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.descriptions import describes
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.simulator.prediction.simulated import run_on_meta_tensors, simulate
from geartrain.simulator.step_cost import Cost, Traffic
from geartrain.simulator.workload.spec import Layer, ParameterSpec, Workload
from geartrain.strategies import general_strategies, parse
from tests.conformance.cases import one_per_family, trainer_cases
from tests.simulator.prediction import toy_setup
from tests.simulator.prediction.scripted_strategy import scripted

REQUIREMENTS = {name: entry.kind().requirements for name, entry in general_strategies().items()}
META_STRATEGIES = [
    name
    for name, needs in REQUIREMENTS.items()
    if not (needs.data_dependent or needs.modules or needs.sequential_model)
    and name != "one_weird_trick"  # needs a traced classifier head, which `WORKLOAD` lacks
]
TOLERANCES = {"pbox": 0.2}
"""A documented mismatch: `pbox` chunks share links, but the analytical model serializes them."""

# Three large dense layers and a narrow one; compute and communication take about the same time.
SHAPES = ((640, 640), (1280, 640), (2560, 1280), (10, 2560))
DEVICE = Device(
    name="d", flops={"fp32": 1e12}, memory=2**34, memory_bandwidth=5e11, launch_overhead=2e-6, source="chosen"
)
CLUSTER = Cluster(
    name="c",
    source="chosen",
    nodes=(NodeGroup(count="any", device=DEVICE),),
    topology=Star(link=LinkSpec(bandwidth=2e9, latency=5e-6)),
)


def dense(index, out, inside):
    numel = out * inside + out
    parameters = (
        ParameterSpec(f"l{index}.weight", (out, inside), 2 * index),
        ParameterSpec(f"l{index}.bias", (out,), 2 * index + 1),
    )
    return Layer(
        name=f"l{index}",
        parameters=parameters,
        forward_flop=100.0 * numel,
        backward_flop=200.0 * numel,
        forward_bytes=4.0 * (out + inside),
        backward_bytes=8.0 * (out + inside),
        forward_fixed_bytes=4.0 * numel,
        backward_fixed_bytes=8.0 * numel,
        activation=4.0 * inside,
    )


WORKLOAD = Workload(
    name="dense", source="chosen", layers=tuple(dense(index, *shape) for index, shape in enumerate(SHAPES))
)


def make_spec(name):
    ranks = 1 if name == "single" else 4
    return RunSpec(workload=WORKLOAD, cluster=CLUSTER, strategy=parse(name), ranks=ranks, batch=32 * ranks)


@pytest.mark.extended_unless(name=one_per_family(META_STRATEGIES))
@pytest.mark.parametrize("name", trainer_cases(META_STRATEGIES))
def test_analytical_step_time_matches_simulation(name):
    closed, simulated = predict(make_spec(name)), simulate(make_spec(name))
    assert simulated.estimator == "simulated"
    assert simulated.step_time == pytest.approx(closed.step_time, rel=TOLERANCES.get(name, 0.02))
    parts = ("compute", "exposed_communication", "wait", "bubble", "codec")
    assert sum(getattr(simulated, part) for part in parts) == pytest.approx(simulated.step_time)


def test_most_strategies_run_on_meta_tensors():
    assert len(META_STRATEGIES) >= 20  # or the test above tests nothing


def test_analytical_traffic_matches_simulation():
    for name in ("ddp", "parameter_server:servers=2", "local_sgd:period=4", "dear"):
        closed, simulated = predict(make_spec(name)), simulate(make_spec(name))
        assert simulated.bytes_per_rank == pytest.approx(closed.bytes_per_rank)
        assert simulated.max_bytes_sent == pytest.approx(closed.max_bytes_sent)


def test_simulation_covers_full_cycles():
    """With a period of four, three steps would not include an averaging step."""
    assert simulate(make_spec("local_sgd:period=4"), steps=3).exposed_communication > 0


@pytest.mark.parametrize(("options", "steps"), [("delay=4", 4), ("delay=4,theta=0", 5)])
def test_a_worker_that_runs_ahead_pays_the_latency_once_per_delay(options, steps):
    far = CLUSTER.model_copy(update={"topology": Star(link=LinkSpec(bandwidth=2e12, latency=10.0))})
    spec = RunSpec(workload=WORKLOAD, cluster=far, strategy=parse(f"pc_asgd:{options}"), ranks=2, batch=64)
    assert predict(spec).step_time == pytest.approx(10.0 / steps, rel=0.02)
    assert simulate(spec).step_time == pytest.approx(10.0 / steps, rel=0.02)


def scripted_spec(cost=None, machines=None, framework=None, **script):
    """Build a run of two workers that compute for 24 ms, with a cost formula that gives no times."""
    formula = Cost(sent=(Traffic(),) * 2, **(cost or {}))
    strategy = scripted(**script)

    @describes(type(strategy))
    class ScriptedCostModel(CostModel):
        def step_cost(self, *args):
            return formula

    model = toy_setup.workload(layers=1, numel=1000)
    machines = machines or toy_setup.cluster(rate=1e6)
    return toy_setup.make_spec(strategy, 2, workload=model, cluster=machines, framework=framework)


def test_simulated_step_matches_hand_calculation():
    machines = toy_setup.cluster(rate=1e6, power=300.0, idle_power=100.0)
    cost = {"launch": 0.003, "memory": {"parameters": 7}, "notes": ("own",)}
    step = simulate(scripted_spec(cost, machines, sent=[90_000, 8000, 12_000, 90_000], codec=0.006))
    assert (step.compute, step.codec, step.exposed_communication) == pytest.approx((0.024, 0.006, 0.01))
    assert (step.step_time, step.wait, step.bubble, step.memory_pressure) == pytest.approx((0.04, 0, 0, 0))
    assert (step.bytes_per_rank, step.max_bytes_sent, step.messages_per_rank) == (10_000, 10_000, 2)
    assert (step.throughput, step.mfu, step.launch) == pytest.approx((400, 0.6, 0.003))
    assert step.energy == pytest.approx(2 * (300 * 0.03 + 100 * 0.01))
    assert (step.fits, step.peak_memory.total, step.notes) == (True, 7, ("own",))


@pytest.mark.parametrize(
    ("steps", "attributes", "measured"),
    [
        (1, {}, [1]),
        (3, {"profiling_steps": 2}, [3, 4]),
        (3, {"steps_per_period": 2}, [1, 2]),
        (4, {"steps_per_period": 2}, [1, 2, 3, 4]),
    ],
)
def test_measured_steps_are_whole_periods_after_warm_up(steps, attributes, measured):
    sent = [8 * 2**step for step in range(10)]
    step = simulate(scripted_spec(sent=sent, **attributes), steps)
    assert step.bytes_per_rank == step.max_bytes_sent == sum(sent[index] for index in measured) / len(measured)


def test_one_rank_that_is_short_of_memory_decides_and_a_bubble_is_noted():
    machines = toy_setup.mixed_cluster(toy_setup.cluster(), toy_setup.cluster(memory=999))
    step = simulate(scripted_spec({"memory": {"parameters": 1000}, "bubble": 1.0}, machines))
    assert not step.fits
    assert ["bubble" in note for note in step.notes] == [True]


def test_workers_get_batches_by_their_speed():
    machines = toy_setup.mixed_cluster(toy_setup.cluster(flops={"fp32": 3e12}), toy_setup.cluster())
    step = simulate(scripted_spec(machines=machines.model_copy(update={"batch_split": "speed"})))
    assert step.step_time == pytest.approx(4 * 0.003)
    assert "4 to 12" in step.notes[0]


def test_framework_overlap_is_simulated_and_not_added_again():
    spec = toy_setup.make_spec("ddp:bucket_size=4MiB", 2, cluster=toy_setup.gpu_cluster())
    mean = mean_step_statistics(compute_run_time_breakdown(run_on_meta_tensors(spec, 3)))
    assert mean.hidden_communication > 0
    assert simulate(spec).step_time == mean.step_time


def test_throughput_and_mfu_count_the_samples_of_a_dynamic_batch():
    spec = toy_setup.make_spec("abs_sgd:microbatch_size=8,min_microbatches=3,max_microbatches=3", 2)
    step = simulate(spec)
    assert step.throughput * step.step_time == pytest.approx(48)
    assert step.mfu * step.step_time == pytest.approx(24 * 0.012)


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"framework": "eager:time_scale=2"}, "time_scale"),
        ({"framework": "eager:time_scale=0.5"}, "time_scale"),
        ({"requirements": Requirements(modules=True)}, "real modules"),
        ({"requirements": Requirements(data_dependent=True)}, "gradient values"),
    ],
)
def test_run_that_cannot_be_simulated_is_rejected(changes, text):
    with pytest.raises(StrategyError, match=text):
        simulate(scripted_spec(**changes))


def test_full_gpu_is_slower_but_scales_no_worse():
    roomy = simulate(scripted_spec(machines=toy_setup.gpu_cluster()))
    full = simulate(scripted_spec({"memory": {"parameters": 2**34}}, toy_setup.gpu_cluster()))
    assert (full.step_time, full.compute) == pytest.approx((1.06 * roomy.step_time,) * 2)
    assert full.memory_pressure == pytest.approx(0.06 * roomy.step_time)
    assert full.efficiency == pytest.approx(roomy.efficiency)
