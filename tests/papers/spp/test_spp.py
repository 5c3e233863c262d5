"""Tests of SPP's scheduler, partitioner and device order, and of its pipelines against PyTorch's."""

import functools
import itertools
import random
from dataclasses import dataclass

import pytest
import tomlkit
import torch
from torch import nn
from torch.distributed.pipelining import PipelineStage, Schedule1F1B, ScheduleGPipe

import geartrain as gt
from geartrain.common.errors import GeartrainError, NonFiniteLossError, StrategyError, TaskError
from geartrain.core.trace.step_times import mean_step_statistics
from geartrain.core.trace.time_breakdown import compute_run_time_breakdown
from geartrain.papers.shared.uneven_pipeline import cost, worker
from geartrain.papers.shared.uneven_pipeline.cost import WorkloadStageCostModel
from geartrain.papers.shared.uneven_pipeline.list_scheduling import (
    MicrobatchTimes,
    StageTransferTimes,
    build_greedy_list_schedule,
    simulate_schedule_timeline,
)
from geartrain.papers.shared.uneven_pipeline.stage_plan import parse_stage_plan
from geartrain.papers.spp.device_order import min_cut_order
from geartrain.papers.spp.method import SPP
from geartrain.papers.spp.partitioner import partition_stages
from geartrain.simulator.cluster import Placement
from geartrain.simulator.cluster.files import load_cluster, parse_cluster
from geartrain.simulator.cluster.overrides import NodeOverride, Overrides
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.resolution import resolve_with_costs
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.simulator.models.workloads import get_workload
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.strategies.model_parallel.layout.pipeline_schedules import PipelineScheduleTable, ScheduleOp
from geartrain.tasks.character_lm import CharacterLMTask
from geartrain.tasks.digits import Digits
from geartrain.trainer.loop.early_stopping import StoppingTargets
from geartrain.trainer.loop.trainer import Trainer
from tests.conformance.cases import real_engine
from tests.conformance.harness import (
    CLUSTER,
    StepRunner,
    plain_loop,
    predicted_traffic,
    run,
    sent_per_step,
    train,
    with_resolved_strategy,
)
from tests.conformance.tasks import IntegerGradTask, SequentialIntegerGradTask
from tests.papers.spp.spp_reference import HomogeneousStageCostModel, bottleneck, makespan_bound
from tests.strategies.model_parallel.pipelines import DeepMLPTask, with_infinite_target
from tests.tiers import matrix_case, slow

ENGINE = SimulatedEngine(DEFAULT_COMPUTE)


def times(forward, backward, channel=0.0, *, sums=None):
    """Return the times of a pipeline whose channels are identical."""
    channels = (StageTransferTimes(channel, channel),) * (len(forward) - 1)
    sums = tuple(sums or (0.0,) * len(forward))
    return MicrobatchTimes(forward=tuple(forward), backward=tuple(backward), channels=channels, all_reduce_times=sums)


# List scheduling


def test_list_scheduling_matches_worked_examples():
    assert build_greedy_list_schedule(times([1] * 4, [2] * 4), 8).total == 33
    assert build_greedy_list_schedule(times([1] * 2, [2] * 2, 0.5), 4).total == 16
    assert build_greedy_list_schedule(times([1, 2, 1], [2, 4, 2], 0.5), 6).total == 40


def random_times(draw, stages):
    channels = tuple(StageTransferTimes(draw.uniform(0, 2), draw.uniform(0, 2)) for _ in range(stages - 1))
    forward, backward, sums = (tuple(draw.uniform(0, 2) for _ in range(stages)) for _ in range(3))
    return MicrobatchTimes(forward=forward, backward=backward, channels=channels, all_reduce_times=sums)


def test_list_ordering_is_within_its_bounds():
    draw = random.Random(4)
    for _ in range(300):
        stages = draw.randint(2, 6)
        count = draw.randint(1, 16)
        given = random_times(draw, stages)
        total = build_greedy_list_schedule(given, count).total
        assert count * bottleneck(given) <= total + 1e-9
        assert total <= makespan_bound(given, count) + 1e-9


# Comparison with the optimal schedule


def rows(stage, count):
    """Yield every schedule of a stage that runs the interchangeable micro-batches in order."""
    for positions in itertools.combinations(range(2 * count), count):
        row = []
        forward = 0
        backward = 0
        for index in range(2 * count):
            if index in positions:
                row.append(ScheduleOp("F", stage, forward))
                forward += 1
            else:
                row.append(ScheduleOp("B", stage, backward))
                backward += 1
            if backward > forward:
                break
        else:
            yield tuple(row)


