"""Tests of gear training (arXiv 1806.03925), as defined by this project."""

import copy
from dataclasses import replace
from itertools import pairwise, product

import pytest
import torch

import geartrain as gt
from geartrain.common.errors import GeartrainError, NonFiniteLossError, StrategyError
from geartrain.core.task.batch import Batch
from geartrain.papers.gear_training.schedule import MultiratePipelineSchedule
from geartrain.papers.shared.setups import changed_cluster
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import Roofline
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.resolution import resolve_with_costs
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.simulator.models.workloads import get_workload
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.simulator.step_cost import Traffic
from geartrain.strategies import parse
from geartrain.tasks.digits import Digits
from geartrain.trainer.loop.trainer import Trainer
from tests.conformance.cases import real_engine
from tests.conformance.harness import CLUSTER, StepRunner, plain_loop, predicted_traffic, run, sent_per_step, train
from tests.conformance.tasks import CurveFitTask, SequentialIntegerGradTask
from tests.strategies.mlp_task import MLPTask
from tests.strategies.model_parallel.reference import Recipe, assert_all_close
from tests.tiers import slow

ENGINE = SimulatedEngine(Roofline(1e-3))
EXACT = {"rtol": 1e-12, "atol": 1e-13}
BATCH = 8
LOSS_BYTES = 24


def weights(text, task, workers=2, *, steps=3, batch=BATCH):
    return train(ENGINE, parse(text), task, workers, steps=steps, batch=batch)[0]["weights"]


def same(left, right):
    return len(left) == len(right) and all(map(torch.equal, left, right))


def close(left, right):
    assert len(left) == len(right)
    for actual, other in zip(left, right, strict=True):
        torch.testing.assert_close(actual, other, **EXACT)


def reference_loop(task, ratio, *, steps=3, batch=BATCH, slow_top=False, train_bottom=True):
    """Train two gears in one process with two optimizers, following the pseudo-code directly."""
    model = task.build_model(0)
    bottom = model.part0
    top = model.part1
    slow, fast = (top, bottom) if slow_top else (bottom, top)
    opt_slow = task.build_optimizer(slow)
    opt_fast = task.build_optimizer(fast)
    batches = task.batches(0, 1, batch, seed=3)
    for _ in range(steps):
        whole = batches.take()
        rows = list(zip(whole.inputs.chunk(ratio), whole.targets.chunk(ratio), strict=True))
        opt_slow.zero_grad()
        for x, y in rows:
            opt_fast.zero_grad()
            task.batch_loss(top, Batch.pair(bottom(x), y, 1.0)).backward()
            opt_fast.step()
        if slow_top or train_bottom:
            for p in slow.parameters():
                p.grad /= ratio
            opt_slow.step()
    return [p.detach() for p in model.parameters()]


# Core properties


@pytest.mark.extended
@pytest.mark.parametrize("momentum", [slow(0.0), 0.9])
@pytest.mark.parametrize(
    ("text", "workers"),
    [
        ("gear:speeds=1-1", 1),
        ("gear:speeds=1-1", 2),
        ("gear:gears=3,speeds=1-1-1", 3),
        ("gear:gears=3,speeds=1-1-1", 2),
    ],
)
def test_equal_speeds_equal_plain_sgd(text, workers, momentum):
    for task in (MLPTask((2, 1, 1), momentum=momentum), Digits()):
        assert same(weights(text, task, workers), plain_loop(task, steps=3, batch=BATCH))


def test_equal_speeds_equal_plain_adam():
    task = CurveFitTask()
    assert same(weights("gear:split_points=2,speeds=1-1", task), plain_loop(task, steps=3, batch=BATCH))


def test_updates_follow_speeds_and_send_each_microbatch_once():
    def main(ctx):
        worker = parse("gear:speeds=1-4").bind(ctx, MLPTask())
        batches = MLPTask().batches(0, 1, BATCH, 0)
        parameter = list(worker.model.parameters())[0 if ctx.rank == 0 else -1]
        results = []
        for _ in range(3):
            version = parameter._version  # SGD writes once per update
            samples = worker.step(batches).samples
            results.append((parameter._version - version, samples))
        return results

    record = ENGINE.run(main, CLUSTER, workers=2)
    assert list(record.results) == [[(1, BATCH)] * 3, [(4, BATCH)] * 3]
    activations = 2 * 3 * 8  # two samples of three float64 features
    for log, nbytes in zip(record.logs, (activations, activations + LOSS_BYTES), strict=True):
        assert [op.nbytes for op in log.ops if "send" in op.kind] == [nbytes] * 12


