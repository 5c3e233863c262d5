"""Tests of DeAR (Zhang et al., ICDCS 2023, arXiv 2302.12445), mostly on the simulated engine."""

import functools
import itertools
from dataclasses import dataclass

import pytest
import torch
from torch import nn

from geartrain.comm.collectives.p2p import as_subgroup
from geartrain.comm.collectives.ring import all_gather_in_place, reduce_scatter_in_place, ring_all_reduce
from geartrain.common.errors import NonFiniteLossError, RunError, StrategyError
from geartrain.core.task.definition import Task
from geartrain.papers.dear.cost import DeARBucketTimes, estimate_step_time
from geartrain.papers.dear.method import DeAR
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.simulator.models.workloads import get_workload
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.simulator.timing_only.task import TimingOnlyTask
from geartrain.strategies import parse
from geartrain.trainer.loop.early_stopping import StoppingTargets
from geartrain.trainer.loop.trainer import Trainer
from tests.conformance.cases import SIMULATED, real_engine
from tests.conformance.harness import CLUSTER, StepRunner, run, sent_per_step, train
from tests.conformance.tasks import CurveFitTask, InfiniteLossTask, IntegerGradTask
from tests.papers.dear.test_tuner import resnet50_step_time
from tests.papers.ps_p2p_ring.test_ps_p2p_ring import LinearStackTask, cost, simulate, step_time
from tests.tiers import matrix_case, slow


@dataclass(frozen=True)
class Deep(Task):
    """Linear layers without biases, so that a module is a tensor; the optimizer is chosen."""

    name = "deep"
    source = "made for tests"

    momentum: float = 0.0
    nesterov: bool = False
    weight_decay: float = 0.0
    adam: bool = False

    def build_model(self, seed):
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            sizes = [(3, 9), (9, 7), (7, 11), (11, 2)]
            layers = [layer for size in sizes for layer in (nn.Linear(*size, bias=False), nn.Tanh())]
            return nn.Sequential(*layers[:-1])

    def build_optimizer(self, model):
        if self.adam:
            return torch.optim.Adam(model.parameters(), lr=0.01)
        settings = {"momentum": self.momentum, "nesterov": self.nesterov, "weight_decay": self.weight_decay}
        return torch.optim.SGD(model.parameters(), lr=0.1, **settings)

    def batch_loss(self, model, batch):
        return nn.functional.mse_loss(model(batch.inputs), batch.targets)

    def evaluate(self, model):
        return {"sum": sum(float(p.detach().sum()) for p in model.parameters())}

    def batches(self, rank, num_workers, batch, seed):
        return CurveFitTask().batches(rank, num_workers, batch, seed)


def equal(left, right):
    return len(left) == len(right) and all(torch.equal(a, b) for a, b in zip(left, right, strict=True))


def weights(text, task, workers=4, **options):
    return train(SIMULATED, parse(text), task, workers, **options)[0]["weights"]


OPTIMIZERS = [
    Deep(),
    Deep(momentum=0.9),
    Deep(momentum=0.9, nesterov=True, weight_decay=0.01),
    Deep(adam=True),
]


# Equivalence with ddp


@pytest.mark.extended
@pytest.mark.parametrize(
    "task",
    [matrix_case(task, in_ci=task.nesterov or task.adam) for task in OPTIMIZERS],  # these have the most state
    ids=["plain", "momentum", "nesterov", "adam"],
)
def test_weights_equal_synchronous_with_same_reduction_order(task):
    reference = weights("ddp:bucket_size=none,exchange=ring", task, steps=6)
    assert equal(weights("dear:bucket_size=none,exchange=ring", task, steps=6), reference)
    reference = weights("ddp:bucket_size=1B,exchange=ring", task, steps=6)
    assert equal(weights("dear:modules_per_bucket=1,exchange=ring", task, steps=6), reference)


@pytest.mark.extended
@pytest.mark.parametrize("text", ["dear", "dear:modules_per_bucket=1", "dear:modules_per_bucket=2,exchange=ring"])
def test_weights_are_close_to_synchronous_with_other_reduction_order(text):
    task = Deep(momentum=0.9, weight_decay=0.01)
    for actual, other in zip(weights(text, task, steps=6), weights("ddp", task, steps=6), strict=True):
        torch.testing.assert_close(actual, other, rtol=1e-5, atol=1e-6)


