"""`inter_op` against eager PyTorch, and its scheduler against exhaustive search and counts from the architectures."""

import itertools
import random
from graphlib import TopologicalSorter
from queue import SimpleQueue
from threading import Thread
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import geartrain as gt
from geartrain.common.errors import StrategyError
from geartrain.papers.interop_conv.graph_runners import (
    CudaStreamGraphRunner,
    GraphExecution,
    ThreadedGraphRunner,
)
from geartrain.papers.interop_conv.kernel_scheduling import (
    KernelResourceUsage,
    critical_path_lengths,
    fastest_algorithm_per_kernel,
    schedule_kernels,
    schedule_makespan,
    select_algorithms_for_concurrency,
)
from geartrain.papers.interop_conv.operator_graph import record_operators
from geartrain.papers.interop_conv.step_capture import record_training_step
from geartrain.tasks.models.googlenet import Inception, googlenet
from geartrain.tasks.models.resnet import Bottleneck, resnet50
from tests.tiers import slow

THREAD_CONTEXT = SimpleNamespace(
    queue=SimpleQueue, spawn=lambda run, _, daemon: Thread(target=run, daemon=daemon).start()
)


class OrderSensitiveNet(nn.Module):
    """Has branches that share a batch norm and the random generator, and writes through a view."""

    def __init__(self):
        super().__init__()
        self.stem, self.left, self.right = (nn.Conv2d(2, 2, 3, padding=1) for _ in range(3))
        self.norm = nn.BatchNorm2d(2)
        self.unused = nn.Linear(1, 1)
        self.count = 0

    def forward(self, images):
        features = self.stem(images).relu_()
        left, right = (F.dropout(self.norm(conv(features))) for conv in (self.left, self.right))
        before_write = left + torch.tensor(1.0).add_(1)
        left[:, 0].mul_(3)
        return (before_write * left + right).mean((2, 3))


def make_task(forward=lambda model, images: model(images), **options):
    images = torch.randn(16, 2, 5, 5, generator=torch.Generator().manual_seed(0))
    return gt.Task(
        model=OrderSensitiveNet,
        train_data=[(image, index % 2) for index, image in enumerate(images)],
        loss=lambda model, batch: F.cross_entropy(forward(model, batch[0]), batch[1]),
        optimizer=lambda model: torch.optim.Adam(model.parameters()),
        **options,
    )


def random_schedule(graph, rng):
    demands = [KernelResourceUsage(rng.random() ** 8) for _ in graph.operators]
    return schedule_kernels([op.dependencies for op in graph.operators], demands, streams=3)


def run_in_random_order(execution, rng):
    sorter = TopologicalSorter({i: op.dependencies for i, op in enumerate(execution.graph.operators)})
    ready = []
    sorter.prepare()
    while ready := [*ready, *sorter.get_ready()]:
        index = ready.pop(rng.randrange(len(ready)))
        execution.run_operator(index)
        sorter.done(index)


def assert_replays_equal_eager(run, device="cpu", tolerance=0):
    task = make_task()
    model = task.build_model(0).to(device)
    reference = task.build_model(0).to(device)
    batches = task.batches(0, 1, 4, 0)
    graph = record_training_step(task, model, batches.take().to(device))
    for seed in range(20):
        batch = batches.take().to(device)
        execution = GraphExecution(graph, batch.tensors())
        torch.manual_seed(seed)
        run(execution, random.Random(seed))
        torch.manual_seed(seed)
        reference.zero_grad()
        loss = F.cross_entropy(reference(batch.inputs), batch.targets)
        loss.backward()
        expected = (loss, None, [p.grad for p in reference.parameters()], reference.state_dict())
        torch.testing.assert_close((*execution.outputs(), model.state_dict()), expected, rtol=tolerance, atol=tolerance)


def test_any_valid_order_equals_eager_bitwise():
    assert_replays_equal_eager(run_in_random_order)


