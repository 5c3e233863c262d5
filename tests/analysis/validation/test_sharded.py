"""Tests of the sharded training model against hand calculations, simulation and scaling trends."""

from dataclasses import replace
from itertools import pairwise

import pytest

from geartrain.analysis.predict.cluster_edits import with_cluster_value
from geartrain.analysis.studies import llm_scaling
from geartrain.analysis.studies.sharded import (
    SIZES,
    DecoderShape,
    ShardedLayout,
    TrainingHardware,
    layer_times,
    sharded_step,
)
from geartrain.analysis.studies.sharded_program import simulated_step
from geartrain.analysis.validation.quantities import bus_bandwidth
from geartrain.common.errors import ConfigurationError, UnknownNameError
from geartrain.perf.cluster import Placement, load_cluster, parse_cluster
from geartrain.perf.comm.transfer_times import native_collective_cost

# Four layers of 4 million parameters: gathers among 16 take longer than computing.
SMALL = DecoderShape(num_layers=4, hidden_size=1000, intermediate_size=0, kv_size=1000, vocab_size=0)
DEVICES = TrainingHardware(
    cluster=parse_cluster("""
        name = "single"
        source = "chosen"
        [[nodes]]
        count = "any"
        device = {name = "d", flops = {bf16 = "36 TFLOP/s"}, memory = "1 GB", memory_bandwidth = "1 TB/s", source = "-"}
        [topology]
        kind = "star"
        link = { bandwidth = "10 GB/s", latency = "100 us" }
        """)
)


def test_step_matches_hand_calculation():
    assert SMALL.parameters == 16_000_000
    flop = 6 * 16e6 + 12 * 4 * 1000 * 500
    assert SMALL.flop_per_token(500) == flop
    compute = flop * 1000 / 4 / 36e12  # a layer's, of two sequences of 500
    gather = 15 * 1e-4 + 15 / 16 * 8e6 / 10e9
    forward, backward = compute / 3, compute * 2 / 3
    assert forward < gather and backward < gather
    step = sharded_step(SMALL, DEVICES, ShardedLayout(ranks=16), batch=32, seq_len=500)
    assert step.time == pytest.approx(8 * gather + forward + backward, rel=1e-12)
    assert step.compute == pytest.approx(4 * compute, rel=1e-12)
    assert step.exposed == pytest.approx(step.time - step.compute, rel=1e-12)
    assert step.communication == pytest.approx(8 * gather, rel=1e-12)
    assert step.mfu == pytest.approx(4 * compute / step.time, rel=1e-12)
    again = sharded_step(SMALL, DEVICES, ShardedLayout(ranks=16, reshard=True), batch=32, seq_len=500)
    assert again.time == pytest.approx(11 * gather + forward, rel=1e-12)


@pytest.mark.parametrize("length", [16, 4096])
@pytest.mark.parametrize(
    "layout",
    [
        ShardedLayout(ranks=8),
        ShardedLayout(ranks=16),
        ShardedLayout(ranks=16, reshard=True),
        pytest.param(ShardedLayout(ranks=64), marks=pytest.mark.slow),
    ],
    ids=str,
)
def test_analytical_model_matches_simulation(layout, length):
    model, devices = replace(SIZES["7b"], num_layers=4), replace(llm_scaling.fitted_hardware("h100"), efficiency=0.4)
    closed = sharded_step(model, devices, layout, batch=2 * layout.ranks, seq_len=length)
    simulated = simulated_step(model, devices, layout, batch=2 * layout.ranks, seq_len=length)
    assert simulated == pytest.approx(closed.time, rel=1e-6)


def test_tp_and_fsdp_collectives_contend_for_node_links():
    model, devices = replace(SIZES["7b"], num_layers=4), replace(llm_scaling.fitted_hardware("h100"), efficiency=0.4)
    layout = ShardedLayout(ranks=16, tensor=2)
    closed, simulated = (run(model, devices, layout, batch=32) for run in (sharded_step, simulated_step))
    assert closed.time < simulated < 1.05 * closed.time  # the analytical model ignores this contention


def test_components_sum_and_single_device_has_no_communication():
    devices = llm_scaling.fitted_hardware("h100")
    alone = sharded_step(SIZES["7b"], devices, ShardedLayout(ranks=1), batch=2)
    assert alone.exposed == 0 and alone.communication == 0 and alone.time == alone.compute
    assert alone.mfu == pytest.approx(devices.efficiency)
    for layout in (
        ShardedLayout(ranks=512),
        ShardedLayout(ranks=512, tensor=4),
        ShardedLayout(ranks=512, tensor=4, pipeline=2),
    ):
        step = sharded_step(SIZES["7b"], devices, layout, batch=1024)
        assert step.compute + step.exposed + step.bubble == pytest.approx(step.time, rel=1e-12)
        assert 0 <= step.exposed <= step.communication
    assert step.bubble > 0


