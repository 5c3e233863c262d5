"""What the experiments on graph neural networks share: their graph, and timing steps that depend on its edges."""

from __future__ import annotations

from typing import Any

from geartrain.common.number_format import format_workers
from geartrain.core.strategy import Strategy
from geartrain.core.task.definition import Task
from geartrain.core.trace.time_breakdown import StepBreakdown, compute_run_time_breakdown
from geartrain.papers.shared.graph.debian_packages import load_packages_graph
from geartrain.papers.shared.lab import Lab
from geartrain.simulator.cluster import Cluster
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.trainer.loop.trainer import Trainer

_SHORT_NUM_NODES = 500


def package_graph(lab: Lab) -> dict[str, Any]:
    """Return the graph of `packages-graph`, or its first nodes for the short form."""
    graph = load_packages_graph()
    if lab.length != "short":
        return graph
    edges = graph.pop("edge_index")
    subgraph = {name: values[:_SHORT_NUM_NODES] for name, values in graph.items()}
    subgraph["edge_index"] = edges[:, (edges < _SHORT_NUM_NODES).all(0)]
    return subgraph


def simulate_graph_steps(
    lab: Lab,
    task: Task,
    strategy: Strategy,
    cluster: Cluster,
    workers: int,
    *,
    batch_per_worker: int = 1024,
    warmup: int = 1,
    steps: int = 1,
) -> list[StepBreakdown]:
    """Train without evaluation on simulated workers, and return every worker's `steps` steps after the warm-up."""
    trainer = Trainer(
        strategy=strategy, task=task, steps=warmup + steps, batch=batch_per_worker * workers, evaluate=False
    )
    with lab.stage(f"timing {strategy} on {format_workers(workers)}"):
        record = SimulatedEngine(DEFAULT_COMPUTE).run(trainer, cluster, workers=workers)
    timed: list[StepBreakdown] = []
    for rank in compute_run_time_breakdown(record).ranks:
        timed.extend(rank.steps[warmup:])
    return timed
