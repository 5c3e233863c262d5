"""Checks the Megatron-LM cost model against hand calculations and measured B200 steps."""

import statistics

import pytest

from geartrain.analysis.validation.grid import STUDIES_DIR
from geartrain.analysis.validation.published import load_figures
from geartrain.analysis.validation.quantities import memory, step_time, synthetic_workload
from geartrain.common.errors import ConfigurationError, StrategyError
from geartrain.models import get_workload
from geartrain.perf.cluster import Placement, load_cluster
from geartrain.perf.compute.compute import ConstantCompute
from geartrain.perf.workload.decoder import infer_decoder_dims
from geartrain.strategies import parse

WORKLOAD = "llama-7b:seq_len=128,num_layers=2,dtype=bf16_mixed,attention=fused"


def cost(text, ranks=8, batch=16, workload=WORKLOAD):
    place = Placement(load_cluster("dgx-b200"), ranks)
    return parse(text).cost(get_workload(workload), place, batch, ConstantCompute(1e-3))


def test_model_dimensions_are_read_from_workload():
    found = infer_decoder_dims(get_workload(WORKLOAD))
    assert (found.seq_len, found.hidden_size, found.q_size, found.kv_size, found.head_dim) == (
        128,
        4096,
        4096,
        4096,
        128,
    )
    assert (found.intermediate_size, found.num_layers, found.vocab_size) == (11_008, 2, 32_000)
    with pytest.raises(ConfigurationError, match="figure is no transformer like Llama"):
        infer_decoder_dims(synthetic_workload({"parameters": 10}))


def test_tp_ranks_exchange_hidden_states_ten_times_per_block():
    """The embedding adds a reduce-scatter and an all-gather, and the LM head adds one and two."""
    found = cost("megatron:tp=8", batch=3)
    assert found.sent[0].nbytes == pytest.approx(3 * (10 * 2 + 5) * 7 / 8 * (128 * 4096 * 2))
    assert found.bubble == 0 < found.exposed_communication


def test_optimizer_state_is_sharded_over_dp_replicas():
    states = {"parameters": 2, "gradients": 4, "optimizer": 12}
    for text, copies in (("megatron", 8), ("megatron:tp=2", 4), ("megatron:tp=8", 1)):
        found = cost(text).memory
        per_byte = found["parameters"] / 2
        assert found["gradients"] == states["gradients"] * per_byte
        assert found["optimizer"] == pytest.approx(states["optimizer"] * per_byte / copies, abs=12)


def test_bubble_is_independent_of_microbatch_count():
    few, many = (cost("megatron:pp=2", batch=batch) for batch in (4, 32))
    assert few.bubble > 0
    assert many.bubble == pytest.approx(few.bubble)
    assert many.step_time > 5 * few.bubble


@pytest.mark.parametrize(
    ("text", "given", "problem"),
    [
        ("megatron:tp=3", {}, "8 workers make no whole copies of tp=3 x pp=1"),
        ("megatron:pp=4", {}, "2 blocks for pp=4; give a divisor"),
        (
            "megatron",
            {"batch": 12},
            "12 makes no whole micro-batches of 1 sample.* each of 8 copies; give a multiple of 8",
        ),
        ("megatron", {"workload": "llama-7b:seq_len=128,num_layers=2"}, "give --workload NAME:dtype=bf16_mixed"),
    ],
)
def test_invalid_layout_raises(text, given, problem):
    with pytest.raises(StrategyError, match=problem):
        cost(text, **given)


def test_bind_raises_for_prediction_only_strategy():
    with pytest.raises(StrategyError, match="neither run nor simulated here"):
        parse("megatron").bind(None, None)


@pytest.mark.slow
def test_predictions_match_b200_measurements():
    """Steps within 4 % in the median and 10 % at worst, memory within 2 %, in one go."""
    errors = {step_time: [], memory: []}
    for figure in load_figures(STUDIES_DIR / "llm-on-b200.toml").figure:
        quantity = memory if figure.predict.endswith(":memory") else step_time
        errors[quantity].append(abs(quantity(**figure.args) / figure.published - 1))
    assert [len(found) for found in errors.values()] == [8, 4]
    assert statistics.median(errors[step_time]) < 0.04 and max(errors[step_time]) < 0.10
    assert max(errors[memory]) < 0.02