def test_grouping_does_not_change_weights():
    one, *others = (
        weights(f"dear:{grouping}", Deep(momentum=0.5), 2, steps=6)
        for grouping in (
            "bucket_size=none",
            "modules_per_bucket=1",
            "modules_per_bucket=3",
            "bucket_size=300B",
            "exchange=ring",
        )
    )
    assert all(equal(one, other) for other in others)


# Reduce-scatter and all-gather


@pytest.mark.parametrize("numel", [1, 4, 5, 31])
def test_reduce_scatter_plus_all_gather_equals_all_reduce(numel):
    def main(ctx):
        flat = torch.randn(numel, generator=torch.Generator().manual_seed(ctx.rank))
        other = flat.clone()
        reduce_scatter_in_place(flat, as_subgroup(ctx.workers), 1)
        all_gather_in_place(flat, as_subgroup(ctx.workers), 1)
        ring_all_reduce(other, ctx.workers)
        return torch.equal(flat, other)

    assert all(SIMULATED.run(main, CLUSTER, workers=4).results)


@pytest.mark.extended
@pytest.mark.parametrize("text", [slow("dear:modules_per_bucket=1"), "dear:modules_per_bucket=1,exchange=ring"])
def test_indivisible_sizes_match_synchronous(text):
    """27, 63, 77 and 22 elements on 5 workers."""
    assert equal(weights(text, IntegerGradTask(), 5, batch=16), weights("ddp", IntegerGradTask(), 5, batch=16))
    for actual, other in zip(weights(text, Deep(), 5), weights("ddp", Deep(), 5), strict=True):
        torch.testing.assert_close(actual, other, rtol=1e-5, atol=1e-6)


# Traffic


@pytest.mark.parametrize("workers", [2, 3, 5])
def test_traffic_equals_all_reduce_plus_padding(workers):
    task = Deep()
    steps = 3

    def sent(text):
        record = run(SIMULATED, StepRunner(parse(text), task, steps, 2 * workers), workers)
        return [traffic.nbytes for traffic in sent_per_step(record, steps, 1)]

    ring = sent("ddp:bucket_size=1B,exchange=ring")
    assert sent("dear:modules_per_bucket=1,exchange=ring") == ring
    groups = 4
    padding = 4 * workers
    for actual, other in zip(sent("dear:modules_per_bucket=1"), ring, strict=True):
        # A ring's chunk can differ from the mean size by one element, which is within the allowance for padding.
        assert abs(actual - other) < 2 * groups * padding
    assert sum(ring) <= sum(sent("dear:modules_per_bucket=1")) < sum(ring) + 2 * groups * padding * workers


@pytest.mark.parametrize("workers", [2, 3, 5])
@pytest.mark.parametrize(
    "text", ["dear:modules_per_bucket=1", "dear:bucket_size=300B", "dear:modules_per_bucket=3,exchange=ring"]
)
def test_traffic_matches_cost_model(text, workers):
    strategy = parse(text)
    task = Deep()
    record = run(SIMULATED, StepRunner(strategy, task, 3, 2 * workers), workers)
    expected = CostModel.of(strategy).step_cost(task_workload(task), Placement(CLUSTER, workers), 2 * workers).sent
    assert sent_per_step(record, 3, 1) == list(expected)


# Deferred updates


@pytest.mark.parametrize("text", ["dear:modules_per_bucket=1", "dear:modules_per_bucket=2,exchange=ring"])
def test_last_update_is_pending_until_applied(text):
    steps = 4
    task = Deep(momentum=0.9)

    def main(ctx):
        worker = parse(text).bind(ctx, task)
        batches = task.batches(ctx.rank, ctx.num_workers, 8, seed=3)
        for _ in range(steps):
            worker.step(batches)
        behind = [p.detach().clone() for p in worker.model.parameters()]
        worker.apply_pending_updates()
        current = [p.detach().clone() for p in worker.model.parameters()]
        worker.finish()
        again = [p.detach().clone() for p in worker.model.parameters()]
        worker.close()
        return behind, current, again

    behind, current, again = SIMULATED.run(main, CLUSTER, workers=2).results[0]
    assert equal(behind, weights("ddp", task, 2, steps=steps - 1))
    assert equal(current, weights("ddp", task, 2, steps=steps))
    assert equal(again, current)