def test_frozen_top_gives_bottom_one_full_batch_step():
    task = MLPTask()
    result = weights("gear:speeds=1-0", task, steps=1)
    model = task.build_model(0)
    task.batch_loss(model, task.batches(0, 1, BATCH, 3).take()).backward()
    task.build_optimizer(model.part0).step()
    assert same(result, [p.detach() for p in model.parameters()])


def test_zero_lr_top_gives_bottom_mean_microbatch_gradient():
    """The top gear updates four times with a learning rate of zero, instead of having speed 0."""
    task = MLPTask()
    result = weights("gear:speeds=1-4", FrozenTopTask(rate=task.rate), steps=1)
    model = task.build_model(0)
    task.batch_loss(model, task.batches(0, 1, BATCH, 3).take()).backward()
    task.build_optimizer(model.part0).step()
    close(result, [p.detach() for p in model.parameters()])


class FrozenTopTask(MLPTask):
    """The last part, which has a tensor more than the others, has a rate of zero."""

    def build_optimizer(self, model):
        groups = [{"params": model.part0.parameters()}, {"params": model.part1.parameters(), "lr": 0.0}]
        return torch.optim.SGD(groups, lr=self.rate)


def test_frozen_bottom_trains_head_on_fixed_features():
    task = MLPTask()
    result = weights("gear:speeds=0-4", task)
    assert same(result, reference_loop(task, 4, train_bottom=False))
    assert same(result[:2], list(task.build_model(0).part0.parameters()))


def test_bottom_gradient_matches_finite_differences():
    task = MLPTask(rate=0.1)
    ratio = 4
    result = weights("gear:speeds=1-4", task, steps=1)
    model = task.build_model(0)
    whole = task.batches(0, 1, BATCH, 3).take()
    rows = list(zip(whole.inputs.chunk(ratio), whole.targets.chunk(ratio), strict=True))
    tops = []
    optimizer = task.build_optimizer(model.part1)
    for x, y in rows:
        tops.append(copy.deepcopy(model.part1).requires_grad_(False))
        optimizer.zero_grad()
        task.batch_loss(model.part1, Batch.pair(model.part0(x).detach(), y, 1.0)).backward()
        optimizer.step()

    def mean_loss():
        losses = [
            task.batch_loss(top, Batch.pair(model.part0(x), y, 1.0)) for top, (x, y) in zip(tops, rows, strict=True)
        ]
        return sum(losses) / ratio

    weight = model.part0[0].weight
    (exact,) = torch.autograd.grad(mean_loss(), weight)
    applied = (weight.detach() - result[0]) / task.rate
    torch.testing.assert_close(applied, exact, rtol=1e-10, atol=1e-12)
    with torch.no_grad():
        step = 1e-6
        found = []
        for sign in (1, -1):
            weight[1, 2] += sign * step
            found.append(mean_loss().item())
            weight[1, 2] -= sign * step
    assert applied[1, 2].item() == pytest.approx((found[0] - found[1]) / (2 * step), rel=1e-6)


@pytest.mark.slow
def test_digits_accuracy_matches_sgd():
    def accuracy(text, workers):
        training = Trainer(strategy=parse(text), task=Digits(), steps=100, batch=64)
        return SimulatedEngine().run(training, CLUSTER, workers=workers).results[0].metrics["accuracy"]

    plain = accuracy("single", 1)
    for ratio in (2, 8):  # 1 is plain SGD to the bit
        assert accuracy(f"gear:split_points=hidden,speeds=1-{ratio}", 2) >= plain - 0.02


# Time and bytes

DEEP = MLPTask((8, 2), width=128, dtype=torch.float32, samples=256)
"""The bottom computes four times as much as the top, as nearly as a last layer of one output lets it."""


SLOW = Roofline(0.002)  # arithmetic takes longer than memory everywhere, so that layers add up


def fast_cluster(rate="100 GB/s"):
    return changed_cluster("ethernet-10g", topology={"link": {"latency": "0 us", "bandwidth": rate}})


def timed(text, workers, cluster):
    """Simulate on meta tensors. Return the steady-state step time, the predicted time and the record."""
    strategy = parse(text)
    model = SLOW
    training = Trainer(strategy=strategy, task=DEEP, steps=7, batch=256, evaluate=False)
    record = run(SimulatedEngine(model), training, workers, meta=True, cluster=cluster)
    ends = [max(log.steps[index].end for log in record.logs) for index in (-2, -1)]
    cost = CostModel.of(strategy).step_cost(task_workload(DEEP), Placement(cluster, workers), 256, model)
    return ends[1] - ends[0], cost.step_time, record