def best_total(given, count):
    """The least time of any order; channels are full duplex, so that each carries blocks of one kind in their order."""
    stages = len(given.forward)
    minimum = float("inf")
    for chosen in itertools.product(*(list(rows(stage, count)) for stage in range(stages))):
        try:
            minimum = min(
                minimum, simulate_schedule_timeline(PipelineScheduleTable(chosen, stages, count), given).total
            )
        except StrategyError:  # deadlock
            continue
    return minimum


def test_list_ordering_on_tiny_instances_is_within_the_bound_of_the_best_order():
    draw = random.Random(7)
    for stages, count in [(2, 2), (2, 3), (3, 2), (3, 3)] * 3:
        given = random_times(draw, stages)
        best = best_total(given, count)
        total = build_greedy_list_schedule(given, count).total
        assert best <= total + 1e-9 and total <= makespan_bound(given, count) + 1e-9


@pytest.mark.parametrize("count", [1, 2, 3])
@pytest.mark.parametrize("stages", [1, 2, 3])
def test_list_ordering_is_the_best_order_for_equal_stages(stages, count):
    for channel in (0.0, 0.5):
        given = times([1.0] * stages, [2.0] * stages, channel)
        assert build_greedy_list_schedule(given, count).total == pytest.approx(best_total(given, count))


# Partitioning


def random_costs(draw):
    parts = draw.randint(1, 6)
    devices = draw.randint(1, 4)
    rates = [[0.0] * devices for _ in range(devices)]
    for a, b in itertools.combinations(range(devices), 2):
        rates[a][b] = rates[b][a] = draw.choice([1.0, 3.0, 10.0])
    numbers = ([float(draw.randint(1, 9)) for _ in range(parts)] for _ in range(5))
    return HomogeneousStageCostModel(*numbers, rates)


def compositions(total, count):
    for cuts in itertools.combinations(range(1, total), count - 1):
        yield [b - a for a, b in itertools.pairwise((0, *cuts, total))]


def objective(prices, order, sizes, replicas, count):
    """Compute a partition's objective M C + A directly from its definition."""
    bottleneck = summed = 0.0
    part = device = 0
    before = None
    for size, r in zip(sizes, replicas, strict=True):
        span = range(part, part + size)
        ranks = tuple(order[device : device + r])
        bottleneck = max(bottleneck, sum(prices.compute_times(span, ranks)))
        summed = max(summed, prices.all_reduce_time(span, ranks))
        if before:
            channel = prices.stage_transfer_times(part, before, ranks)
            bottleneck = max(bottleneck, channel.forward, channel.backward)
        before = ranks
        part = part + size
        device = device + r
    return count * bottleneck + summed


def test_dynamic_programming_equals_exhaustive_search():
    draw = random.Random(1)
    for _ in range(40):
        prices = random_costs(draw)
        count = draw.randint(1, 8)
        order = min_cut_order(prices.bandwidths)
        for stages in range(1, min(prices.num_blocks, prices.num_devices) + 1):
            plan, found = partition_stages(prices, order, stages, count)
            minimum = min(
                objective(prices, order, sizes, replicas, count)
                for used in range(stages, prices.num_devices + 1)
                for sizes in compositions(prices.num_blocks, stages)
                for replicas in compositions(used, stages)
            )
            assert found == pytest.approx(minimum)
            sizes = [s.num_blocks for s in plan.stages]
            ranks = [rank for s in plan.stages for rank in s.ranks]
            replicas = [len(stage.ranks) for stage in plan.stages]
            assert sorted(ranks) == sorted(order[: len(ranks)])
            assert objective(prices, order, sizes, replicas, count) == pytest.approx(found)


def test_without_replicas_every_stage_has_one_device():
    prices = HomogeneousStageCostModel([1.0] * 4, [2.0] * 4, [0.0] * 4, [0.0] * 4, [1.0] * 4, equal_bandwidths(4))
    plan, _ = partition_stages(prices, range(4), 2, 8, replicate=False)
    assert str(plan) == "2@0/2@1"
    plan, _ = partition_stages(prices, range(4), 2, 8, allow_idle=False)
    assert sum(len(stage.ranks) for stage in plan.stages) == 4


# Device order