def test_threads_equal_eager_bitwise():
    streams = ThreadedGraphRunner(THREAD_CONTEXT, 3)
    assert_replays_equal_eager(lambda execution, rng: streams.run(execution, random_schedule(execution.graph, rng)))


class DeferredStream:
    """A CUDA stream's ordering rules: tracks the operators that are certain to finish before its next one starts."""

    current = None

    def __init__(self, device=None):
        self.finished = set()

    def __enter__(self):
        DeferredStream.current = self

    def __exit__(self, *error):
        DeferredStream.current = None

    def record_event(self):
        return set(self.finished)

    def wait_event(self, event):
        self.finished |= event

    def wait_stream(self, other):
        self.finished |= other.finished


def test_cuda_events_cover_every_dependency(monkeypatch):
    """Uses real streams if there is a GPU, and otherwise a model of their ordering rules."""
    if torch.cuda.is_available():
        streams = CudaStreamGraphRunner(torch.device("cuda"), 3)
        assert_replays_equal_eager(lambda run, rng: streams.run(run, random_schedule(run.graph, rng)), "cuda", 1e-4)
        return

    class CheckedExecution(GraphExecution):
        def run_operator(self, index):
            assert self.graph.operators[index].dependencies <= DeferredStream.current.finished
            DeferredStream.current.finished.add(index)
            super().run_operator(index)

    task = make_task()
    caller = DeferredStream()
    graph = record_training_step(task, task.build_model(0), task.example_batch(4))
    monkeypatch.setattr(torch, "Stream", DeferredStream)
    monkeypatch.setattr(torch.accelerator, "current_stream", lambda: caller)
    execution = CheckedExecution(graph, task.example_batch(4).tensors())
    CudaStreamGraphRunner(torch.device("cuda"), 3).run(execution, random_schedule(graph, random.Random(0)))
    assert len(caller.finished) == len(graph.operators)


def test_failed_operator_stops_all_threads():
    table = torch.ones(2)
    first = torch.tensor([0])
    second = torch.tensor([1])
    graph = record_operators(lambda: table[first] + table[second], [first, second])
    streams = ThreadedGraphRunner(THREAD_CONTEXT, 3)
    schedule = random_schedule(graph, random.Random(0))
    for inputs in ([first + 9, second], [first, second + 9]):
        with pytest.raises(IndexError):
            streams.run(GraphExecution(graph, inputs), schedule)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("engine", "autocast"),
    [
        slow("simulated", None),
        ("simulated", torch.bfloat16),
        pytest.param("real", None, marks=[pytest.mark.multi, pytest.mark.extended]),
    ],
)
def test_resumed_training_equals_ddp_bitwise(engine, autocast, tmp_path):
    task = make_task(autocast=autocast)
    options = {"workers": 2, "batch": 8, "engine": engine, "cluster": "local" if engine == "real" else "dgx-a100"}
    gt.train(task, strategy="inter_op", steps=2, out=tmp_path, **options)
    result = gt.train(task, strategy="inter_op", steps=5, out=tmp_path, resume=True, **options)
    expected = gt.train(task, strategy="ddp", steps=5, **options)
    torch.testing.assert_close(result.model.state_dict(), expected.model.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("forward", "reason"),
    [
        (lambda model, x: model(x if x.sum() > 0 else -x), "aten"),
        (lambda model, x: model(x - x[x > 0].mean()), "aten"),
        (lambda model, x: model(torch.tensor(x.tolist())), "tolist"),
        (lambda model, x: model(x * random.random()), "random state"),
        (lambda model, x: setattr(model, "count", model.count + 1) or model(x), "model.count"),
        (lambda model, x: checkpoint(model, x, use_reentrant=False), "replayed step"),
    ],
)
def test_dynamic_model_is_rejected(forward, reason):
    with pytest.raises(StrategyError, match=reason):
        gt.InterOp().check_task(make_task(forward), 1)