@pytest.mark.extended
@pytest.mark.parametrize(
    ("text", "workers"),
    [
        ("gear:speeds=1-1", 1),
        slow("gear:speeds=1-1", 2),
        slow("gear:speeds=1-4", 2),
        ("gear:speeds=4-1", 2),
        ("gear:speeds=0-2", 2),
        ("gear:speeds=1-4,workers=4-1", 5),
    ],
)
def test_cost_model_matches_simulation(text, workers):
    seconds, estimate, _ = timed(text, workers, fast_cluster())
    assert estimate == pytest.approx(seconds, rel=0.01)


@pytest.mark.parametrize(("text", "workers"), [("gear:speeds=0-3", 2), ("gear:speeds=1-3,workers=2-3", 5)])
def test_traffic_matches_cost_model(text, workers):
    """A frozen bottom gear receives no gradients, and rows go only to the workers that handle them."""
    main = StepRunner(parse(text), SequentialIntegerGradTask(), steps=3, batch=8)
    record = run(ENGINE, main, workers)
    assert sent_per_step(record, 3) == list(predicted_traffic(parse(text), SequentialIntegerGradTask(), workers))
    sent = predicted_traffic(parse("gear:speeds=1-4"), MLPTask(), 2)
    assert sent == tuple(Traffic(nbytes=BATCH * 3 * 8 + extra, messages=4) for extra in (0, 4 * LOSS_BYTES))


# Speeds


@pytest.mark.parametrize("ratio", [2, 4, 8])
@pytest.mark.parametrize("workers", [1, 2])
def test_slow_bottom_matches_reference(ratio, workers):
    task = MLPTask(momentum=0.5)
    close(weights(f"gear:speeds=1-{ratio}", task, workers), reference_loop(task, ratio))


def test_fast_bottom_matches_reference():
    task = MLPTask((2, 1), momentum=0.5)
    close(weights("gear:speeds=4-1", task), reference_loop(task, 4, slow_top=True))


@pytest.mark.extended
def test_distributed_run_equals_single_worker():
    """A gear holds back micro-batches until it has updated, as if none were in flight."""
    task = MLPTask((1, 1, 1), momentum=0.5)
    for speeds in ("4-1-2", "2-4-1", "3-1-3"):
        text = f"gear:gears=3,speeds={speeds}"
        assert same(weights(text, task, 3), weights(text, task, 1))


@pytest.mark.extended
@pytest.mark.parametrize(("workers", "counts"), [("3-2", (3, 2)), ("1-4", (1, 4)), slow("2-2", (2, 2))])
@pytest.mark.parametrize("speeds", [slow("1-1"), "1-3", "2-1"])
def test_data_parallel_gear_matches_one_worker_per_gear(workers, counts, speeds):
    task = MLPTask(momentum=0.5)
    result = weights(f"gear:speeds={speeds},workers={workers}", task, sum(counts))
    close(result, weights(f"gear:speeds={speeds}", task, 2))


def test_small_batch_reduces_microbatch_count():
    task = MLPTask()
    close(weights("gear:speeds=1-8", task, batch=4), reference_loop(task, 4, batch=4))
    for speed, due in ((3, (2, 5, 8)), (10**12, tuple(range(1, 9)))):
        assert MultiratePipelineSchedule(ranks=((0,),), speeds=(speed,)).optimizer_step_boundaries(0, 8) == due


@pytest.mark.parametrize("workers", [1, 3])
def test_tied_llama_with_padding_and_clipping_matches_plain_loop_with_three_optimizers(workers):
    recipe = Recipe.of("llama", batch=8, tie_word_embeddings=True)
    model = recipe.task().build_model(0)
    first = list(model.model.layers[0].parameters())
    tied = [model.lm_head.weight]
    last = [*model.model.layers[1:].parameters(), model.model.norm.weight]

    def update(parameters, tokens):
        for parameter in parameters:
            parameter.grad /= tokens
        torch.nn.utils.clip_grad_norm_(parameters, 0.5)
        optimizer = torch.optim.SGD(parameters, lr=0.1)
        optimizer.step()
        optimizer.zero_grad()

    for step in range(recipe.steps):
        total = 0
        for start in (8 * step, 8 * step + 4):
            loss, tokens = recipe.loss(model, recipe.collate(recipe.samples[start : start + 4]))
            (loss * tokens).backward()
            update(last, tokens)
            total += tokens
        update(first, total)
        update(tied, total)
    options = {"optimizer": lambda model: torch.optim.SGD(model.parameters(), lr=0.1), "lr_scheduler": None}
    assert_all_close(
        recipe.train("gear:split_points=model.layers.1,speeds=1-2", workers, **options), model.state_dict()
    )


