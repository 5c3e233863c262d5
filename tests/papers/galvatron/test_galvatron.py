"""Galvatron's decision tree, reference plans and per-layer layouts."""

from itertools import groupby, product

import numpy as np
import pytest

import geartrain as gt
from geartrain.papers.galvatron.layer_parallelism import (
    LayerParallelism,
    build_per_layer_strategy,
    enumerate_layer_parallelism,
)
from geartrain.simulator.costs.model import CostModel
from tests.papers.galvatron.galvatron_published_costs import BERT, VIT, best_plans
from tests.papers.shared.layout_searches import nodes_of, small_llama

LAYERS = [f"model.layers.{index}" for index in range(4)]


def published_name(leaf):
    """Return stages-tp-dp on 8 devices, with f for sharding and * after the degree whose ranks are adjacent."""
    tp_mark = "*" if leaf.tp > 1 and leaf.dp > 1 and not leaf.strided_tp else ""
    return (
        f"{8 // (leaf.tp * leaf.dp)}-{leaf.tp}{tp_mark}-{leaf.dp}{'f' * bool(leaf.zero_stage)}{'*' * leaf.strided_tp}"
    )


def test_decision_tree_has_the_published_22_leaves():
    published = (
        "1-1-8 1-1-8f 1-2-4* 1-2*-4 1-2-4f* 1-2*-4f 1-4-2* 1-4*-2 1-4-2f* 1-4*-2f 1-8-1 2-1-4 2-1-4f 2-2-2* 2-2*-2 "
        "2-2-2f* 2-2*-2f 2-4-1 4-1-2 4-1-2f 4-2-1 8-1-1"
    )
    names = [published_name(leaf) for size in (8, 4, 2, 1) for leaf in enumerate_layer_parallelism(size)]
    assert sorted(names) == sorted(published.split())


@pytest.mark.parametrize("size", [8, 12])
def test_every_leaf_can_be_combined_with_every_other(size):
    leaves = list(enumerate_layer_parallelism(size))
    for other, leaf in product(leaves, repeat=2):
        layout = build_per_layer_strategy(gt.Parallel(), {"layer": leaf, "other": other}, 3).layout(size)
        plan = layout.plan_for("layer")
        assert layout.group(0, plan.tensor) == tuple(range(0, size, leaf.dp) if leaf.strided_tp else range(leaf.tp))
        assert set(plan.tensor) <= set(layout.default.tensor)
        assert layout.size(plan.param_shard) == (leaf.dp if leaf.zero_stage else 1)


@pytest.mark.parametrize(
    ("model", "allowed", "throughputs"),
    [
        (BERT, lambda pp, leaf: leaf.dp == 8 and not leaf.zero_stage, [0, 0, 6.17, 11.22]),
        (BERT, lambda pp, leaf: leaf.dp == 8 and leaf.zero_stage, [4.43, 8.26, 11.62, 17.22]),
        (BERT, lambda pp, leaf: leaf.tp == 8, [0, 6.14, 6.14, 6.14]),
        (BERT, lambda pp, leaf: pp == 8, [0, 9.92, 12.02, 13.77]),
        (BERT, lambda pp, leaf: pp == 1 and not leaf.zero_stage, [0, 8.71, 12.87, 15.34]),
        (BERT, lambda pp, leaf: leaf.tp == 1 and not leaf.zero_stage, [0, 9.92, 13.20, 16.92]),
        (VIT, lambda pp, leaf: leaf.dp == 8 and not leaf.zero_stage, [0, 14.47, 47.10, 69.46]),
        (VIT, lambda pp, leaf: leaf.dp == 8 and leaf.zero_stage, [34.24, 52.76, 66.64, 73.09]),
        (VIT, lambda pp, leaf: leaf.tp == 8, [16.48] * 4),
        (VIT, lambda pp, leaf: pp == 8, [22.45] * 4),
        (VIT, lambda pp, leaf: pp == 1 and not leaf.zero_stage, [29.99, 44.77, 53.00, 69.46]),
        (VIT, lambda pp, leaf: leaf.tp == 1 and not leaf.zero_stage, [34.20, 53.31, 58.16, 69.46]),
    ],
)
def test_reference_throughputs_of_restricted_searches(model, allowed, throughputs):
    assert [plan[0] for plan in best_plans(model, allowed)] == pytest.approx(throughputs, abs=0.011)