def resnet50_with_stride_in_first_convolution():
    model = resnet50()
    for block in model.modules():
        if isinstance(block, Bottleneck):
            block.conv1.stride = block.conv2.stride
            block.conv2.stride = (1, 1)
    return model


def analyze_convolutions(make_model, backward):
    """Return each operator's dependencies, and its billions of multiply-adds if it is a convolution."""
    with torch.device("meta"):
        model = make_model()
        images = torch.empty(1, 3, 224, 224, requires_grad=True)
    operators = gt.analyze_operators(model, images, backward=backward).graph.operators
    return [op.dependencies for op in operators], [op.cost.flop / 2e9 * ("conv" in op.cost.name) for op in operators]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("make_model", "count", "levels", "work", "span", "training_ratio"),
    [(googlenet, 57, 21, 1.582, 1.212, 1.96), (resnet50_with_stride_in_first_convolution, 53, 49, 3.856, 3.496, 1.65)],
)
def test_work_and_span_match_the_architecture(make_model, count, levels, work, span, training_ratio):
    dependencies, macs = analyze_convolutions(make_model, backward=False)
    is_conv = list(map(bool, macs))
    assert (sum(is_conv), max(critical_path_lengths(dependencies, is_conv))) == (count, levels)
    assert (sum(macs), max(critical_path_lengths(dependencies, macs))) == pytest.approx((work, span), abs=1e-3)
    dependencies, macs = analyze_convolutions(make_model, backward=True)
    assert sum(macs) / max(critical_path_lengths(dependencies, macs)) == pytest.approx(training_ratio, abs=0.01)


def test_chain_gains_nothing_in_forward():
    chain = nn.Sequential(nn.Conv2d(4, 4, 3), nn.ReLU(inplace=True), nn.Conv2d(4, 4, 3))
    analysis = gt.analyze_operators(chain, torch.empty(1, 4, 9, 9), backward=False)
    assert (analysis.span, analysis.seconds) == pytest.approx((analysis.work, analysis.work))


def test_estimated_gain_shrinks_as_kernels_fill_the_gpu():
    block = Inception(192, (64, 96, 128, 16, 32, 32))
    small, large = (gt.analyze_operators(block, torch.empty(size, 192, 28, 28, device="meta")) for size in (1, 256))
    assert small.work / small.seconds > 1.1 and large.work / large.seconds < 1.01


@pytest.mark.parametrize(("max_workspace", "algorithm"), [(0, "gemm"), (2**33, "winograd")])
def test_workspace_limit_decides_convolution_algorithm(max_workspace, algorithm):
    conv = nn.Conv2d(256, 256, 3, padding=1)
    images = torch.empty(8, 256, 16, 16)
    analysis = gt.analyze_operators(conv, images, backward=False, max_workspace=max_workspace)
    assert [kernel.demand.algorithm for kernel in analysis.schedule] == [algorithm]


@pytest.mark.parametrize(
    ("first", "second", "occupancy", "seconds"),
    [((0.1, 0.1), (0.1, 0.1), 1.0, 2.0), ((0.5, 0.5), (0.5, 0.5), 0.5, 1.0), ((0.9, 0.2), (0.2, 0.9), 0.5, 1.1)],
)
def test_two_kernels_share_the_device(first, second, occupancy, seconds):
    demands = [KernelResourceUsage(1.0, (*utilization, 0), occupancy) for utilization in (first, second)]
    assert schedule_makespan(schedule_kernels([(), ()], demands, 2)) == pytest.approx(seconds)


def test_joint_selection_prefers_slower_algorithms_that_fit_together():
    options = [KernelResourceUsage(1.0, occupancy=1.0), KernelResourceUsage(1.2, occupancy=0.5)]
    assert schedule_makespan(select_algorithms_for_concurrency([(), ()], [options, options], 2, 0)) == pytest.approx(
        1.2
    )


