"""DistGNN's scaling to 128 CPU sockets, and the accuracy of its three ways to exchange aggregates.

Steps depend on the edges, so they cannot be simulated without a graph, and the paper's does not fit here. We time the
package graph on hardware that is slower by the ratio of the two graphs' sizes.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from statistics import fmean

import torch

from geartrain.papers.distgnn.cache_blocking import BlockedSum
from geartrain.papers.distgnn.method import DistGNN
from geartrain.papers.shared.cpu_clusters import cpu_cluster
from geartrain.papers.shared.estimates import ratio, unmeasured
from geartrain.papers.shared.findings import Findings
from geartrain.papers.shared.graph.message_passing import NeighborSum
from geartrain.papers.shared.graph.networks import import_graph_library
from geartrain.papers.shared.graph.task import GraphTask
from geartrain.papers.shared.graph_tasks import package_graph, simulate_graph_steps
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.payoff import find_payoff
from geartrain.papers.shared.recipe import Method, PaperRecipe, Sources, run_recipe
from geartrain.papers.shared.tuning import Timed
from geartrain.simulator.cluster import Cluster
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.cluster.spec import LinkSpec, Star
from geartrain.simulator.runs.op_timing import time_call, use_num_threads

PAPERS_NODES = 111_059_956
PAPERS_FEATURES = 128
PAPERS_CLASSES = 172
HIDDEN_SIZE = 64  # the default of the authors' script for OGBN-Papers
SOCKETS = 128
TRAINING_WORKERS = 16  # the most that the paper uses for Reddit
DELAY = 5
EPOCHS = 60
TARGET_ACCURACY = 0.75

# The package graph is too sparse for cache blocking. A random graph stands in for Reddit, with a 14th of its nodes.
DENSE_NODES = 16_384
REDDIT_DEGREE = 492
REDDIT_FEATURES = 602

VARIANTS = {
    "full exchange": DistGNN(exchange="forward"),  # the paper's cd-0
    "delayed exchange": DistGNN(exchange="delayed", delay=DELAY),  # cd-5
    "no exchange": DistGNN(exchange="none"),  # 0c
}


def socket_cluster(bandwidth: float = 25e9, slowdown: float = 1.0) -> Cluster:
    """Return the paper's cluster, with `bandwidth` in bytes/s between nodes and all rates divided by `slowdown`."""
    socket = Device(
        name="Xeon 9242",
        flops={"fp32": 48 * 2.3e9 * 64 / slowdown},
        memory=192 * 2**30,
        memory_bandwidth=281e9 / slowdown,
        source="48 cores at 2.3 GHz with two AVX-512 units; 12 channels of DDR4-2933",
    )
    network = LinkSpec(bandwidth=bandwidth / slowdown, latency=2e-6)
    between_sockets = LinkSpec(bandwidth=40e9 / slowdown, latency=1e-6)
    return cpu_cluster("xeon-9242", socket, 2, network, between_sockets)


def three_layer_gcn() -> torch.nn.Module:
    """Return the model whose steps are timed."""
    model: torch.nn.Module = import_graph_library().nn.GCN(PAPERS_FEATURES, HIDDEN_SIZE, 3, PAPERS_CLASSES)
    return model


def step_time(lab: Lab, task: GraphTask, strategy: DistGNN, job: FullSizeJob) -> float:
    """Return the simulated seconds of an epoch, once delayed aggregates flow in both directions."""
    warmup = 2 * DELAY if strategy.exchange == "delayed" else 1
    slowdown = PAPERS_NODES / task.graph_source.load().num_nodes
    topology = job.placement().cluster.topology
    assert isinstance(topology, Star)
    cluster = socket_cluster(topology.link.bandwidth, slowdown)
    steps = simulate_graph_steps(lab, task, strategy, cluster, job.workers, warmup=lab.pick(short=1, default=warmup))
    return max(step.times.time for step in steps)