# Speedup


def grouped(all_reduces, gathered):
    """Return one-layer groups that spend the fraction `gathered` of each all-reduce in the all-gather."""
    count = len(all_reduces)
    return DeARBucketTimes(
        layers=[[k] for k in range(count)],
        reduce_scatter_seconds=[(1 - gathered) * seconds for seconds in all_reduces],
        all_gather_seconds=[gathered * seconds for seconds in all_reduces],
        optimizer_seconds=[0.0] * count,
    )


@pytest.mark.parametrize("count", [1, 2, 5, 40])
@pytest.mark.parametrize("seconds", [0.0, 0.1, 1.0, 2.0, 3.0, 4.0, 10.0])
def test_splitting_equal_groups_is_never_slower(count, seconds):
    forward = [1.0] * count
    backward = [2.0] * count
    actual = estimate_step_time(forward, backward, grouped([seconds] * count, 0.5))
    wfbp_seconds = estimate_step_time(forward, backward, grouped([seconds] * count, 0.0))
    rounding = 1e-9
    assert 3 * count <= actual <= wfbp_seconds + rounding and wfbp_seconds <= 1.25 * actual + rounding
    assert seconds or actual == 3 * count
    if count > 1:  # at least the first group's halves are exposed
        assert actual >= 3 * count + seconds - 1e-9
    half = count * seconds / 2
    assert actual >= max(count, half) + max(2 * count, half) - 1e-9  # as if transfers could be split at will


def test_splitting_unequal_groups_can_be_slower():
    """The speedup needs equal groups. Here all gradients are in the last layer, like a large classifier.

    Backward would hide its all-reduce, but the preceding forward is too short to hide its all-gather.
    """
    forward = [1.0, 0.1]
    backward = [2.0, 0.2]
    split = estimate_step_time(forward, backward, grouped([0.0, 2.0], 0.5))
    assert split == pytest.approx(3.3)
    forward = [0.1, 1.0]
    backward = [2.0, 0.2]
    split, together = (estimate_step_time(forward, backward, grouped([0.0, 2.0], share)) for share in (0.5, 0.0))
    assert (split, together) == (pytest.approx(4.2), pytest.approx(3.3))


# Bucket size


def test_best_bucket_size_is_interior_and_grows_with_latency():
    sizes = [1e6 * 10 ** (k / 5) for k in range(11)]
    best = []
    for latency in ("0 s", "5 us", "56 us"):
        times = [resnet50_step_time(size, latency) for size in sizes]
        best.append(sizes[times.index(min(times))])
    assert best == sorted(best) and best[0] < best[-1]
    assert min(times[0], times[-1]) > 1.02 * min(times)


# Tuning; unit tests of the tuner are in test_tuner.py


@pytest.mark.extended
def test_tuning_finds_near_optimal_bucket_size():
    workload = get_workload("resnet50")
    workers = 2
    cluster = load_cluster("ethernet-10g")
    link = cluster.topology.link.model_copy(update={"latency": 6e-3})
    cluster = cluster.model_copy(update={"topology": cluster.topology.model_copy(update={"link": link})})
    place = Placement(cluster, workers)
    chosen = []

    def main(ctx):
        worker = DeAR(tune=True).bind(ctx, TimingOnlyTask(workload))
        batches = TimingOnlyTask(workload).batches(ctx.rank, ctx.num_workers, 128, seed=0)
        for _ in range(57):
            begin = ctx.clock.now()
            worker.step(batches)
            seconds = ctx.clock.now() - begin
        chosen.append(worker.state_dict()["hooks"]["tuner"]["value"])
        worker.finish()
        worker.close()
        return seconds

    record = SimulatedEngine(DEFAULT_COMPUTE).run(main, cluster, workers=workers, meta=True)
    assert len(set(chosen)) == 1  # worker 0's choice holds for all
    grid = [round(1e6 * 10 ** (k / 10)) for k in range(21)]
    times = [CostModel.of(DeAR(bucket_size=size)).step_cost(workload, place, 128).step_time for size in grid]
    assert max(times) > 1.2 * min(times)
    assert record.results[0] <= 1.03 * min(times)


