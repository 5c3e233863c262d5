"""Predictions obey physics, for random models, clusters and strategies."""

from dataclasses import dataclass, replace
from functools import cache, lru_cache

import pytest
from hypothesis import reject
from hypothesis import strategies as st

import geartrain as gt
from geartrain.auto.layout_search.base import LayoutSearch
from geartrain.common.errors import ConfigurationError
from geartrain.simulator.cluster import typical_cluster
from geartrain.simulator.cluster.what_if import with_cluster_value
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.graph.framework_profiles import list_frameworks
from geartrain.simulator.models.workloads import get_workload
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.simulator.prediction.simulated import simulate
from geartrain.strategies import parse
from geartrain.strategies.registry import general_strategies
from tests.laws import law
from tests.simulator.cluster.cluster_values import get_cluster_value

ROUNDING = 1e-9
KNOWN_BATCH_ERROR = 0.01
"""In a step that kernel launches limit, twice the samples shorten the prediction of `dreamddp` by up to 0.8 %, and that
of `mg_wfbp` by 0.009 %."""

FAMILIES = {
    "gpt2": "dtype=fp32",
    "llama3-8b": "num_kv_heads=4,intermediate_size=2048,dtype=bf16_mixed",
}


@dataclass(frozen=True)
class Model:
    family: str
    layers: int
    width: int

    @property
    def workload(self):
        return traced(self)


@cache
def traced(model):
    sizes = f"num_layers={model.layers},hidden_size={model.width},num_heads=4,vocab_size=512,seq_len=128"
    return get_workload(f"{model.family}:{sizes},{FAMILIES[model.family]}")


@dataclass(frozen=True)
class Machines:
    gpu: str
    workers: int
    gpus_per_node: int
    node_bandwidth: float

    @property
    def cluster(self):
        return built(self)


@lru_cache(maxsize=64)
def built(machines):
    return typical_cluster(
        machines.gpu, machines.workers, gpus_per_node=machines.gpus_per_node, node_bandwidth=machines.node_bandwidth
    )


@dataclass(frozen=True)
class Case:
    model: Model
    machines: Machines
    strategy: str
    samples_per_worker: int

    def spec(self):
        return RunSpec(
            workload=self.model.workload,
            cluster=self.machines.cluster,
            strategy=parse(self.strategy),
            ranks=self.machines.workers,
            batch=self.machines.workers * self.samples_per_worker,
        )

    def predict_or_reject(self):
        try:
            return predict(self.spec())
        except ConfigurationError:
            reject()


def strategies_with_formulas():
    """Return the built-in strategies that have an analytical model, and do not search for their configuration."""
    names = []
    for name, entry in general_strategies().items():
        if (
            not issubclass(entry.kind, LayoutSearch)
            and type(CostModel.of(entry.kind())).step_cost is not CostModel.step_cost
        ):
            names.append(name)
    # Otherwise the hardware would decide how many samples a step has.
    names[names.index("abs_sgd")] = "abs_sgd:min_microbatches=2,max_microbatches=2"
    return names


@st.composite
def layouts(draw, frameworks):
    options = {"framework": draw(st.sampled_from(frameworks))}
    options["tp"] = draw(st.sampled_from([1, 2]))
    options["pp"] = draw(st.sampled_from([1, 1, 2]))
    options["dp_shard"] = draw(st.sampled_from([0, 1, 2]))
    options["num_microbatches"] = draw(st.sampled_from([2, 4] if options["pp"] > 1 else [1, 2]))
    options["activation_checkpoint"] = draw(st.sampled_from(["none", "full"]))
    text = ",".join(f"{name}={value}" for name, value in options.items())
    sharding = ["", ",reshard_after_forward=false", ",param_shard=off", ",param_shard=off,grad_shard=off"]
    return f"parallel:{text}{draw(st.sampled_from(sharding))}"


def cases(strategies, gpus_per_node=(1, 2, 4, 8), workers=(4, 8, 12)):
    models = st.builds(Model, st.sampled_from(list(FAMILIES)), st.just(4), st.sampled_from([256, 1536]))
    machines = st.builds(
        Machines,
        st.sampled_from(["a100", "h100", "rtx-4090", "l40s"]),
        st.sampled_from(workers),
        st.sampled_from(gpus_per_node),
        st.sampled_from([1.25e8, 1.25e9, 25e9]),
    )
    return st.builds(Case, models, machines, strategies, st.sampled_from([4, 32]))


any_strategy = layouts(list_frameworks()) | st.sampled_from(strategies_with_formulas())


@pytest.mark.extended
@law(cases(any_strategy, gpus_per_node=(1,)), examples=60)
def test_no_network_link_carries_more_than_its_bandwidth(case):
    step = case.predict_or_reject()
    if step.spec.service_placements:  # a colocated server sends to its worker without the network
        reject()
    fastest, _ = step.step_time_range
    assert fastest <= step.step_time
    assert step.max_bytes_sent / fastest <= case.machines.node_bandwidth * (1 + ROUNDING)