def random_dependencies(rng, size):
    return [{earlier for earlier in range(index) if rng.random() < 0.25} for index in range(size)]


@pytest.mark.parametrize("max_workspace", [0, 5, 8])
def test_joint_schedule_is_valid_and_no_slower_than_fastest_algorithms(max_workspace):
    for rng in map(random.Random, range(10)):
        dependencies = random_dependencies(rng, 10)
        candidates = [
            [
                KernelResourceUsage(rng.random(), (rng.random(), rng.random(), 0), rng.random(), size)
                for size in (0, 3, 5)
            ]
            for _ in dependencies
        ]
        schedule = select_algorithms_for_concurrency(dependencies, candidates, 3, max_workspace)
        ends = {kernel.index: kernel.end for kernel in schedule}
        assert len(ends) == len(dependencies)
        for kernel in schedule:
            running = [other for other in schedule if other.start <= kernel.start < other.end]
            assert all(ends[earlier] <= kernel.start for earlier in dependencies[kernel.index])
            assert len({other.stream for other in running}) == len(running) <= 3
            assert sum(other.demand.workspace for other in running) <= max_workspace
            assert sum(other.demand.occupancy for other in running) <= 1
        fastest = fastest_algorithm_per_kernel(candidates, max_workspace)
        durations = [demand.seconds for demand in fastest]
        separately = schedule_makespan(schedule_kernels(dependencies, fastest, 3, max_workspace))
        span = max(critical_path_lengths(dependencies, durations))
        assert span - 1e-9 <= schedule_makespan(schedule) <= separately <= sum(durations) + 1e-9


def seconds_in_order(order, dependencies, durations, streams):
    free = [0.0] * streams
    ends = {}
    for index in order:
        if not dependencies[index] <= ends.keys():
            return float("inf")
        ends[index] = max([free[0], *map(ends.get, dependencies[index])]) + durations[index]
        free = sorted([*free[1:], ends[index]])
    return free[-1]


@pytest.mark.parametrize("streams", [2, 3])
def test_list_schedule_is_within_grahams_bound_of_the_optimum(streams):
    for rng in map(random.Random, range(5)):
        dependencies = random_dependencies(rng, 8)
        durations = [rng.random() for _ in range(8)]
        optimum = min(
            seconds_in_order(order, dependencies, durations, streams) for order in itertools.permutations(range(8))
        )
        seconds = schedule_makespan(schedule_kernels(dependencies, list(map(KernelResourceUsage, durations)), streams))
        assert optimum - 1e-9 <= seconds <= (2 - 1 / streams) * optimum


@pytest.mark.parametrize("counts_items", [False, True])
def test_unequal_batches_with_ignored_labels_equal_plain_loop(counts_items):
    def loss(model, batch):
        mean = F.cross_entropy(model(batch[0]), batch[1])
        return (mean, (batch[1] != -100).sum()) if counts_items else mean

    labels = [0, 1, -100, 1, 0, 1, -100, -100] if counts_items else [0, 1] * 4
    task = gt.Task(
        model=lambda: nn.Linear(8, 2),
        train_data=list(zip(torch.eye(8), labels, strict=True)),
        loss=loss,
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.5),
        shuffle=False,
    )
    report = gt.check_strategies(task, strategies="inter_op", workers=3, batch=8, steps=2)
    assert report.status == "passed", str(report)


def test_loss_that_counts_steps_for_a_warm_up_is_rejected():
    progress = {"step": 0}

    def loss(model, inputs):
        progress["step"] += 1
        return model(inputs).mean() * (2 if progress["step"] > 100 else 1)

    task = gt.Task(
        model=lambda: nn.Linear(2, 1),
        train_data=list(torch.ones(8, 2)),
        loss=loss,
        optimizer=lambda model: torch.optim.SGD(model.parameters()),
    )
    with pytest.raises(StrategyError, match="variable progress"):
        gt.InterOp().check_task(task, 1)