# Cost model


@pytest.mark.extended
@pytest.mark.parametrize("text", ["dear", "dear:bucket_size=5MB", "dear:bucket_size=none"])
@pytest.mark.parametrize("cluster", [slow("ethernet-10g"), "ethernet-100g"])
def test_cost_model_matches_simulation(text, cluster):
    """There is no contention and all sizes divide evenly, so only queueing has to be modeled."""
    strategy = parse(text)
    workload = get_workload("resnet50")
    training = Trainer(strategy=strategy, task=TimingOnlyTask(workload), steps=4, batch=256)
    record = SimulatedEngine(DEFAULT_COMPUTE).run(training, load_cluster(cluster), workers=8, meta=True)
    expected = CostModel.of(strategy).step_cost(workload, Placement(load_cluster(cluster), 8), 256)
    assert step_time(record) == pytest.approx(expected.step_time, rel=1e-9)


@pytest.mark.parametrize(
    "text", ["dear:modules_per_bucket=1", "dear:modules_per_bucket=3,exchange=ring", "dear:bucket_size=600kB"]
)
def test_cost_model_matches_simulation_of_real_task(text):
    task = LinearStackTask()
    workers = 4
    batch = 4 * 16_384
    simulated = step_time(simulate(text, workers, task, batch=batch, compute=DEFAULT_COMPUTE, steps=4))
    assert simulated == pytest.approx(cost(text, workers, task, batch).step_time, rel=1e-2)


# Evaluation, checkpoints, non-finite losses and tuning during a run


@pytest.mark.parametrize("text", ["dear:modules_per_bucket=1", "dear:modules_per_bucket=1,exchange=ring"])
def test_mid_run_evaluation_sees_updated_weights_without_side_effects(text):
    def results(strategy, targets=None):
        training = Trainer(strategy=parse(strategy), task=Deep(momentum=0.9), steps=5, batch=8, targets=targets)
        return SIMULATED.run(training, CLUSTER, workers=2).results[0]

    every = StoppingTargets(evaluate_every=2)
    evaluated = results(text, every)
    plain = results(text)
    reference = results("ddp", every)
    assert evaluated.evaluations == reference.evaluations and len(evaluated.evaluations) == 2
    assert evaluated.losses == plain.losses == reference.losses
    assert evaluated.metrics == plain.metrics == reference.metrics


@pytest.mark.parametrize("engine", [SIMULATED, pytest.param(None, marks=pytest.mark.multi)], ids=["simulated", "real"])
def test_nonfinite_loss_stops_other_workers_one_step_later(engine):
    training = Trainer(
        strategy=parse("dear:modules_per_bucket=1"), task=InfiniteLossTask(rank=1, step=2), steps=6, batch=6
    )
    if engine is None:
        with pytest.raises(NonFiniteLossError) as caught:
            real_engine().run(training, CLUSTER, workers=3)
        assert (caught.value.rank, caught.value.step) == (1, 2)
        return
    ends = {}

    def main(ctx):
        try:
            ends[ctx.rank] = training(ctx)
        except NonFiniteLossError as error:
            ends[ctx.rank] = error

    engine.run(main, CLUSTER, workers=3)
    assert (ends[1].rank, ends[1].step) == (1, 2)
    assert ends[0].nonfinite_step == ends[2].nonfinite_step == 3


def test_regrouping_while_training_keeps_the_optimizer_and_the_weights():
    """Fifty-seven steps: tuning tries all its thresholds, and ends."""
    task = Deep(momentum=0.9)
    tuned = weights("dear:bucket_size=1MB,tune=true", task, 2, steps=57)
    assert equal(tuned, weights("ddp", task, 2, steps=57))


# Models whose modules do not run in order, or not by themselves