def weak_scaling_mfu(ranks, **layout):
    return sharded_step(
        SIZES["7b"], llm_scaling.fitted_hardware("h100"), ShardedLayout(ranks=ranks, **layout), batch=2 * ranks
    ).mfu


def test_weak_scaling_is_flat_until_all_gathers_are_exposed():
    rates = [weak_scaling_mfu(ranks) for ranks in (8, 16, 32, 64, 128, 256, 512, 1024, 2048)]
    assert rates == sorted(rates, reverse=True)
    assert rates[6] > 0.98 * rates[0] and all(b < 0.95 * a for a, b in pairwise(rates[6:]))


def test_tensor_parallelism_has_an_optimum_in_the_middle_at_scale():
    assert weak_scaling_mfu(8) > weak_scaling_mfu(8, tensor=2) > weak_scaling_mfu(8, tensor=4)
    at_scale = [weak_scaling_mfu(2048, tensor=degree) for degree in (1, 2, 4, 8)]
    assert max(at_scale) == at_scale[2]


def test_strong_scaling_is_concave():
    ranks = (16, 32, 64, 128, 256)
    rates = [llm_scaling.strong_mfu(ranks=n) for n in ranks]
    assert rates == sorted(rates, reverse=True)
    total = [rate * n for rate, n in zip(rates, ranks, strict=True)]
    slopes = [(b - a) / n for a, b, n in zip(total, total[1:], ranks, strict=False)]
    assert slopes == sorted(slopes, reverse=True) and slopes[-1] > 0


def test_doubling_peak_flops_gives_sublinear_speedup():
    devices, layout = llm_scaling.fitted_hardware("h100"), ShardedLayout(ranks=128)
    faster = replace(devices, cluster=with_cluster_value(devices.cluster, "device.flops", 2.0))
    slow, fast = (sharded_step(SIZES["7b"], one, layout, batch=256) for one in (devices, faster))
    assert slow.time / 2 < fast.time < slow.time and fast.mfu < slow.mfu


def test_hybrid_sharding_hides_communication_at_scale():
    assert weak_scaling_mfu(2048, shards="node") > 0.95 * weak_scaling_mfu(8) > 1.5 * weak_scaling_mfu(2048)
    devices, layout = llm_scaling.fitted_hardware("h100"), ShardedLayout(ranks=64, shards="node")
    times = layer_times(SIZES["7b"], devices, layout, batch=128, seq_len=4096)
    shard = 2 * round(SIZES["7b"].parameters / 32 / 8)
    node, all_nodes = (Placement(devices.cluster, ranks) for ranks in (8, 64))
    assert times.gather == native_collective_cost(node, "all_gather", 8 * shard, 2)[0]
    copies = native_collective_cost(all_nodes, "all_reduce", shard, 2, ranks=range(0, 64, 8))[0]
    assert times.scatter == pytest.approx(native_collective_cost(node, "reduce_scatter", 8 * shard, 2)[0] + copies)


def test_parameter_counts_match_llama_2():
    # Published counts, minus two norms per layer and the final norm.
    for name, count in (("7b", 6_738_415_616), ("13b", 13_015_864_320), ("70b", 68_976_648_192)):
        model = SIZES[name]
        assert model.parameters == count - (2 * model.num_layers + 1) * model.hidden_size


def test_fitted_constants_reproduce_their_figures():
    assert llm_scaling.best_mfu(devices="h100") == pytest.approx(0.4077, rel=1e-6)
    assert llm_scaling.throughput_change(ranks=2048, base=128) == pytest.approx(-0.3722, rel=1e-3)


@pytest.mark.parametrize(
    ("cluster", "collective", "ranks", "published"),
    [
        ("dgx-a100", "all_reduce", 8, 230e9),  # nccl-tests, issue 149
        ("dgx-a100", "all_reduce", 128, 192e9),  # nccl, issue 812
        ("dgx-h100", "all_gather", 8, 370e9),  # nccl-tests, issue 212
        ("p3dn", "all_reduce", 16, 125e9 / 8),  # nccl-tests, issue 22
    ],
)
def test_presets_reach_published_bandwidths(cluster, collective, ranks, published):
    reached = bus_bandwidth(collective=collective, cluster=cluster, ranks=ranks, size=8 << 30)
    assert reached == pytest.approx(published, rel=0.12)


def test_a_pair_of_devices_without_a_switch_has_one_link():
    place = Placement(load_cluster("p3"), 9)
    assert place.bandwidth(0, 1) == pytest.approx(0.8 * 25e9)
    assert place.bandwidth(0, 8) == 25e9 / 8


def test_invalid_layout_raises():
    with pytest.raises(ConfigurationError, match="3 x 1 ranks"):
        ShardedLayout(ranks=8, tensor=3)
    with pytest.raises(ConfigurationError, match="32 layers"):
        sharded_step(SIZES["7b"], DEVICES, ShardedLayout(ranks=32, pipeline=32), batch=32)
    with pytest.raises(UnknownNameError, match="h200"):
        llm_scaling.fitted_hardware("h200")