def cache_blocking_speedup(num_nodes: int) -> float:
    """Measure how much faster one core of this machine aggregates on a dense random graph with blocking."""
    generator = torch.Generator().manual_seed(0)
    edge_index = torch.randint(num_nodes, (2, num_nodes * REDDIT_DEGREE), generator=generator)
    features = torch.randn(num_nodes, REDDIT_FEATURES, generator=generator)
    seconds = {}
    for kernel in (NeighborSum, BlockedSum):
        neighbor_sum = kernel(edge_index, num_nodes)
        neighbor_sum(features)  # The first call sorts the edges.
        with use_num_threads(1):
            seconds[kernel] = time_call(partial(neighbor_sum, features))
    return seconds[NeighborSum] / seconds[BlockedSum]


def run(lab: Lab) -> Findings:
    """Time one to 128 sockets, and train each variant on 16."""
    workers = lab.pick(short=2, default=TRAINING_WORKERS)
    sockets = lab.pick(short=2, default=SOCKETS)
    graph = package_graph(lab)
    features = torch.zeros(len(graph["y"]), PAPERS_FEATURES)  # their values do not change the time
    timed_task = GraphTask(graph | {"x": features}, model=three_layer_gcn)
    job = FullSizeJob(workload=None, cluster=socket_cluster(), workers=workers, batch=workers)
    timed = {}
    for name, strategy in {"exact": DistGNN(partitioner="metis"), **VARIANTS}.items():
        timed[name] = Timed(str(strategy), partial(step_time, lab, timed_task, strategy))
    one_socket = step_time(lab, timed_task, DistGNN(), replace(job, workers=1))
    all_sockets = timed["no exchange"].step_time(replace(job, workers=sockets))

    variants = {name: Method(str(strategy)) for name, strategy in VARIANTS.items()}
    recipe = PaperRecipe(
        title="A GCN on the package graph, 60 epochs",
        task=GraphTask(graph, eval_mask="test_mask").with_lr_scale(10),
        samples=EPOCHS * workers,  # Each step is an epoch, whatever the batch.
        workers=workers,
        batch=workers,
        methods={"exact": Method("distgnn", workers=1), **variants},
        target=TARGET_ACCURACY,
        sources=Sources(split="the paper's vertex cut", baselines="the introduction", figures="the abstract"),
    )
    outcome = run_recipe(lab, recipe)
    step_times = {name: method.step_time(job) for name, method in timed.items()}
    outcome.step_times = step_times

    others = []
    for name in ("delayed exchange", "no exchange"):
        others.append(ratio(f"speedup of {name} over full exchange", step_times["full exchange"] / step_times[name]))
    others += [outcome.quality(name, "exact") for name in VARIANTS]
    if lab.length != "short":
        with lab.stage("measuring cache blocking"):
            blocking_speedup = cache_blocking_speedup(DENSE_NODES)
        others.append(ratio("speedup of an aggregation by cache blocking, measured on a real core", blocking_speedup))
    others.append(unmeasured("speedup of an epoch on one socket", "3.7x", "DGL 0.5 on a 28-core Xeon"))
    fastest = min(VARIANTS, key=lambda name: fmean(outcome.seconds(name)))
    today = find_payoff(
        lab,
        job,
        f"DistGNN with {fastest}",
        timed[fastest],
        "bandwidth",
        measure=outcome.measure,
        sample_ratios=outcome.sample_ratios(fastest),
        baselines=[timed["exact"]],
        factors=(0.01,),
    )
    headline = f"speedup of an epoch on {sockets} sockets with no exchange, over our kernel instead of DGL's"
    return Findings(
        basis="simulated",
        headline=ratio(headline, one_socket / all_sockets, 97, "we do not model DGL"),
        baseline=ratio("one socket", 1.0),
        others=others,
        tables=[*outcome.tables(), today.table],
        plots=[outcome.plot(), today.plot],
    )
