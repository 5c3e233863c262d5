"""PaRO's sharding combinations and two-level collectives."""

from dataclasses import replace
from functools import cache
from itertools import combinations, product
from typing import get_args

import pytest
import torch

import geartrain as gt
from geartrain.core.layout import CommOverlap, ParallelLayout
from geartrain.papers.paro.method import PaROSharding
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.simulator.timing_only.task import TimingOnlyTask
from geartrain.strategies import parse
from geartrain.strategies.model_parallel.execution.mesh_collectives import MeshAxisCollective
from geartrain.strategies.model_parallel.execution.mesh_groups import MeshProcessGroups
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import StepRunner, run
from tests.papers.shared.layout_searches import nodes_of, peak_bytes
from tests.strategies.model_parallel.reference import mlp_recipe, residual_mlp

SHARDINGS = get_args(PaROSharding)
PLACEMENT = nodes_of(2)


def layout(sharding, num_microbatches=2, **options):
    return replace(gt.PaRO().build_sharding_layout(sharding, 2, 2), num_microbatches=num_microbatches, **options)


@cache
def deep_mlp(depth=24, frozen=False):
    def build():
        model = residual_mlp(depth, 64)
        for name, parameter in model.named_parameters():
            parameter.requires_grad_(not frozen or "bias" in name)
        return model

    return task_workload(mlp_recipe(build, width=64).task())


def test_combinations_shard_the_optimizer_at_least_as_finely_as_the_rest():
    useful = {"".join(letters) for letters in product("NIG", repeat=3) if max(letters, key="NIG".index) == letters[2]}
    assert set(SHARDINGS) == useful and len(useful) == 14


@pytest.mark.extended
@pytest.mark.parametrize("sharding", SHARDINGS)
def test_combination_trains_like_a_plain_loop(sharding):
    mlp_recipe(lambda: residual_mlp(2)).check(layout(sharding, two_level_chunks=2, two_level_min_size=1), 4)


@pytest.mark.parametrize(
    ("sharding", "group_size", "known"),
    [
        ("NNG", 2, "zero1"),
        ("NGG", 2, "zero2"),
        ("GGG", 2, "zero3"),
        ("III", 2, "hsdp"),
        ("III", 4, "zero3"),
        ("III", 1, "parallel"),
    ],
)
def test_special_cases_are_known_strategies(sharding, group_size, known):
    ours = CostModel.of(gt.PaRO(sharding=sharding, group_size=group_size, collectives="flat")).step_cost(
        deep_mlp(), PLACEMENT, 8
    )
    theirs = CostModel.of(parse(known)).step_cost(deep_mlp(), PLACEMENT, 8)
    assert (ours.memory, ours.sent) == (theirs.memory, theirs.sent)


@pytest.mark.parametrize(("sharding", "per_microbatch"), [("NIG", 0), ("IIG", 0), ("NGG", 1), ("IGG", 1), ("GGG", 2.5)])
def test_bytes_between_groups_per_microbatch(sharding, per_microbatch):
    """Under GGG, the second of the two blocks is not gathered again for backward."""
    task = mlp_recipe(lambda: residual_mlp(2, 8), width=8).task()

    def sent_across(count):
        strategy = layout(sharding, count, two_level_chunks=1, two_level_min_size=1)
        log = run(SIMULATED, StepRunner(strategy, task, 1, 8), 4).logs[0]
        return sum(op.nbytes for op in log.ops if op.peers == (0, 2))

    shard_bytes = task_workload(task).gradient_bytes / 4
    once = sent_across(1)
    assert once == max(2, per_microbatch) * shard_bytes
    assert sent_across(2) - once == per_microbatch * shard_bytes


@pytest.mark.parametrize("sharding", SHARDINGS[1:])
def test_memory_per_parameter_follows_the_formula(sharding):
    """The paper's formula, except that gradients accumulate in float32."""
    params, grads, optim = ({"N": 1, "I": 2, "G": 4}[letter] for letter in sharding)
    strategy = layout(sharding, 4, param_dtype="bf16")
    short, long = (peak_bytes(strategy, deep_mlp(depth), PLACEMENT, 16) for depth in (12, 24))
    working_copy = 2 / params if params < optim or params == 1 else 0  # otherwise cast from the master weights
    expected = working_copy + 4 / grads + 12 / optim
    assert (long - short) / deep_mlp(12).num_parameters == pytest.approx(expected, rel=0.03)