# Planning


def test_default_gets_faster_with_more_workers_on_a_fast_network():
    workload = get_workload("resnet50")
    cluster = load_cluster("ethernet-100g")
    times = [
        CostModel.of(parse("gear")).step_cost(workload, Placement(cluster, n), 128, Roofline(0.1)).step_time
        for n in (1, 2, 4, 8)
    ]
    assert all(more < 0.75 * fewer for fewer, more in pairwise(times))


@pytest.mark.parametrize("cluster", ["ethernet-1g", "ethernet-100g"])
def test_default_is_within_five_percent_of_exhaustive_search(cluster):
    workload = get_workload("alexnet")
    arguments = (workload, Placement(load_cluster(cluster), 4), 256, Roofline(0.5))
    best = min(
        CostModel.of(parse(f"gear:split_points={block.modules[0]},speeds=1-{ratio},workers={workers}"))
        .step_cost(*arguments)
        .step_time
        for block, ratio, workers in product(workload.blocks[1:], (2, 4, 8), ("1-3", "2-2", "3-1"))
    )
    assert CostModel.of(parse("gear")).step_cost(*arguments).step_time <= 1.05 * best


@pytest.mark.parametrize(("workers", "batch"), [(1, 64), (2, 64), (4, 64), (4, 4)])
def test_default_speeds_are_unequal(workers, batch):
    """On this network, one large micro-batch would be faster."""
    placement = Placement(load_cluster("ethernet-1g"), workers)
    resolved = resolve_with_costs(gt.Gear(), task_workload(MLPTask()), placement, batch)
    assert resolved.speeds in ("1-2", "1-4", "1-8")


class Adapted(torch.nn.Module):
    """A frozen layer, with a trainable low-rank update if `rank` is not 0."""

    def __init__(self, rank):
        super().__init__()
        self.base = torch.nn.Linear(32, 32).requires_grad_(False)
        self.down = torch.nn.Parameter(torch.randn(32, rank) / 8, requires_grad=rank > 0)
        self.up = torch.nn.Parameter(torch.zeros(rank, 32), requires_grad=rank > 0)

    def forward(self, inputs):
        return (self.base(inputs) + inputs @ self.down @ self.up).tanh()


def partly_frozen_task(pattern):
    """Each letter is a layer: f is frozen, a has an adapter, and t is trained."""
    layers = {"f": lambda: Adapted(0), "a": lambda: Adapted(2), "t": lambda: torch.nn.Linear(32, 32)}
    return gt.Task(
        model=lambda: torch.nn.Sequential(*(layers[letter]() for letter in pattern)),
        train_data=torch.utils.data.TensorDataset(torch.randn(64, 32), torch.randn(64, 32)),
        loss=lambda model, batch: (model(batch[0]) - batch[1]).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
        split_points=[str(index) for index in range(len(pattern))],
    )


@pytest.mark.parametrize(
    ("pattern", "options", "expected"),
    [
        ("fffftt", {}, "5"),  # a frozen backbone
        ("aaffff", {}, "1"),  # LoRA below a frozen head
        ("ffaaaff", {"gears": 3}, "3+4"),
        pytest.param("ft" + "f" * 20 + "ttf", {"gears": 3, "speeds": "0-1-2"}, None, marks=pytest.mark.extended),
        pytest.param("tt" + "f" * 20 + "tt", {"gears": 4}, None, marks=pytest.mark.extended),
    ],
)
def test_every_gear_gets_trainable_weights(pattern, options, expected):
    placement = Placement(load_cluster("ethernet-100g"), 4)
    resolved = resolve_with_costs(gt.Gear(**options), task_workload(partly_frozen_task(pattern)), placement, 64, SLOW)
    bounds = [0, *map(int, resolved.split_points.split("+")), len(pattern)]
    for (start, stop), speed in zip(pairwise(bounds), resolved.speeds.split("-"), strict=True):
        assert speed == "0" or set(pattern[start:stop]) != {"f"}
    assert expected in (None, resolved.split_points)