def equal_bandwidths(devices, rate=5.0):
    return [[0.0 if a == b else rate for b in range(devices)] for a in range(devices)]


def island_bandwidths(islands, fast=10.0, slow=1.0):
    """Return the bandwidth matrix, given each device's island."""
    return [[0.0 if a == b else fast if one == other else slow for b, other in enumerate(islands)]
            for a, one in enumerate(islands)]  # fmt: skip


def test_homogeneous_device_order_is_unchanged_and_irrelevant():
    assert min_cut_order(equal_bandwidths(6)) == tuple(range(6))
    prices = HomogeneousStageCostModel(
        [1.0, 2.0, 3.0, 1.0], [2.0, 3.0, 5.0, 2.0], [4.0] * 4, [4.0] * 4, [6.0] * 4, equal_bandwidths(4)
    )
    found = {partition_stages(prices, order, 3, 6)[1] for order in itertools.permutations(range(4))}
    assert len(found) == 1


@pytest.mark.parametrize("islands", ["aabb", "abab", "abbaab", "aaabbbb", "abababababababab"])
@pytest.mark.parametrize("slow", [0.1, 4.0])
def test_device_order_keeps_islands_contiguous(islands, slow):
    """Sixteen devices use Stoer-Wagner, which peels off single devices if links differ only slightly."""
    order = min_cut_order(island_bandwidths(islands, slow=slow))
    assert sorted(order) == list(range(len(islands)))
    assert sum(islands[a] != islands[b] for a, b in itertools.pairwise(order)) == 1


def test_islands_are_joined_at_fastest_link():
    """There are two pairs of devices, and one link between the pairs is faster than the others."""
    rates = [[0, 9, 1, 1], [9, 0, 1, 2], [1, 1, 0, 9], [1, 2, 9, 0]]
    assert min_cut_order(rates) == (0, 1, 3, 2)


# Special cases


def test_one_device_computes_all_micro_batches_one_after_another():
    assert build_greedy_list_schedule(times([3.0], [5.0]), 7).total == 7 * 8
    prices = HomogeneousStageCostModel([1.0, 2.0], [2.0, 3.0], [1.0] * 2, [1.0] * 2, [1.0] * 2, [[0.0]])
    assert partition_stages(prices, (0,), 1, 7)[1] == 7 * 8


def test_one_stage_on_all_devices_is_data_parallelism():
    prices = HomogeneousStageCostModel([4.0, 4.0], [8.0, 8.0], [1.0] * 2, [1.0] * 2, [10.0] * 2, equal_bandwidths(4))
    plan, found = partition_stages(prices, range(4), 1, 2, allow_idle=False)
    assert str(plan) == "2@0+1+2+3"
    assert found == 2 * 24 / 4 + 2 * 3 / 4 * 20 / 5


def test_partition_places_thirty_layers_on_four_stages():
    draw = random.Random(3)
    numbers = [[draw.uniform(1, 2) for _ in range(30)] for _ in range(5)]
    plan, _ = partition_stages(HomogeneousStageCostModel(*numbers, equal_bandwidths(4, 50.0)), range(4), 4, 8)
    placed = [part for span in plan.chunks for part in span]
    assert placed == list(range(30)) and len(plan.stages) == 4


# Training

# CI runs each schedule, reordered devices, an idle device, and stages with different numbers of replicas.
PLANS = [
    slow("spp:plan=6@0,num_microbatches=4", 1),
    slow("spp:plan=2@0/4@1", 2),
    ("spp:plan=2@1/4@0,num_microbatches=5", 2),
    slow("spp:plan=6@0+1+2,num_microbatches=2", 3),
    slow("spp:plan=1@0+1/5@2,num_microbatches=4", 3),
    ("spp:plan=3@0+2/2@1+3+4/1@5,num_microbatches=4", 6),
    ("spp:plan=3@0/2@3/1@1,schedule=gpipe", 4),
    ("spp:plan=1@0/1@1/4@2,schedule=1f1b,num_microbatches=6", 3),
]


