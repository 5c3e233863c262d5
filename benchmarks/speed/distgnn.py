"""DistGNN on `packages-graph`: speed against PyTorch Geometric, and memory per rank."""

from dataclasses import dataclass

import psutil
import torch
from torch.nn import functional as F

import geartrain as gt
from benchmarks.common.results import Header
from benchmarks.common.timing import format_ms, median_time
from geartrain.core.task.pickling import CloudpickleMixin
from geartrain.papers.distgnn.partition import partition_graph
from geartrain.papers.shared.graph.networks import import_graph_library
from geartrain.runtime.real.engine import RealEngine
from geartrain.tasks.registry import get_task


@dataclass
class MeasuredRank(CloudpickleMixin):
    """Returns a rank's wall and CPU seconds per step, and its peak tensor bytes and resident bytes."""

    strategy: gt.Strategy
    task: gt.Task
    steps: int

    def __call__(self, ctx):
        worker = self.strategy.bind(ctx, self.task)
        wall, cpu = median_time(lambda: worker.step(None), self.steps)
        resident = psutil.Process().memory_info().rss
        with torch.profiler.profile(profile_memory=True) as profile:
            worker.step(None)
        events = sorted(profile.profiler.kineto_results.events(), key=lambda event: event.start_ns())
        peak = torch.tensor([event.nbytes() for event in events if event.name() == "[memory]"]).cumsum(0).max().item()
        features = worker.partition.features
        held = [features.indices(), features.values(), *vars(worker.partition).values()]
        return (
            wall,
            cpu,
            peak + sum(tensor.nbytes for tensor in held if torch.is_tensor(tensor) and not tensor.is_sparse),
            resident,
        )


def run_real_ranks(task, workers, steps, partitioner="libra"):
    """Return the largest value over the ranks of each measurement of `MeasuredRank`."""
    strategy = gt.DistGNN(partitioner=partitioner)
    strategy.check_task(task, workers)
    record = RealEngine(isolated=True).run(MeasuredRank(strategy, task, steps), workers=workers)
    return tuple(map(max, zip(*record.results, strict=True)))


def time_pyg(graph, adjacency, steps):
    model = import_graph_library().nn.GCN(graph.features.shape[1], 64, 2, 58, cached=True)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)

    def step():
        optimizer.zero_grad()
        F.cross_entropy(model(graph.features, adjacency)[graph.train_mask], graph.labels[graph.train_mask]).backward()
        optimizer.step()

    return median_time(step, steps)


def speed(quick):
    task = get_task("packages-graph")
    graph = task.graph_source.load()
    steps = 1 if quick else 12
    csr = import_graph_library().utils.to_torch_csr_tensor(graph.edge_index, size=graph.num_nodes)
    yield Header("", "CPU time of the busiest rank", "elapsed")
    for label, adjacency in (("`edge_index`", graph.edge_index), ("CSR adjacency", csr)):
        wall, cpu = time_pyg(graph, adjacency, steps)
        yield f"PyTorch Geometric, {label}", format_ms(cpu), format_ms(wall)
    runs = {"one worker": (1, "libra"), "two workers, Libra": (2, "libra"), "two workers, METIS": (2, "metis")}
    for label, (workers, partitioner) in list(runs.items())[: 1 if quick else None]:
        wall, cpu, _, _ = run_real_ranks(task, workers, steps, partitioner)
        yield f"`distgnn`, {label}", format_ms(cpu), format_ms(wall)


def memory(quick):
    task = get_task("packages-graph")
    graph = task.graph_source.load()
    yield Header(
        "ranks",
        "partition and peak tensors of a step",
        "whole process, with libraries",
        "replicas per node",
        "with METIS",
    )
    for workers in (1,) if quick else (1, 2, 4, 8):
        _, _, tensors, resident = run_real_ranks(task, workers, 1)
        nodes = [sum(part.num_nodes for part in partition_graph(graph, workers, name)) for name in ("libra", "metis")]
        replicas = (f"{count / graph.num_nodes:.2f}" for count in nodes)
        yield workers, f"{tensors / 1e6:.0f} MB", f"{resident / 1e6:.0f} MB", *replicas
