"""Megatron-LM as it is predicted: extents, bytes and memory by hand, what is refused, and measured steps on B200."""

import statistics

import pytest

from geartrain.analysis.validation.grid import FOLDER
from geartrain.analysis.validation.published import load_figures
from geartrain.analysis.validation.quantities import memory, step_time, workload_of
from geartrain.common.errors import ConfigurationError, StrategyError
from geartrain.models import get_workload
from geartrain.perf.cluster import Placement, load_cluster
from geartrain.perf.compute.compute import Constant
from geartrain.perf.workload.decoder import decoder
from geartrain.strategies import parse

WORKLOAD = "llama-7b:seq_len=128,num_layers=2,dtype=bf16_mixed,attention=fused"


def cost(text, ranks=8, batch=16, workload=WORKLOAD):
    place = Placement(load_cluster("dgx-b200"), ranks)
    return parse(text).cost(get_workload(workload), place, batch, Constant(1e-3))


def test_extents_are_read_off_the_workload():
    found = decoder(get_workload(WORKLOAD))
    assert (found.tokens, found.width, found.queries, found.keys, found.head) == (128, 4096, 4096, 4096, 128)
    assert (found.inner, found.depth, found.vocabulary) == (11_008, 2, 32_000)
    with pytest.raises(ConfigurationError, match="figure is no transformer like Llama"):
        decoder(workload_of({"parameters": 10}))


def test_neighbours_exchange_the_vectors_of_all_tokens_ten_times_for_a_block():
    """Beside them at the ends: a sum and a gather for the embedding, two gathers and a sum for the scores."""
    found = cost("megatron:tp=8", batch=3)
    assert found.sent[0].nbytes == pytest.approx(3 * (10 * 2 + 5) * 7 / 8 * (128 * 4096 * 2))
    assert found.bubble == 0 < found.exposed_communication


def test_copies_share_the_optimizers_state():
    states = {"parameters": 2, "gradients": 4, "optimizer": 12}
    for text, copies in (("megatron", 8), ("megatron:tp=2", 4), ("megatron:tp=8", 1)):
        found = cost(text).memory
        per_byte = found["parameters"] / 2
        assert found["gradients"] == states["gradients"] * per_byte
        assert found["optimizer"] == pytest.approx(states["optimizer"] * per_byte / copies, abs=12)


def test_stages_wait_for_the_first_and_the_last_micro_batch():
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
def test_what_does_not_fit_is_refused(text, given, problem):
    with pytest.raises(StrategyError, match=problem):
        cost(text, **given)


def test_it_is_not_run():
    with pytest.raises(StrategyError, match="neither run nor simulated here"):
        parse("megatron").bind(None, None)


@pytest.mark.slow
def test_measured_steps_on_b200():
    """Steps within 4 % in the median and 10 % at worst, memory within 2 %, in one go."""
    errors = {step_time: [], memory: []}
    for figure in load_figures(FOLDER / "llm-on-b200.toml").figure:
        quantity = memory if figure.predict.endswith(":memory") else step_time
        errors[quantity].append(abs(quantity(**figure.args) / figure.published - 1))
    assert [len(found) for found in errors.values()] == [8, 4]
    assert statistics.median(errors[step_time]) < 0.04 and max(errors[step_time]) < 0.10
    assert max(errors[memory]) < 0.02