@pytest.mark.extended
@pytest.mark.parametrize(("text", "workers"), PLANS)
def test_every_plan_matches_single_process_and_predicted_traffic(text, workers, monkeypatch):
    """Micro-batches of unequal sizes too, and replicas with unequal shares; float64, so that only rounding differs."""
    for module in (cost, worker):  # several buckets for each stage
        monkeypatch.setattr(module, "DEFAULT_BUCKET_SIZE", 64)
    record = run(ENGINE, StepRunner(parse(text), DeepMLPTask(), steps=5, batch=16), workers)
    assert sent_per_step(record, 5, 1) == list(predicted_traffic(parse(text), DeepMLPTask(), workers, batch=16))
    results = record.results
    losses = plain_losses(DeepMLPTask(), steps=5, batch=16)
    weights = plain_loop(DeepMLPTask(), steps=5, batch=16)
    for result in results:
        for actual, plain in zip(result["weights"], weights, strict=True):
            torch.testing.assert_close(actual, plain, rtol=1e-10, atol=1e-10)
        assert result["losses"] == pytest.approx(losses)


def plain_losses(task, *, steps, batch):
    model = task.build_model(0)
    batches = task.batches(0, 1, batch, 3)
    losses = []
    optimizer = task.build_optimizer(model)
    for _ in range(steps):
        optimizer.zero_grad()
        loss = task.batch_loss(model, batches.take())
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    return losses


def test_single_worker_is_exact_on_integers():
    result = train(ENGINE, SPP(num_microbatches=4), SequentialIntegerGradTask(), 1)[0]
    assert all(map(torch.equal, result["weights"], plain_loop(IntegerGradTask(), steps=4, batch=8)))


@pytest.mark.extended
@pytest.mark.multi
def test_real_processes_give_the_weights_of_one_process():
    text = "spp:plan=2@0+1/4@2,num_microbatches=4"
    workers = 3
    for result in train(real_engine(), parse(text), DeepMLPTask(), workers, steps=3, batch=16):
        for actual, plain in zip(result["weights"], plain_loop(DeepMLPTask(), steps=3, batch=16), strict=True):
            torch.testing.assert_close(actual, plain, rtol=1e-10, atol=1e-10)


@dataclass(frozen=True)
class PyTorchPipeline:
    """`main(ctx)`: the same pipeline by torch.distributed.pipelining, one half of the model on each of two ranks."""

    schedule: str

    def __call__(self, ctx):
        task = DeepMLPTask()
        layers = list(task.build_model(0).children())
        half = nn.Sequential(*layers[3 * ctx.rank : 3 * ctx.rank + 3])
        stage = PipelineStage(half, ctx.rank, 2, ctx.device, group=ctx.workers)
        kind = {"gpipe": ScheduleGPipe, "1f1b": Schedule1F1B}[self.schedule]
        schedule = kind(stage, 4, loss_fn=nn.functional.mse_loss)
        optimizer = task.build_optimizer(half)
        batches = task.batches(0, 1, 16, 3)
        for _ in range(4):
            batch = batches.take()
            optimizer.zero_grad()
            schedule.step(batch.inputs) if ctx.rank == 0 else schedule.step(target=batch.targets)
            optimizer.step()
        return [p.detach().clone() for p in half.parameters()]


@pytest.mark.extended
@pytest.mark.parametrize("schedule", ["gpipe", "1f1b"])
def test_schedules_match_pytorch_pipeline_weights(schedule):
    stock = ENGINE.run(PyTorchPipeline(schedule), CLUSTER, workers=2).results
    actual = train(
        ENGINE, parse(f"spp:plan=3@0/3@1,schedule={schedule},num_microbatches=4"), DeepMLPTask(), 2, steps=4, batch=16
    )[0]
    for one, other in zip(actual["weights"], [*stock[0], *stock[1]], strict=True):
        torch.testing.assert_close(one, other, rtol=1e-13, atol=1e-13)


# Trends


def advantage(slow):
    """Return the speedup of SPP's device order over rank order, for two interleaved islands."""
    numbers = ([4.0] * 8, [8.0] * 8, [6.0] * 8, [6.0] * 8, [6.0] * 8)
    prices = HomogeneousStageCostModel(*numbers, island_bandwidths("abab", slow=slow))
    return best(prices, range(4)) / best(prices, min_cut_order(prices.bandwidths))


def best(prices, order):
    return min(partition_stages(prices, order, stages, 8, allow_idle=False)[1] for stages in range(1, 5))


def test_a_slower_link_makes_the_order_of_devices_matter_more():
    found = [advantage(slow) for slow in (10.0, 0.5, 0.25, 0.125)]
    assert found[0] == 1.0
    assert found == sorted(found) and found[-1] > 1.2


