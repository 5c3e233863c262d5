"""The shared dynamic program, and training under the layouts that the searches return."""

import math
from functools import cache
from itertools import pairwise, product

import numpy as np
import pytest

import geartrain as gt
from geartrain.common.errors import InsufficientMemoryError, StrategyError
from geartrain.papers.shared.knapsack import PerLayerKnapsackSolver
from geartrain.simulator.cluster import Cluster
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.resolution import resolve_with_costs
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.strategies import parse
from tests.conformance.cases import real_engine
from tests.conformance.harness import CLUSTER
from tests.papers.shared.layout_searches import DEVICE, linked_by, nodes_of, peak_bytes, small_llama
from tests.strategies.model_parallel.execution.test_layouts import InTurn
from tests.strategies.model_parallel.reference import assert_all_close, mlp_recipe, residual_mlp

NAMES = ["osdp", "paro", "galvatron", "dt_fm"]


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("layers", "options", "switching"), [(12, 2, False), (4, 5, True), (3, 1, True)])
def test_dynamic_program_equals_brute_force(layers, options, switching, seed):
    rng = np.random.default_rng(seed)
    seconds, memory = rng.random((layers, options)).tolist(), rng.integers(1, 12, (layers, options)).tolist()
    switch = rng.random((options, options)) * switching
    optimum = PerLayerKnapsackSolver(seconds, memory, switch if switching else None, max_budget=80)

    def totals(plan):
        time = sum(seconds[layer][option] for layer, option in enumerate(plan))
        time += sum(switch[pair] for pair in pairwise(plan))
        return time, sum(memory[layer][option] for layer, option in enumerate(plan))

    plans = [totals(plan) for plan in product(range(options), repeat=layers)]
    for budget in range(81):
        index = optimum.memory_budget_index(budget)
        time, used = totals(optimum.best_option_per_layer(index)) if index >= 0 else (math.inf, 0)
        assert used <= budget
        assert time == pytest.approx(min((time for time, size in plans if size <= budget), default=math.inf))