def two_level_mesh(ctx, groups, group_size, chunks, min_size=1):
    overlap = CommOverlap(two_level_chunks=chunks, two_level_min_size=min_size)
    return MeshProcessGroups(ctx, ParallelLayout(mesh=(("across", groups), ("within", group_size)), overlap=overlap))


@pytest.mark.parametrize(
    ("groups", "group_size", "chunks", "min_size"), [(2, 2, 1, 1), (3, 2, 3, 1), (2, 3, 9, 1), (2, 2, 2, 999)]
)
def test_two_level_collectives_equal_flat_ones(groups, group_size, chunks, min_size):
    size = groups * group_size
    inputs = torch.randint(99, (size, 7 * size), generator=torch.Generator().manual_seed(0)).float()

    def main(ctx):
        mesh, own = two_level_mesh(ctx, groups, group_size, chunks, min_size), inputs[ctx.rank]
        uneven = own[:13].clone()
        for kind, output, given, expected in [
            ("all_gather", torch.empty(7 * size), own[:7], inputs[:, :7].flatten()),
            ("reduce_scatter", torch.empty(7), own, inputs.sum(0).view(size, 7)[ctx.rank]),
            ("all_reduce", uneven, uneven, inputs.sum(0)[:13]),
        ]:
            MeshAxisCollective(mesh, kind, ("across", "within")).start(output, given).wait()
            assert torch.equal(output, expected), kind
        mesh.close()

    ops = SIMULATED.run(main, PLACEMENT.cluster, workers=size).logs[0].ops
    assert {len(op.peers) for op in ops} == ({groups, group_size} if min_size == 1 else {size})


@pytest.mark.parametrize("chunks", [1, 4])
def test_overlapped_levels_take_between_their_maximum_and_their_sum(chunks):
    def main(ctx):
        mesh = two_level_mesh(ctx, 2, 2, chunks)
        MeshAxisCollective(mesh, "all_gather", ("across", "within")).start(torch.empty(4000), torch.ones(1000)).wait()
        mesh.close()

    log = SIMULATED.run(main, nodes_of(2, across=1e3, within=2e3).cluster, workers=4).logs[0]
    across, within = 8000 / 1e3, 8000 / 2e3
    assert log.end == pytest.approx(across + within / chunks, rel=0.01)


@pytest.mark.extended
def test_ranking_follows_the_guideline_and_the_simulator():
    def seconds(sharding, count=4, placement=PLACEMENT, frozen=False):
        return CostModel.of(layout(sharding, count)).step_cost(deep_mlp(4, frozen), placement, 16).step_time

    assert seconds("IIG") < seconds("IGG") < seconds("GGG") and seconds("NIG") < seconds("NGG")
    uniform = nodes_of(2, within=1e6)
    assert seconds("GGG", 1, uniform) / seconds("IIG", 1, uniform) < seconds("GGG") / seconds("IIG") / 2
    assert seconds("ING", frozen=True) < min(seconds(name, frozen=True) for name in ("GNG", "GIG", "GGG"))
    simulated = {}
    for name in SHARDINGS[1:]:
        main = StepRunner(layout(name, 4), TimingOnlyTask(deep_mlp(4)), 1, 16)
        simulated[name] = run(SIMULATED, main, 4, meta=True, cluster=PLACEMENT.cluster).logs[0].end
    predicted = {name: seconds(name) for name in simulated}
    for faster, slower in combinations(sorted(predicted, key=predicted.get), 2):
        assert simulated[faster] < 1.1 * simulated[slower], (faster, slower)


def test_search_equals_brute_force():
    arguments = deep_mlp(4), PLACEMENT, 16
    costs = [CostModel.of(layout(name, count)).step_cost(*arguments) for name in SHARDINGS for count in (1, 2, 4)]
    for limit in sorted(sum(cost.memory.values()) for cost in costs)[::8]:
        best = min(cost.step_time for cost in costs if sum(cost.memory.values()) <= limit)
        assert gt.PaRO(memory_limit=limit).search(*arguments).seconds == pytest.approx(best)