def test_many_microbatches_amortize_fill_and_drain():
    given = times([1.0, 2.0, 1.5], [2.0, 4.0, 3.0], 0.7, sums=[3.0, 1.0, 0.0])
    ratios = [
        build_greedy_list_schedule(given, count).total / (count * bottleneck(given)) for count in (1, 4, 16, 64, 256)
    ]
    assert ratios == sorted(ratios, reverse=True) and ratios[-1] < 1.02


# Cost model and training loop


def sites(*site_names, slow="100 Mbit/s", fast="10 Gbit/s"):
    """Return a cluster with a private link per pair of workers: fast within a site, slow between sites.

    A node's links share the bandwidth of its fastest one. Much faster links to a last, unused node lift that limit.
    """
    num_nodes = len(site_names) + 1
    rates = [["-" if a == b else "1000 Gbit/s" for b in range(num_nodes)] for a in range(num_nodes)]
    for a, b in itertools.permutations(range(len(site_names)), 2):
        rates[a][b] = fast if site_names[a] == site_names[b] else slow
    latencies = [["-" if a == b else "50 us" for b in range(num_nodes)] for a in range(num_nodes)]
    device = {"name": "V100", "flops": {"fp32": "15.7 TFLOP/s", "fp64": "7.8 TFLOP/s"}, "memory": "16 GiB"}
    device |= {"memory_bandwidth": "900 GB/s", "source": "chosen"}
    topology = {"kind": "matrix", "bandwidth": rates, "latency": latencies}
    nodes = [{"name": "node", "count": num_nodes, "device": device}]
    tables = {"name": "sites", "summary": "made for tests", "source": "chosen", "nodes": nodes, "topology": topology}
    return parse_cluster(tomlkit.dumps(tables))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("site_names", "text", "workers"),
    [
        matrix_case(site_names, text, workers, in_ci=site_names == sites_in_ci)
        for text, workers, sites_in_ci in [
            ("spp:pp=2,replicate=false", 2, None),  # the others have stages without replicas too
            ("spp:pp=2,allow_idle=false", 4, "abba"),
            ("spp:pp=1,allow_idle=false,num_microbatches=1", 4, "abba"),
            ("spp:pp=4,schedule=gpipe,num_microbatches=8", 4, "aaaa"),
            ("spp:pp=3,schedule=1f1b,num_microbatches=8", 4, "aaaa"),
        ]
        for site_names in ("aaaa", "abba")
    ],
)
def test_cost_model_matches_simulation(text, workers, site_names):
    """They agree to 2 % if each pair has its own link; the cost model ignores shared links.

    Also, micro-batches add gradients up from the second on, and a stage begins its next step when it can.
    """
    placement = Placement(sites(*site_names), workers)
    assert simulated_time(parse(text), placement) == pytest.approx(predicted_time(parse(text), placement), rel=0.02)


def predicted_time(strategy, placement):
    return CostModel.of(strategy).step_cost(traced(), placement, 128).step_time


def simulated_time(strategy, placement):
    main = Trainer(strategy=strategy, task=Digits(hidden_size=256), steps=4, batch=128, evaluate=False)
    workers = placement.num_workers
    cluster = placement.cluster
    return mean_step_statistics(
        compute_run_time_breakdown(ENGINE.run(with_resolved_strategy(main, cluster, workers), cluster, workers=workers))
    ).step_time


@functools.cache
def traced():
    return task_workload(Digits(hidden_size=256))


@pytest.mark.extended
def test_one_stage_is_as_fast_as_ddp():
    """Both hide most of the all-reduce behind backward, in predictions and in simulations."""
    setup = {"workload": "resnet18", "cluster": CLUSTER, "workers": 4, "batch": 256}
    for simulate in (False, True):
        ddp, spp = gt.predict(strategies=["ddp", "spp:pp=1,allow_idle=false"], simulate=simulate, **setup)
        assert spp.step_time == pytest.approx(ddp.step_time, rel=0.05)


def test_searched_number_of_microbatches_is_the_fastest():
    arguments = (get_workload("resnet18"), Placement(CLUSTER, 2), 128)
    planned = resolve_with_costs(parse("spp:pp=2"), *arguments)
    seconds = {
        count: CostModel.of(SPP(plan=planned.plan, num_microbatches=count)).step_cost(*arguments).step_time
        for count in (1, 2, 4, 8, 16, 32)
    }
    assert 1 < planned.num_microbatches == min(seconds, key=seconds.get)


