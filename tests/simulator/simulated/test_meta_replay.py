"""Tests that replaying a recorded step on meta tensors reproduces the direct run's trace exactly."""

from dataclasses import asdict
from functools import partial

import pytest
import torch
from torch import Tensor, nn

import geartrain as gt
from geartrain.attach.attach import attach
from geartrain.auto.layout_search.base import LayoutSearch
from geartrain.auto.strategy import Auto
from geartrain.common.compute_accounting import copy_or_simulate_copy, untimed
from geartrain.common.errors import StrategyError, TaskError
from geartrain.common.torch_compat import post_accumulate_grad_hooks
from geartrain.core.strategy import Requirements
from geartrain.simulator.cluster import load_cluster, parse_cluster
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import Roofline
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.models.workloads import get_workload
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.simulator.timing_only import task as timing_only
from geartrain.simulator.timing_only.task import TimingOnlyTask
from geartrain.simulator.workload.spec import UNUSED_PARAMS_LAYER, Layer, ParameterSpec, Workload
from geartrain.strategies import parse
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.trainer.loop.trainer import Trainer
from tests.conformance import cases
from tests.tiers import matrix_case

STAR = load_cluster("ethernet-1g")
NODES = """
name = "mixed"
source = "chosen"
[[nodes]]
name = "old"
count = 2
devices_per_node = 2
device = {name = "old", memory = "16 GiB", memory_bandwidth = "300 GB/s", flops = {fp32 = "5 TFLOP/s"}, source = "-"}
[[nodes]]
name = "new"
count = 8
device = {name = "new", memory = "16 GiB", memory_bandwidth = "900 GB/s", flops = {fp32 = "15 TFLOP/s"}, source = "-"}
"""
TWO_LEVEL = NODES + (
    '[topology]\nkind = "two_level"\nlink = { bandwidth = "10 Gbit/s", latency = "20 us" }\nnodes_per_switch = 2\n'
    'intra_node = { bandwidth = "80 Gbit/s", latency = "3 us" }\noversubscription = 2\ncore_latency = "30 us"\n'
)
UNEVEN = NODES + (
    '[topology]\nkind = "star"\nlink = { bandwidth = "10 Gbit/s", latency = "20 us" }\n'
    'intra_node = { bandwidth = "80 Gbit/s", latency = "3 us" }\n'
    "[[overrides.nodes]]\nnode = 'all'\njitter = 0.2\n"
    "[[overrides.nodes]]\nnode = 1\nspeed = 0.3\nstraggler = { probability = 0.5, factor = 3 }\n"
)


def layer(name, *shapes, first, flop):
    parameters = tuple(ParameterSpec(f"{name}.{letter}", shape, first + k) for k, (letter, shape) in enumerate(shapes))
    return Layer(name=name, parameters=parameters, forward_flop=flop, backward_flop=2 * flop, backward_fixed_bytes=flop)


# 137 elements, so that nothing divides and few messages are sent; a layer in front without parameters, and a parameter
# that is never used.
WORKLOAD = Workload(
    name="uneven",
    source="chosen",
    layers=(
        Layer(name="input", forward_flop=1e6, backward_flop=1e6),
        layer("a", ("weight", (9, 5)), ("bias", (5,)), first=0, flop=3e7),
        Layer(name="between", forward_flop=1e6, backward_flop=1e6),
        layer("b", ("weight", (8, 6)), first=2, flop=5e7),
        Layer(
            name=UNUSED_PARAMS_LAYER,
            parameters=(ParameterSpec("c.weight", (7,), 3),),
            num_kernels=0,
            num_backward_kernels=0,
        ),
        layer("d", ("weight", (4, 6)), ("bias", (8,)), first=4, flop=2e7),
    ),
)


def history(record):
    """Return a run's logs, results and link traffic, omitting wall-clock time."""
    return [asdict(log) for log in record.logs], record.results, record.link_bytes


def run(main, strategy, cluster, workers):
    services = parse(strategy).roles(workers).services
    return SimulatedEngine(Roofline()).run(main, cluster, workers=workers, services=services, seed=3, meta=True)