@pytest.mark.extended
def test_reference_plans_of_the_full_search():
    plans = [plan for model in (BERT, VIT) for plan in best_plans(model, lambda pp, leaf: True)]
    assert [
        (round(speed, 2), batch, {published_name(leaf): n for leaf, n in layers.items()})
        for speed, batch, layers in plans
    ] == [
        (7.94, 8, {"2-4-1": 1, "2-2*-2": 14, "2-2*-2f": 1}),
        (11.77, 16, {"2-2-2*": 16}),
        (15.06, 24, {"2-1-4": 10, "2-1-4f": 6}),
        (17.46, 40, {"1-1-8": 2, "1-1-8f": 30}),
        (37.73, 56, {"1-2*-4": 1, "1-2*-4f": 31}),
        (53.31, 72, {"2-1-4": 16}),
        (67.54, 160, {"1-1-8": 2, "1-1-8f": 30}),
        (75.43, 152, {"1-1-8": 20, "1-1-8f": 12}),
    ]


@pytest.mark.extended
def test_search_beats_uniform_layouts_and_is_close_to_brute_force_over_the_step_graph():
    arguments = small_llama()[1], nodes_of(1, workers=2, across=1e7), 8
    costs = {}
    for plan, zero_stage in product(product(enumerate_layer_parallelism(2), repeat=4), (0, 3)):
        strategy = build_per_layer_strategy(gt.Parallel(), dict(zip(LAYERS, plan, strict=True)), zero_stage)
        cost = CostModel.of(strategy).step_cost(*arguments)
        costs[strategy] = cost.step_time, sum(cost.memory.values())
    sizes = [size for plan, (_, size) in costs.items() if not plan.overrides]
    times = []
    for limit in np.linspace(min(sizes), max(sizes), 5).astype(int).tolist():
        result = gt.Galvatron(memory_limit=limit, pp=1, num_microbatches=1, extended=False).search(*arguments)
        fitting = {plan: seconds for plan, (seconds, size) in costs.items() if size <= limit}
        assert result.peak_bytes <= limit
        assert result.seconds <= min(seconds for plan, seconds in fitting.items() if not plan.overrides)
        assert result.seconds <= 1.02 * min(fitting.values())
        plans = [result.strategy.layout(2).plan_for(name) for name in LAYERS]
        assert len(list(groupby(plans))) == len(set(plans)), "equal plans are contiguous"
        times.append(result.seconds)
    assert times[0] > 1.2 * times[-1]


@pytest.mark.extended
def test_layers_with_different_tensor_degrees_train_like_a_plain_loop():
    choices = [
        LayerParallelism(4, 1, activation_checkpoint="full"),
        LayerParallelism(2, 2, strided_tp=True, zero_stage=3),
        LayerParallelism(2, 2),
        LayerParallelism(1, 4, zero_stage=1),
    ]
    layers = dict(zip(LAYERS, choices, strict=True))
    small_llama()[0].check(build_per_layer_strategy(gt.Parallel(), layers, 0, split_sequence=True), 4)


@pytest.mark.extended
def test_pipeline_with_different_plans_per_stage_trains_like_a_plain_loop():
    base = gt.Parallel(pp=2, split_points=LAYERS[2], num_microbatches=2)
    layers = {
        LAYERS[0]: LayerParallelism(1, 2),
        LAYERS[2]: LayerParallelism(2, 1),
        LAYERS[3]: LayerParallelism(1, 2, zero_stage=3),
    }
    small_llama()[0].check(build_per_layer_strategy(base, layers, 0, split_sequence=True), 4)