@law(cases(layouts(list_frameworks()), gpus_per_node=(8,), workers=(4, 8)), st.floats(1e8, 1e10), examples=30)
def test_no_link_inside_a_node_carries_more_than_its_bandwidth(case, bandwidth):
    case = replace(case, machines=replace(case.machines, gpu="rtx-4090"))  # NVSwitch saves bytes by reducing them
    spec = case.predict_or_reject().spec
    step = predict(replace(spec, cluster=with_cluster_value(spec.cluster, "intra_node.bandwidth", bandwidth)))
    assert step.max_bytes_sent / step.step_time <= bandwidth * (1 + ROUNDING)


@pytest.mark.extended
@law(cases(layouts(list_frameworks())), st.floats(0.001, 1), examples=30)
def test_no_device_exceeds_its_peak(case, flops_factor):
    """With few FLOP/s, matmuls are all that a step does, and so it comes close to the peak."""
    spec = case.predict_or_reject().spec
    step = predict(replace(spec, cluster=with_cluster_value(spec.cluster, "device.flops", flops_factor)))
    assert step.mfu is not None and step.mfu <= step.error_range.low <= 1


SLOWER = {
    "links.bandwidth": 0.5,
    "links.latency": 4,
    "intra_node.bandwidth": 0.3,
    "intra_node.latency": 4,
    "device.flops": 0.7,
    "device.memory_bandwidth": 0.7,
}


@pytest.mark.extended
@law(cases(any_strategy), st.sampled_from(list(SLOWER)), examples=60)
def test_slower_hardware_never_shortens_a_step(case, key):
    spec = case.predict_or_reject().spec
    # Options that a strategy chooses by the hardware, such as split points, have to stay the same.
    spec = replace(spec, strategy=spec.resolve_strategy(spec.placement(), spec.framework_compute_model))
    cluster = with_cluster_value(spec.cluster, key, SLOWER[key] * get_cluster_value(spec.cluster, key))
    assert predict(replace(spec, cluster=cluster)).step_time >= predict(spec).step_time * (1 - ROUNDING)


@pytest.mark.extended
@law(cases(any_strategy), st.sampled_from(["samples", "layers"]), examples=40)
def test_more_work_never_shortens_a_step(case, what):
    if case.strategy == "auto":  # with more work, it may choose a method whose steps are shorter but learn less
        reject()
    if what == "samples":
        more = replace(case, samples_per_worker=2 * case.samples_per_worker)
    else:
        more = replace(case, model=replace(case.model, layers=2 * case.model.layers))
    tolerance = ROUNDING
    if what == "samples" and case.strategy in ("dreamddp", "mg_wfbp"):
        tolerance = KNOWN_BATCH_ERROR
    assert more.predict_or_reject().step_time >= case.predict_or_reject().step_time * (1 - tolerance)


@pytest.mark.extended
def test_codec_launches_do_not_make_small_batches_slower_on_a_slow_link():
    case = Case(Model("llama3-8b", 4, 1536), Machines("h100", 4, 1, 125e6), "top_k", 16)
    seconds = [replace(case, samples_per_worker=samples).predict_or_reject().step_time for samples in (16, 32, 48, 64)]
    assert seconds == sorted(seconds)


@pytest.mark.extended
@law(cases(layouts(["eager"]), workers=(4, 8)), examples=8)
def test_prediction_agrees_with_the_simulation_of_the_same_layout(case):
    predicted = case.predict_or_reject()
    simulated = simulate(predicted.spec, steps=2)
    assert predicted.step_time == pytest.approx(simulated.step_time, rel=0.1)
    assert predicted.bytes_per_rank == pytest.approx(simulated.bytes_per_rank)


@pytest.mark.extended
@pytest.mark.parametrize("strategy", ["dear", "bytescheduler"])
def test_host_launches_kernels_while_forward_waits_for_communication(strategy):
    launch_bound = Model("llama3-8b", layers=4, width=256)
    slow = Machines("a100", workers=4, gpus_per_node=1, node_bandwidth=1.25e8)
    case = Case(launch_bound, slow, strategy, samples_per_worker=4)
    assert replace(case, samples_per_worker=8).predict_or_reject().step_time > case.predict_or_reject().step_time

    fast = replace(case, machines=replace(slow, node_bandwidth=1.25e10)).predict_or_reject()
    assert fast.step_time == pytest.approx(simulate(fast.spec, steps=5).step_time, rel=0.1)


def test_hybrid_sharding_shares_one_link_between_its_process_groups():
    model = "gpt2:num_layers=4,hidden_size=1536,num_heads=4,vocab_size=512,seq_len=128,dtype=fp32"
    run = gt.Run(workload=model, cluster="ethernet-10g", strategy="parallel:dp_shard=2", workers=4, batch=16)
    step = predict(run.to_spec())
    assert 0.9 * 1.25e9 < step.bytes_per_rank / step.step_time <= 1.25e9
    assert step.step_time == pytest.approx(simulate(step.spec, steps=2).step_time, rel=0.02)