@cache
def mixed_layout(name):
    """Return a search's layout for four ranks, under a memory limit or a network that rules out the usual ones."""
    workload = small_llama()[1]
    arguments = workload, nodes_of(2), 8
    if name == "dt_fm":
        high_bandwidth_pairs = [[1e8 if i + j == 3 else 1e5 for j in range(4)] for i in range(4)]
        layout = resolve_with_costs(gt.DTFM(pp=2), workload, linked_by(high_bandwidth_pairs), 8)
        assert layout.rank_order
    elif name == "paro":
        limit = peak_bytes("hsdp:num_microbatches=2", *arguments) - 1
        layout = resolve_with_costs(gt.PaRO(memory_limit=limit, num_microbatches=2), *arguments)
        assert layout.param_shard != layout.optim_shard
    elif name == "osdp":
        limit = (peak_bytes("fsdp", *arguments) + peak_bytes("ddp", *arguments)) // 2
        layout = resolve_with_costs(gt.OSDP(memory_limit=limit, weight_slices=2), *arguments)
        assert layout.overrides
    else:
        options = {"pp": 1, "num_microbatches": 1, "extended": False}
        roomy = gt.Galvatron(**options).search(*arguments).peak_bytes
        limits = (roomy * percent // 100 for percent in range(99, 50, -2))
        layouts = (resolve_with_costs(gt.Galvatron(memory_limit=limit, **options), *arguments) for limit in limits)
        layout = next(
            item for item in layouts if len({item.layout(4).plan_for(f"model.layers.{i}") for i in range(4)}) > 1
        )
    assert parse(str(layout)) == layout
    return layout


@pytest.mark.extended
@pytest.mark.parametrize("name", NAMES)
def test_mixed_layout_trains_like_a_plain_loop(name):
    small_llama()[0].check(mixed_layout(name), 4)


@pytest.mark.multi
@pytest.mark.slow
@pytest.mark.timeout(400)
def test_mixed_layouts_train_like_a_plain_loop_on_real_processes():
    recipe = small_llama()[0]
    two_level = (
        "parallel:dp_shard=2,two_level_chunks=2,two_level_min_size=1B,"
        "overrides=*.layers.0-1:shard=dp_replicate+dp_shard/*.layers.2:shard=off"
    )
    mains = [recipe.main(layout, 4) for layout in [*map(mixed_layout, NAMES), two_level]]
    expected = recipe.plain().state_dict()
    for states in real_engine().run(InTurn(mains), CLUSTER, workers=4).results:
        assert_all_close(states, expected)


@pytest.mark.extended
def test_dt_fm_runs_a_pipeline_in_rounds_if_its_buffers_do_not_fit():
    recipe, workload = small_llama()
    arguments = workload, nodes_of(2), 8
    limit = peak_bytes("parallel:pp=2,dp_shard=2,num_microbatches=4,activation_checkpoint=full", *arguments) - 1
    layout = resolve_with_costs(gt.DTFM(pp=2, memory_limit=limit), *arguments)
    assert layout.pipeline_rounds == 2
    recipe.check(layout, 4)


@pytest.mark.extended
def test_searches_avoid_microbatch_counts_that_pytorch_rejects():
    recipe, workload = small_llama(batch=5)
    arguments = workload, nodes_of(2, workers=2), 5
    recipe.check(resolve_with_costs(gt.DTFM(pp=2), *arguments), 2)
    with pytest.raises(StrategyError, match="give num_microbatches=6"):
        CostModel.of(gt.Parallel(pp=2, schedule="zero_bubble", num_microbatches=5)).step_cost(*arguments)


@pytest.mark.extended
@pytest.mark.parametrize("name", NAMES)
def test_train_runs_the_search(name):
    recipe = mlp_recipe(residual_mlp)
    result = gt.train(recipe.task(), strategy=name, workers=4, batch=8, steps=2, engine="simulated")
    assert any(note.startswith(f"{name} chose parallel") for note in result.notes)
    assert_all_close([result.model.state_dict()], recipe.plain().state_dict())


@pytest.mark.parametrize("name", NAMES)
def test_error_gives_a_limit_that_would_fit(name):
    arguments = small_llama()[1], nodes_of(2), 4
    with pytest.raises(InsufficientMemoryError, match="more than the limit") as caught:
        parse(f"{name}:memory_limit=1kB").search(*arguments)
    needed = caught.value.required_bytes
    assert parse(f"{name}:memory_limit={needed}B").search(*arguments).peak_bytes <= needed


def on_gpus(strategy, memory):
    """Return a run of the small model on four GPUs, which also need memory for CUDA and for each process group."""
    nodes = [{"count": 2, "device": {**DEVICE, "memory": memory, "compute_capability": "8.0"}, "devices_per_node": 2}]
    cluster = Cluster(name="test", source="chosen", nodes=nodes, topology=nodes_of(2).cluster.topology)
    return RunSpec(workload=small_llama()[1], cluster=cluster, strategy=parse(str(strategy)), ranks=4, batch=8)


@pytest.mark.extended
@pytest.mark.parametrize("name", NAMES)
def test_what_a_search_finds_to_fit_also_fits_in_a_prediction(name):
    outcomes = set()
    for mebibytes in (900, 1100, 1500, 1900, 2400, 4000):
        try:
            prediction = predict(on_gpus(name, mebibytes * 2**20))
        except InsufficientMemoryError as error:
            assert error.required_bytes > error.available_bytes
            outcomes.add("refused")
        else:
            outcomes.add(prediction.verdict)
    assert outcomes == {"refused", "fits"}


def test_search_accepts_what_a_prediction_finds_to_fit():
    memory = 1100 * 2**20  # enough for one process group, but not for three
    assert predict(on_gpus("parallel", memory)).verdict == "fits"
    assert predict(on_gpus("osdp", memory)).verdict == "fits"


def test_explicit_memory_limit_replaces_the_rule_of_predictions():
    assert not predict(on_gpus("osdp:memory_limit=1GiB", 600 * 2**20)).fits


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("paro:group_size=3", "does not divide"),
        ("paro:sharding=GGN", "expected NNN or"),
        ("galvatron:pp=3", "give 1 or 2 or 4"),
        ("parallel:pipeline_rounds=2", "also give pp and num_microbatches"),
        ("parallel:pp=2,num_microbatches=4,pipeline_rounds=3", "give a multiple of 6"),
        ("dt_fm:num_microbatches=99", "has no layout"),
        ("parallel:dp_shard=2,tp=2,weight_slices=2", "give weight_slices=1"),
        ("parallel:dp_shard=4,overrides=*.mlp:activation_checkpoint=full", "can only have shard=off"),
        ("parallel:dp_shard=4,overrides=*.layers.0+*.1.mlp:param_shard=off", "can only have shard=off"),
    ],
)
def test_invalid_options_are_explained(text, message):
    with pytest.raises(StrategyError, match=message):
        CostModel.of(parse(text)).step_cost(small_llama()[1], nodes_of(2), 8)
