"""Predictions against values worked out by hand."""

from dataclasses import replace

import pytest

from geartrain.common.errors import ConfigurationError, PlacementError, StrategyError, TaskError
from geartrain.simulator.cluster import LinkSpec
from geartrain.simulator.compute.models import ConstantCompute
from geartrain.simulator.costs.cache import CostCache
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.resolution import resolve_with_costs
from geartrain.simulator.prediction.analytical import estimate_step_cost, predict
from geartrain.simulator.step_cost import Traffic
from tests.simulator.prediction.toy_setup import (
    FLOPS,
    GIBI,
    MEBI,
    RATE,
    cluster,
    fixed_cost,
    gpu_cluster,
    make_spec,
    mixed_cluster,
    workload,
)

SIZE = 4 * MEBI * 4  # bytes of four tensors
COMPUTE = 8 * 4 * 3e9 / FLOPS  # a worker's 8 samples, 4 layers, 3 GFLOP each
COMM_TIME = 2 * 3 / 4 * SIZE / RATE  # a ring of four


def test_step_breakdown_matches_hand_calculation():
    prediction = predict(make_spec())
    assert prediction.compute == pytest.approx(COMPUTE)
    assert prediction.exposed_communication == pytest.approx(COMM_TIME)
    assert prediction.step_time == pytest.approx(COMPUTE + COMM_TIME)
    parts = (
        prediction.compute + prediction.exposed_communication + prediction.wait + prediction.bubble + prediction.codec
    )
    assert parts == pytest.approx(prediction.step_time)
    assert prediction.bytes_per_rank == prediction.max_bytes_sent == pytest.approx(1.5 * SIZE)
    assert prediction.messages_per_rank == 6
    assert prediction.estimator == "analytical model"


def test_throughput_mfu_and_efficiency_follow_from_step_time():
    prediction = predict(make_spec())
    step = COMPUTE + COMM_TIME
    assert prediction.throughput == pytest.approx(32 / step)
    assert prediction.mfu == pytest.approx(COMPUTE / step)  # alone, every operation runs at the peak
    assert prediction.efficiency == pytest.approx(COMPUTE / step)
    assert prediction.energy is None


def test_recomputed_flops_do_not_count_toward_mfu():
    layers = [replace(one, backward_flop=3e9, recomputed_flop=1e9) for one in workload().layers]
    again = predict(make_spec(workload=replace(workload(), layers=tuple(layers))))
    assert again.compute == pytest.approx(COMPUTE * 4 / 3)
    assert again.mfu == pytest.approx(COMPUTE / again.step_time)


def test_mfu_is_none_without_peak_for_dtype():
    assert (
        predict(make_spec("single", ranks=1, workload=workload(dtype="bf16"), compute_model=ConstantCompute(1e-3))).mfu
        is None
    )


@pytest.mark.parametrize(
    ("per_node", "power", "idle", "node", "watts"),
    [
        (1, 300.0, 100.0, 50.0, "4 * (50 + busy * 300 + (1 - busy) * 100)"),
        (1, 300.0, None, 50.0, "4 * (50 + 300)"),
        (1, 300.0, 100.0, None, "4 * (busy * 300 + (1 - busy) * 100)"),
        (8, 300.0, 100.0, 50.0, "50 + 4 * (busy * 300 + (1 - busy) * 100) + 4 * 100"),
    ],
)
def test_energy_matches_power_draw(per_node, power, idle, node, watts):
    inner = LinkSpec(bandwidth=RATE, latency=0.0) if per_node > 1 else None
    machines = cluster(per_node=per_node, inner=inner, power=power, idle_power=idle, group={"power": node})
    prediction = predict(make_spec(cluster=machines))
    expected = prediction.step_time * eval(watts, {"busy": COMPUTE / prediction.step_time})
    assert prediction.energy == pytest.approx(expected)


def test_memory_and_whether_it_fits():
    prediction = predict(make_spec())
    assert prediction.fits
    assert [memory.rank for memory in prediction.memory] == [0, 1, 2, 3]
    assert all(memory.total == sum(memory.kinds.values()) and memory.limit == 2**34 for memory in prediction.memory)
    assert prediction.memory[0].kinds["parameters"] == SIZE
    tight = predict(make_spec(cluster=cluster(memory=SIZE)))
    assert not tight.fits
    data = tight.as_json()["memory"]
    assert [(entry["rank"], entry["count"], entry["fits"]) for entry in data] == [(0, 4, False)]