class OutOfOrderModel(nn.Module):
    """Modules in another order than registered, one twice, one never, and a list that never runs by itself."""

    def __init__(self, sometimes=False):
        super().__init__()
        self.last = nn.Linear(3, 2, bias=False)
        self.never = nn.Linear(3, 3)
        self.first = nn.Linear(3, 3)
        self.factors = nn.ParameterList([nn.Parameter(torch.ones(3)), nn.Parameter(torch.ones(3))])
        self.attention = nn.MultiheadAttention(3, 1, batch_first=True)
        self.sometimes = sometimes
        self.calls = 0

    def forward(self, inputs):
        hidden = self.first(self.first(inputs).tanh())
        if not self.sometimes or self.calls:
            hidden = hidden + self.factors[0]  # keeps nothing for backward, which would notice
        self.calls += 1
        hidden = hidden + self.attention(hidden[:, None], hidden[:, None], hidden[:, None])[0][:, 0]
        return self.last(hidden)


class OutOfOrderTask(Deep):
    """Task that trains `OutOfOrderModel`."""

    def __init__(self, sometimes=False):
        super().__init__(momentum=0.9)
        object.__setattr__(self, "sometimes", sometimes)

    def build_model(self, seed):
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            return OutOfOrderModel(self.sometimes)


@pytest.mark.parametrize(
    "text", ["dear:modules_per_bucket=1", "dear:modules_per_bucket=2", "dear:modules_per_bucket=1,exchange=ring"]
)
def test_reordered_reused_and_unused_modules_match_synchronous(text):
    assert equal(weights(text, OutOfOrderTask(), 2, steps=5), weights("ddp", OutOfOrderTask(), 2, steps=5))


def test_reading_parameter_with_pending_update_raises():
    with pytest.raises(RunError, match=r"factors\.0.*pending"):
        train(SIMULATED, parse("dear:modules_per_bucket=1"), OutOfOrderTask(sometimes=True), 2, steps=3)


def test_no_hook_is_left_on_a_module():
    def main(ctx):
        worker = parse("dear:modules_per_bucket=1").bind(ctx, OutOfOrderTask())
        batches = worker_batches(ctx)
        worker.step(batches)
        hooked = sum(len(module._forward_pre_hooks) for module in worker.model.modules())
        worker.finish()
        worker.close()
        return hooked, sum(len(module._forward_pre_hooks) for module in worker.model.modules())

    worker_batches = functools.partial(lambda ctx: Deep().batches(ctx.rank, ctx.num_workers, 8, 3))
    for hooked, left in SIMULATED.run(main, CLUSTER, workers=2).results:
        # first, never, last and the attention own parameters; its projection and the list do not run by themselves
        assert hooked >= 4 and left == 0


# Options


@pytest.mark.parametrize(
    ("text", "pattern"),
    [
        ("dear:modules_per_bucket=2,bucket_size=1MB", "modules_per_bucket=2"),
        ("dear:modules_per_bucket=2,tune=true", "modules_per_bucket=2"),
        ("dear:bucket_size=none,tune=true", "100 MB"),
        ("dear:bucket_size=200MB,tune=true", "100 MB"),
        ("dear:modules_per_bucket=0", "modules_per_bucket=0"),
    ],
)
def test_conflicting_options_raise(text, pattern):
    with pytest.raises(StrategyError, match=pattern):
        parse(text)


def test_lbfgs_raises():
    class Whole(Deep):
        def build_optimizer(self, model):
            return torch.optim.LBFGS(model.parameters())

    with pytest.raises(StrategyError, match="LBFGS"):
        train(SIMULATED, parse("dear"), Whole(), 2, steps=1)


@pytest.mark.extended
@pytest.mark.multi
def test_real_ring_traffic_matches_cost_model():
    """Compare totals, since on a real clock background messages cannot be attributed to a step."""
    strategy = parse("dear:modules_per_bucket=1,exchange=ring")
    task = Deep()
    steps = 3
    record = run(real_engine(), StepRunner(strategy, task, steps, 6), 3)
    assert equal(record.results[0]["weights"], weights(str(strategy), task, 3, steps=steps, batch=6))
    expected = CostModel.of(strategy).step_cost(task_workload(task), Placement(CLUSTER, 3), 6).sent
    for log, traffic in itertools.zip_longest(record.logs, expected):
        messages = [op for op in log.ops if op.task_name == "dear"]
        assert sum(op.nbytes for op in messages) == steps * traffic.nbytes
        assert sum(op.messages for op in messages) == steps * traffic.messages