def test_explicit_order_determines_stage_count():
    strategy = resolve_with_costs(parse("spp:order=F2B2/FBFB"), task_workload(DeepMLPTask()), Placement(CLUSTER, 3), 8)
    assert len(parse_stage_plan(strategy.plan).stages) == 2 and strategy.order == "F2B2/FBFB"
    assert strategy.num_microbatches == 2


def test_slowest_replica_determines_stage_time():
    slow = CLUSTER.model_copy(update={"overrides": Overrides(nodes=(NodeOverride(node=1, speed=0.5),))})
    prices = WorkloadStageCostModel(task_workload(DeepMLPTask()), Placement(slow, 4), 16, 4, DEFAULT_COMPUTE)
    quick, half, both = (prices.compute_times(range(2), ranks) for ranks in ((0,), (1,), (2, 1)))
    assert prices.compute_times(range(2), (3,)) == quick and half == (2 * quick[0], 2 * quick[1])
    assert both == WorkloadStageCostModel(
        task_workload(DeepMLPTask()), Placement(slow, 4), 8, 4, DEFAULT_COMPUTE
    ).compute_times(range(2), (1,))


def test_memory_holds_only_the_stage():
    memory = (
        CostModel.of(parse("spp:plan=2@0/4@1"))
        .step_cost(task_workload(DeepMLPTask()), Placement(CLUSTER, 2), 16)
        .memory
    )
    stage = 8 * (4 * 30 - 18)  # parameters of the second stage, in float64
    assert memory["parameters"] == stage
    assert (memory["gradients"], memory["optimizer"]) == (stage, 2 * stage)


@pytest.mark.extended
def test_transformer_plan_round_trips_and_is_stable():
    strategy = resolve_with_costs(
        SPP(pp=3, num_microbatches=8), task_workload(CharacterLMTask()), Placement(CLUSTER, 3), 16
    )
    assert len(strategy.plan.split("/")) == 3 and parse(str(strategy)) == strategy
    assert resolve_with_costs(strategy, task_workload(CharacterLMTask()), Placement(CLUSTER, 3), 16) == strategy


@pytest.mark.extended
def test_planned_pipeline_crosses_slow_links_once():
    """Ranks alternate between two sites, so stages in rank order would cross at every boundary."""
    placement = Placement(sites(*"abab"), 4)
    workload = traced()
    strategy = SPP(pp=4, num_microbatches=8)
    blind = SPP(pp=4, num_microbatches=8, device_order="given")
    stages = parse_stage_plan(resolve_with_costs(strategy, workload, placement, 128).plan).stages
    assert sum(a.ranks[0] % 2 != b.ranks[0] % 2 for a, b in itertools.pairwise(stages)) == 1
    assert resolve_with_costs(blind, workload, placement, 128).plan == "1@0/1@1/1@2/1@3"
    form, simulated = (
        [seconds(one, placement) for one in (blind, strategy)] for seconds in (predicted_time, simulated_time)
    )
    assert simulated[0] / simulated[1] == pytest.approx(form[0] / form[1], rel=0.03)
    assert simulated[0] / simulated[1] > 1.2


def test_mid_run_evaluation_sees_all_stages():
    strategy = parse("spp:pp=3,replicate=false")
    main = Trainer(
        strategy=strategy, task=DeepMLPTask(), steps=4, batch=16, targets=StoppingTargets(evaluate_every=2), seed=3
    )
    result = run(ENGINE, main, 3).results[0]
    model = DeepMLPTask().build_model(0)
    batches = DeepMLPTask().batches(0, 1, 16, 3)
    found = []
    optimizer = DeepMLPTask().build_optimizer(model)
    for _ in range(4):
        optimizer.zero_grad()
        DeepMLPTask().batch_loss(model, batches.take()).backward()
        optimizer.step()
        found.append(DeepMLPTask().evaluate(model)["error"])
    assert [metrics["error"] for _, metrics in result.evaluations] == pytest.approx([found[1], found[3]])
    assert result.metrics["error"] == pytest.approx(found[3])