def test_json_has_every_key_and_plain_values():
    data = predict(make_spec()).as_json()
    assert (data["workload"], data["cluster"], data["ranks"], data["batch"]) == ("small", "c", 4, 32)
    assert data["compute_model"] == "fitted"
    assert data["bytes_sent_per_rank"] == pytest.approx(1.5 * SIZE)
    assert (data["energy"], data["notes"]) == (None, list(predict(make_spec()).notes))


@pytest.mark.parametrize(
    ("changed", "error", "text"),
    [
        ({"ranks": 4, "batch": 3}, TaskError, "4 workers"),
        ({"ranks": 0, "batch": 3}, PlacementError, "got 0"),
        ({"strategy": "single"}, StrategyError, "single"),
        ({"strategy": "spp"}, StrategyError, "cannot split"),
        (
            {"strategy": "single", "ranks": 1, "compute_model": ConstantCompute(0.0)},
            ConfigurationError,
            "takes no time",
        ),
    ],
)
def test_invalid_spec_raises(changed, error, text):
    with pytest.raises(error, match=text):
        predict(make_spec(**changed))


def test_cost_is_that_of_the_planned_strategy():
    spec = make_spec("mg_wfbp", cluster=cluster(latency=1e-3))
    placement = spec.placement()
    planned = resolve_with_costs(spec.strategy, spec.workload, placement, spec.batch, spec.compute_model)
    assert estimate_step_cost(spec, placement) == CostModel.of(planned).step_cost(
        spec.workload, placement, spec.batch, spec.compute_model
    )


PARTS = {"compute": 8.0, "exposed_communication": 4.0, "wait": 2.0, "bubble": 1.0, "codec": 0.5}


@pytest.mark.parametrize("scale", [1, 3])
def test_each_part_of_the_cost_is_reported_at_the_time_scale(scale):
    strategy = fixed_cost(**PARTS, hidden_communication=3.0, launch=5.0, notes=("a note",))
    prediction = predict(make_spec(strategy, framework=f"eager:time_scale={scale}"))
    assert {name: getattr(prediction, name) / scale for name in PARTS} == PARTS
    assert prediction.step_time == 15.5 * scale
    assert (prediction.hidden_communication, prediction.launch) == (3 * scale, 5 * scale)
    assert prediction.notes == ("a note",)


def test_overlap_and_a_full_gpu_lengthen_compute_and_all_that_follows_from_it():
    strategy = fixed_cost(**PARTS, hidden_communication=3.0, kernels=2.0, memory={"parameters": 16 * GIBI})
    machines = gpu_cluster(power=300.0, idle_power=100.0)
    prediction = predict(make_spec(strategy, cluster=machines, framework="eager:overlap_slowdown=0.25"))
    pressure = 0.06 * 15.5
    added = 0.25 * 2 + pressure  # only communication beside kernels slows them down
    assert prediction.memory_pressure == pytest.approx(pressure)
    assert prediction.compute == pytest.approx(8 + added)
    assert prediction.step_time == pytest.approx(15.5 + added)
    assert prediction.throughput == pytest.approx(32 / (15.5 + added))
    assert prediction.energy == pytest.approx(4 * (300 * (8.5 + added) + 100 * 7))


def test_mean_traffic_is_of_workers_and_the_maximum_includes_servers():
    sent = (Traffic(nbytes=10, messages=1), Traffic(nbytes=31, messages=6), Traffic(nbytes=90, messages=50))
    prediction = predict(make_spec(fixed_cost(compute=1.0, sent=sent), ranks=2))
    assert (prediction.bytes_per_rank, prediction.messages_per_rank, prediction.max_bytes_sent) == (20.5, 3.5, 90)


def test_throughput_and_mfu_count_the_samples_that_the_strategy_chose():
    prediction = predict(make_spec(fixed_cost(compute=2.0, samples=96)))
    assert prediction.throughput == 48
    assert prediction.mfu == pytest.approx(3 * COMPUTE / 2)


def test_notes_cover_the_cost_the_batch_split_and_the_devices():
    machines = mixed_cluster(gpu_cluster(), gpu_cluster()).model_copy(update={"batch_split": "speed"})
    own, split, borrowed = predict(make_spec(fixed_cost(compute=1.0, notes=("own",)), cluster=machines)).notes
    assert own == "own"
    assert "8 sample(s)" in split
    assert "borrows" in borrowed


def test_given_cache_supplies_the_cost():
    doubled = CostCache(workload(forward=2e9))
    assert predict(make_spec(), doubled).compute == pytest.approx(2 * COMPUTE)


def test_layout_search_names_its_choice():
    spec = make_spec("osdp", ranks=1)
    chosen = spec.resolve_strategy(spec.placement(), spec.compute_model)
    assert predict(spec).notes[0] == f"osdp chose {chosen}"