def direct_and_replayed_tasks():
    """Return one task that executes its steps directly and one that replays them."""
    return TimingOnlyTask(WORKLOAD, recorded=False), TimingOnlyTask(WORKLOAD)


def train(strategy, cluster, workers, *, recorded, workload=WORKLOAD, steps=3, batch=None):
    task = TimingOnlyTask(workload, recorded=recorded)
    main = Trainer(strategy=parse(strategy), task=task, steps=steps, batch=batch or 4 * workers + 1)
    return run(main, strategy, cluster, workers)


FULLEST_VARIANTS = {
    count: cases.one_per_strategy(cases.variants_for_check("shapes_alone", count)).values() for count in (1, 4, 5)
}


def runs_in_ci(strategy, workers):
    """CI runs one variant of all but the presets on five workers, and one strategy per family in other settings."""
    if strategy not in FULLEST_VARIANTS[workers] or cases.is_preset(strategy):
        return False
    return workers == 5 or parse(strategy).name in ("single", *cases.FAMILY_STRATEGIES)


# Strategies that split a model need its blocks, which a layers-only workload lacks.
CELLS = [
    matrix_case(*cell, name, in_ci=runs_in_ci(*cell))
    for name, counts in (("two_level", (1, 5)), ("uneven", (4,)))
    for cell in cases.variant_worker_cases("shapes_alone", *counts)
    if not parse(cell[0]).requirements.sequential_model and not parse(cell[0]).requirements.modules
    if not isinstance(parse(cell[0]), LayoutSearch | Auto)  # these run as the strategy that they choose
]


@pytest.mark.extended
@pytest.mark.parametrize(("strategy", "workers", "cluster"), CELLS)
def test_replay_matches_direct_run_for_every_strategy(strategy, workers, cluster):
    cluster = parse_cluster({"two_level": TWO_LEVEL, "uneven": UNEVEN}[cluster])
    direct, replayed = [history(train(strategy, cluster, workers, recorded=recorded)) for recorded in (False, True)]
    assert replayed == direct
    assert any(log["steps"][-1]["end"] > 0 for log in direct[0])


@pytest.mark.extended
def test_replay_matches_direct_run_for_resnet50():
    workload = get_workload("resnet50")
    runs = [history(train("ddp", STAR, 4, recorded=recorded, workload=workload, steps=2)) for recorded in (False, True)]
    assert runs[0] == runs[1]


def test_each_distinct_batch_size_is_recorded_once(monkeypatch):
    taken = []
    record = timing_only.record_backward_costs
    monkeypatch.setattr(timing_only, "record_backward_costs", lambda *args: taken.append(args[1]) or record(*args))
    train("ddp", STAR, 7, recorded=True, batch=16)  # two ranks have a third sample
    assert len(taken) == 2


def run_custom_loop(task, zero, samples=(3, 5)):
    """Run a custom loop with gradient accumulation, cleared gradients and an untimed step."""

    def main(ctx):
        model = task.build_model(0)
        if ctx.rank == 1:
            model.get_parameter("a.weight").requires_grad_(False)
        optimizer = task.build_optimizer(model)
        times = []
        for step in range(3):
            zero(optimizer)
            for count in samples:
                model(torch.empty(count, 1, device="meta")).backward()
                times.append(ctx.clock.now())
            if step == 1:
                with untimed():
                    model(torch.empty(2, 1, device="meta")).backward()
            optimizer.step()
            times.append(ctx.clock.now())
        return times, [p.grad is None for p in model.parameters()]

    return run(main, "ddp", STAR, 2)


@pytest.mark.parametrize("set_to_none", [True, False])
def test_replay_matches_with_and_without_set_to_none(set_to_none):
    runs = [
        history(run_custom_loop(task, lambda optimizer: optimizer.zero_grad(set_to_none)))
        for task in direct_and_replayed_tasks()
    ]
    assert runs[0] == runs[1]
    assert runs[0][1][1][1] == [True, False, False, True, False, False]