@pytest.mark.parametrize(("text", "workers"), [("spp:plan=2@0+1/4@2", 3), ("spp:plan=2@1/4@2", 4)])
def test_nonfinite_loss_stops_all_stages_in_same_step(text, workers):
    """Workers without a stage stop too."""
    order = DeepMLPTask().batches(0, 1, 16, 3)
    bad = torch.randn(60, 3, generator=torch.Generator().manual_seed(1)).double()[0]  # sample 0 of the data
    step = next(k for k in range(3) if (order.take().inputs == bad).all(1).any())
    ends = {}

    def main(ctx):
        try:
            ends[ctx.rank] = training(ctx).nonfinite_step
        except NonFiniteLossError as error:
            ends[ctx.rank] = error.step

    task = with_infinite_target(DeepMLPTask(), 0)
    placement = Placement(CLUSTER, workers)
    strategy = resolve_with_costs(parse(text), task_workload(task), placement, 16)
    training = Trainer(strategy=strategy, task=task, steps=3, batch=16, seed=3)
    ENGINE.run(main, CLUSTER, workers=workers)
    assert ends == dict.fromkeys(range(workers), step)


# Errors


@pytest.mark.parametrize(
    ("text", "expected_text"),
    [
        ("spp:schedule=gpipe,order=FB", "schedule=gpipe.*order=FB"),
        ("spp:pp=3,plan=1@0/1@1", "plan=1@0/1@1.*pp"),
        ("spp:pp=3,order=F4B4/F4B4", "order=F4B4/F4B4.*2 stage"),
        ("spp:plan=3@0,order=F4B4/F4B4", "order=F4B4/F4B4.*2 stage"),
        ("spp:order=F2B2/F2B2,num_microbatches=4", "once"),
        ("spp:replicate=false,plan=1@0+1", "replicate=false"),
        ("spp:plan=1@0+0", "twice"),
    ],
)
def test_conflicting_options_raise(text, expected_text):
    with pytest.raises(StrategyError, match=expected_text):
        parse(text)


@pytest.mark.parametrize(
    ("text", "workers", "batch", "expected_text"),
    [
        ("spp:num_microbatches=9", 2, 8, "9 micro-batches"),
        ("spp:pp=7", 8, 16, "8 device"),
        ("spp:pp=1,allow_idle=false,num_microbatches=4", 4, 8, "one sample per device"),
        ("spp:plan=3@0/2@1", 2, 16, "5 block"),
        ("spp:plan=3@0/3@2", 2, 16, "2 worker"),
        (
            "spp:plan=3@0/3@1+2,num_microbatches=4",
            3,
            7,
            "2 workers.*4 micro-batches.*7.*1 sample",
        ),
        ("spp:pp=3", 2, 16, "3 stage"),
    ],
)
def test_invalid_plans_raise(text, workers, batch, expected_text):
    with pytest.raises(StrategyError, match=expected_text):
        resolve_with_costs(parse(text), task_workload(DeepMLPTask()), Placement(CLUSTER, workers), batch)


def test_non_sequential_models_raise():
    with pytest.raises(StrategyError, match="cannot split"):
        resolve_with_costs(SPP(), task_workload(IntegerGradTask()), Placement(CLUSTER, 2), 8)
    with pytest.raises(GeartrainError, match="split_points"):
        ENGINE.run(StepRunner(SPP(plan="3@0/3@1"), DeepMLPTask(), 1, 8), CLUSTER, workers=2)

    class Crossed(DeepMLPTask):
        def split_points(self):
            return ("0", "2", "1", "3", "4", "5")

    with pytest.raises(TaskError, match="chain"):
        task_workload(Crossed())


def test_two_stage_plan_for_resnet50_is_the_fastest_of_all_split_points():
    arguments = (get_workload("resnet50"), Placement(load_cluster("ethernet-10g"), 2), 64)
    planned = resolve_with_costs(parse("spp:pp=2"), *arguments)
    num_blocks = parse_stage_plan(planned.plan).num_blocks
    splits = [parse(f"spp:plan={cut}@0/{num_blocks - cut}@1") for cut in range(1, num_blocks)]
    assert CostModel.of(planned).step_cost(*arguments).step_time <= 1.02 * min(
        CostModel.of(split).step_cost(*arguments).step_time for split in splits
    )


def test_leading_flatten_is_never_planned_as_a_stage():
    task = gt.Task(
        model=lambda: nn.Sequential(nn.Flatten(), nn.Linear(4, 4096), nn.Linear(4096, 2)),
        train_data=[(torch.ones(2, 2), 0)] * 64,
        loss=lambda model, batch: model(batch[0]).mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters()),
    )
    planned = resolve_with_costs(parse("spp:pp=2"), task_workload(task), Placement(load_cluster("ethernet-1g"), 2), 64)
    assert planned.split_points == "2"