@pytest.mark.parametrize(("pattern", "text"), [("fft", "gear"), ("faf", "gear"), ("fftt", "gear:split_points=2")])
def test_gear_without_trainable_weights_is_refused_unless_its_speed_is_zero(pattern, text):
    task = partly_frozen_task(pattern)
    arguments = (task_workload(task), Placement(CLUSTER, 2), BATCH)
    with pytest.raises(StrategyError):
        resolve_with_costs(parse(text), *arguments)
    assert resolve_with_costs(replace(parse(text), speeds="0-2"), *arguments).split_points


def test_worker_refuses_a_frozen_gear_that_no_trace_has_shown():
    with pytest.raises(GeartrainError, match="gear 1 without"):
        weights("gear:split_points=2", partly_frozen_task("fftt"))


def test_note_says_if_the_batch_limits_the_speeds():
    arguments = (task_workload(MLPTask()), Placement(load_cluster("ethernet-1g"), 2))
    strategy = gt.Gear(split_points=resolve_with_costs(gt.Gear(), *arguments, 2).split_points)
    (unlimited,) = CostModel.of(strategy).step_cost(*arguments, 2).notes
    (limited,) = CostModel.of(strategy).step_cost(*arguments, 1).notes
    assert limited.startswith(unlimited)
    assert limited != unlimited


def test_default_without_a_trace_has_unequal_speeds():
    unresolved = ENGINE.run(StepRunner(gt.Gear(), MLPTask(), steps=3, batch=BATCH), CLUSTER, workers=2)
    close(unresolved.results[0]["weights"], reference_loop(MLPTask(), 2))


def test_planning_keeps_given_options_and_round_trips():
    arguments = (task_workload(DEEP), Placement(fast_cluster(), 5), 256, SLOW)
    resolved = resolve_with_costs(parse("gear:speeds=1-4"), *arguments)
    assert str(resolved) == "gear:split_points=part1,speeds=1-4,workers=4-1"
    assert resolve_with_costs(parse(str(resolved)), *arguments) == resolved


@pytest.mark.parametrize(
    ("text", "expected_text"),
    [
        ("gear:split_points=a+b", r"split_points=a\+b"),
        ("gear:speeds=1-2-3", "1-2-3.*2 gears"),
        ("gear:speeds=0-0", "speeds=0-0"),
        ("gear:workers=0-2", "workers=0-2"),
        ("gear:gears=1", "too small"),
    ],
)
def test_invalid_options_raise(text, expected_text):
    with pytest.raises(StrategyError, match=expected_text):
        parse(text)


@pytest.mark.parametrize(
    ("text", "task", "workers", "expected_text"),
    [
        ("gear:split_points=head", MLPTask(), 2, "part1"),
        ("gear:gears=3", MLPTask(), 3, "3 stages"),
        ("gear:workers=2-2", MLPTask(), 3, "workers=2-2.*4.*3"),
    ],
)
def test_incompatible_model_or_worker_count_raises(text, task, workers, expected_text):
    with pytest.raises(StrategyError, match=expected_text):
        CostModel.of(parse(text)).step_cost(task_workload(task), Placement(CLUSTER, workers), BATCH)


@pytest.mark.parametrize("text", ["gear", "gear:workers=2-1"])
def test_nonfinite_loss_stops_all_gears(text):
    ends = {}
    workers = 3 if "workers" in text else 2
    training = Trainer(strategy=parse(text), task=MLPTask(explode=20), steps=8, batch=BATCH)

    def main(ctx):
        try:
            ends[ctx.rank] = training(ctx)
        except NonFiniteLossError as error:
            ends[ctx.rank] = error

    ENGINE.run(main, CLUSTER, workers=workers)
    top = ends.pop(workers - 1)
    assert isinstance(top, NonFiniteLossError)
    for result in ends.values():
        assert isinstance(result, NonFiniteLossError)
        assert result.step == top.step


# Real processes


@pytest.mark.extended
@pytest.mark.multi
def test_real_run_matches_simulation_and_predicted_traffic():
    """With zero compute time, the simulated top gear's last send would count towards the next step."""
    strategy = parse("gear:gears=3,speeds=1-2-4")
    task = SequentialIntegerGradTask()
    main = StepRunner(strategy, task, steps=3, batch=8)
    record = run(real_engine(), main, 3)
    simulated = run(ENGINE, main, 3)
    for actual, other in zip(record.results, simulated.results, strict=True):
        assert same(actual["weights"], other["weights"])
    assert sent_per_step(record, 3) == list(predicted_traffic(strategy, task, 3))
