"""OSDP's plans, traffic and operator splitting."""

from collections import Counter
from dataclasses import replace
from itertools import product

import numpy as np
import pytest
import torch
from torch import nn

import geartrain as gt
from geartrain.common.errors import InsufficientMemoryError
from geartrain.papers.shared.knapsack import PerLayerKnapsackSolver
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.resolution import resolve_with_costs
from geartrain.simulator.models.tracing.tracer import task_workload
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import StepRunner, run
from tests.papers.shared.layout_searches import nodes_of, peak_bytes, small_llama
from tests.strategies.model_parallel.reference import Recipe, mlp_recipe

PLACEMENT = nodes_of(1)
UNSPLIT = gt.OSDP(num_microbatches=1, weight_slices=1)


def sharded_fraction(strategy, workload):
    layout = strategy.layout(4)
    sharded = (parameter for parameter in workload.parameters if layout.plan_for(parameter.name).param_shard)
    return sum(parameter.numel for parameter in sharded) / workload.num_parameters


def test_plans_go_from_fsdp_to_ddp_and_get_faster_with_memory():
    arguments = small_llama()[1], PLACEMENT, 8
    limits = np.linspace(peak_bytes("fsdp", *arguments), peak_bytes("ddp", *arguments), 5).astype(int).tolist()
    results = [replace(UNSPLIT, memory_limit=limit).search(*arguments) for limit in limits]
    assert all(result.peak_bytes <= limit for result, limit in zip(results, limits, strict=True))
    assert results[0].seconds <= CostModel.of(gt.FSDP()).step_cost(*arguments).step_time
    assert results[-1].strategy == gt.Parallel()
    assert (np.diff([result.seconds for result in results[:-1]]) < 0).all()
    # The search stops once the replicated model fits, although sharding a few operators may be as fast.
    assert results[-1].seconds == pytest.approx(min(result.seconds for result in results), rel=2e-3)
    with pytest.raises(InsufficientMemoryError):
        replace(UNSPLIT, memory_limit=limits[0] - 1).search(*arguments)


def test_search_is_close_to_brute_force_over_the_step_graph():
    workload = small_llama()[1]
    arguments = workload, PLACEMENT, 8
    limit = (peak_bytes("fsdp", *arguments) + peak_bytes("ddp", *arguments)) // 2
    blocks = ["model.embed_tokens", *(f"model.layers.{index}" for index in range(4)), "lm_head"]
    subsets = ["+".join(filter(None, names)) for names in product(*(("", name) for name in blocks))][1:]
    costs = [
        CostModel.of(gt.Parallel(dp_shard=4, overrides=f"{subset}:shard=off")).step_cost(*arguments)
        for subset in subsets
    ]
    best = min(cost.step_time for cost in costs if sum(cost.memory.values()) <= limit)
    assert replace(UNSPLIT, memory_limit=limit).search(*arguments).seconds <= 1.03 * best


def test_sharded_operator_sends_three_halves_of_a_replicated_one():
    def sent(overrides):
        main = StepRunner(gt.Parallel(dp_shard=4, overrides=overrides), task, 1, 8)
        log = run(SIMULATED, main, 4, cluster=PLACEMENT.cluster).logs[0]
        totals = Counter()
        for op in log.ops:
            totals[op.kind] += op.nbytes * (op.posted < log.steps[0].end)
        return totals

    task = mlp_recipe(lambda: nn.Sequential(*(nn.Linear(8, 8) for _ in range(3))), width=8).task()
    sharded = sent(None)
    mixed = sent("1:shard=off")
    one_pass = 3 / 4 * 4 * (8 * 8 + 8)
    assert mixed - sharded == {"all_reduce": 2 * one_pass}
    assert sharded - mixed == {"all_gather": 2 * one_pass, "reduce_scatter": one_pass}