def test_gradient_hooks_force_direct_execution():
    def main(ctx, task):
        model = task.build_model(0)
        seen = []
        model.get_parameter("b.weight").register_hook(lambda gradient: seen.append((ctx.clock.now(), gradient.shape)))
        model(torch.empty(2, 1, device="meta")).backward()
        return seen, ctx.clock.now()

    runs = [history(run(partial(main, task=task), "single", STAR, 1)) for task in direct_and_replayed_tasks()]
    assert runs[0] == runs[1]
    seen, _ = runs[0][1][0]
    assert len(seen) == 1


def test_replay_matches_direct_run_for_attached_loop():
    def main(ctx, task):
        model = task.build_model(0)
        optimizer = task.build_optimizer(model)
        with attach(model, optimizer, strategy=parse("ddp:bucket_size=200B"), ctx=ctx):
            for _ in range(3):
                optimizer.zero_grad()
                model(torch.empty(2, 1, device="meta")).backward()
                optimizer.step()

    runs = [history(run(partial(main, task=task), "ddp", STAR, 3)) for task in direct_and_replayed_tasks()]
    assert runs[0] == runs[1]


def test_removing_gradient_during_backward_raises():
    model = TimingOnlyTask(WORKLOAD).build_model(0)
    first = model.get_parameter("a.weight")
    last = model.get_parameter("d.weight")
    for p in (first, last):
        p.grad = torch.empty_like(p)
    last.register_post_accumulate_grad_hook(lambda p: setattr(first, "grad", None))
    with pytest.raises(TaskError, match="recorded=False"):
        model(torch.empty(2, 1, device="meta")).backward()


@pytest.mark.slow
def test_256_ranks_match_analytical_model():
    workload = get_workload("resnet50")
    place = Placement(load_cluster("ethernet-100g"), 256)
    strategy = parse("ddp")
    record = train("ddp", place.cluster, 256, recorded=True, workload=workload, steps=2, batch=256 * 32)
    step = record.logs[0].steps[-1]
    cost = CostModel.of(strategy).step_cost(workload, place, 256 * 32, Roofline())
    assert step.end - step.begin == pytest.approx(cost.step_time, rel=0.01)
    assert sum(op.nbytes for op in record.logs[7].ops) == 2 * cost.sent[7].nbytes


def test_data_dependent_strategy_raises_on_meta_tensors(monkeypatch):
    monkeypatch.setattr(DDP, "requirements", Requirements(data_dependent=True))
    with pytest.raises(StrategyError, match=r"ddp .*gradient values"):
        train("ddp", STAR, 2, recorded=True)
    with pytest.raises(StrategyError, match="ddp"):
        gt.compare(workload=WORKLOAD, strategies="parameter_server,ddp", cluster=STAR, workers=2, steps=1, batch=2)


@pytest.mark.parametrize("shape", [(0,), (3,), (4, 5)])
def test_charged_copy_takes_same_time_as_real_copy(shape):
    def main(ctx, move):
        target = torch.empty(shape, device=ctx.device)
        source = torch.empty(shape, device=ctx.device)
        move(target, source)
        return ctx.clock.now()

    runs = [run(partial(main, move=move), "single", STAR, 1).results for move in (copy_or_simulate_copy, Tensor.copy_)]
    assert runs[0] == runs[1]
    real = torch.zeros(3)
    copy_or_simulate_copy(real, torch.arange(3.0))
    assert real.tolist() == [0, 1, 2]


def test_gradient_hooks_lists_registered_hooks():
    parameter = nn.Parameter(torch.zeros(2))
    assert list(post_accumulate_grad_hooks(parameter)) == []
    hooks = [lambda p: None, lambda p: None]
    handles = [parameter.register_post_accumulate_grad_hook(hook) for hook in hooks]
    assert list(post_accumulate_grad_hooks(parameter)) == hooks
    handles[0].remove()
    assert list(post_accumulate_grad_hooks(parameter)) == hooks[1:]