def test_splitting_shrinks_the_largest_gather_and_is_used_if_nothing_else_fits():
    task = mlp_recipe(lambda: nn.Sequential(nn.Linear(64, 64), nn.Linear(64, 64)), width=64).task()
    largest = {}
    for slices in (1, 4):
        log = run(SIMULATED, StepRunner(gt.Parallel(dp_shard=4, weight_slices=slices), task, 1, 4), 4).logs[0]
        largest[slices] = max(op.nbytes for op in log.ops if op.posted < log.steps[0].end)
    assert largest[4] / largest[1] == pytest.approx(1 / 4, rel=0.02)
    arguments = task_workload(task), PLACEMENT, 4
    assert resolve_with_costs(gt.OSDP(memory_limit=peak_bytes("fsdp", *arguments) - 1), *arguments).weight_slices == 4


def test_splitting_handles_transposed_and_tied_weights():
    Recipe.of("gpt2", batch=4).check("parallel:dp_shard=2,weight_slices=3,activation_checkpoint=selective", 2)


@pytest.mark.extended
def test_splitting_and_replicated_operators_work_in_bfloat16():
    recipe = small_llama()[0]
    options = {"optimizer": lambda model: torch.optim.SGD(model.parameters(), 0.1)}
    plain = "parallel:dp_shard=2,param_dtype=bf16,num_microbatches=2"
    mixed = recipe.train(f"{plain},weight_slices=2,overrides=*.1.mlp.up_proj+*.2:shard=off", 2, **options)
    torch.testing.assert_close(mixed, recipe.train(plain, 2, **options), rtol=0, atol=3e-4)


def test_larger_batches_shard_more():
    workload = small_llama()[1]
    search = replace(UNSPLIT, memory_limit=peak_bytes("fsdp", workload, PLACEMENT, 16))
    fractions = []
    for batch in (4, 8, 12, 16):
        fractions.append(sharded_fraction(search.search(workload, PLACEMENT, batch).strategy, workload))
    assert fractions == sorted(fractions) and fractions[0] < fractions[-1]


def test_predict_searches_the_batch_unless_one_is_given():
    workload = small_llama()[1]
    search = replace(UNSPLIT, memory_limit=peak_bytes("fsdp", workload, PLACEMENT, 16))
    setup = {"workload": workload, "cluster": PLACEMENT.cluster, "workers": 4}
    given = [gt.Run(**setup, strategy=search, batch=batch).predict() for batch in (4, 8, 12, 16)]
    assert [prediction.spec.batch for prediction in given] == [4, 8, 12, 16]

    with pytest.warns(UserWarning, match="osdp"):
        searched, default = gt.predict(**setup, strategies=[search, "ddp"])
    assert searched.throughput == max(prediction.throughput for prediction in given)
    assert default.spec.batch == 4 * 32

    (kept,) = gt.predict(**setup, strategies=[search], batch_per_worker=1)
    assert kept.spec.batch == 4
    assert len(gt.predict(**setup, strategies=[replace(search, memory_limit=1024)]).failed) == 1


# Milliseconds and MB per GPT layer with nothing, attention, MLP or both sharded, as measured by the authors.
@pytest.mark.parametrize(
    ("milliseconds", "memory", "limit", "layers_by_level", "seconds"),
    [
        ([44.292, 58.510, 73.258, 89.805], [377, 271, 162, 59], 8192, {2: 44, 3: 4}, 3.583),
        ([51.672, 54.875, 60.700, 69.794], [377, 271, 147, 116], 8192, {2: 46, 1: 2}, 2.902),
        ([76.876, 108.125, 132.541, 161.846], [672, 485, 288, 101], 8192, {3: 35, 2: 13}, 7.388),
        ([91.736, 98.489, 110.496, 127.580], [672, 486, 288, 177], 16384, {2: 41, 1: 5, 0: 2}, 5.206),
        ([311.693, 423.730, 513.682, 634.414], [2689, 1921, 1152, 385], 16384, {0: 4, 2: 4}, 3.301),
    ],
)
def test_reference_plans_from_the_published_profile(milliseconds, memory, limit, layers_by_level, seconds):
    layers = sum(layers_by_level.values())
    optimum = PerLayerKnapsackSolver(
        [milliseconds] * layers, [memory] * layers, max_budget=limit - 800, max_levels=limit
    )
    assert Counter(optimum.best_option_per_layer(-1)) == layers_by_level
    assert optimum.seconds[-1] / 1000 == pytest.approx(seconds, abs=1e-3)
