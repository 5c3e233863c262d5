"""Step phases of neighbor-sampled training, in a simulation of the paper's four-GPU server."""

import time

import numpy as np
import torch

import geartrain as gt
from benchmarks.common.results import Header
from geartrain.models.tasks.graph.debian_packages import load_packages_graph
from geartrain.papers.studies.gnn_phases import measure_step_phases
from geartrain.strategies.sparse.neighbor_sampling.sampler import NeighborSampler

PHASES = ("sample", "gather", "copy", "compute", "wait", "transfer")


def build_task(model, num_features=602):
    """Return the package graph with random dense features, by default as many as the Reddit graph has."""

    def load():
        data = load_packages_graph()
        return data | {"x": torch.rand(len(data["y"]), num_features)}

    return gt.GraphTask(load, model=model, hidden_size=256)


def scaling_rows(label, task, worker_counts=(1, 2, 4), **options):
    steps = {workers: measure_step_phases(task, workers, steps=2, **options) for workers in worker_counts}
    for workers, step in steps.items():
        times = (f"{1e3 * getattr(step, phase):.2f}" for phase in PHASES)
        speedup = workers * steps[1].step_time / step.step_time
        yield label, workers, *times, f"{step.data_loading_time / step.step_time:.0%}", f"{speedup:.2f}"


def sampled_edges_per_cpu_second(graph):
    sampler = NeighborSampler(graph.edge_index, graph.num_nodes, (25, 10))
    rng = np.random.default_rng(0)
    batches = torch.randperm(graph.num_nodes).split(1024)
    start = time.process_time()
    edges = sum(sampler.sample(seeds, rng)[1].shape[1] for seeds in batches)
    return edges / (time.process_time() - start)


def step_phases(quick):
    yield Header("model", "workers", *PHASES, "loading", "speed-up")
    if not quick:
        for label, model in (("GCN", "gcn"), ("GraphSAGE", "sage"), ("GAT", "gat")):
            yield from scaling_rows(label, build_task(model))
        yield from scaling_rows("GCN, `cache=0.2`", build_task("gcn"), (1, 4), strategy=gt.NeighborSampling(cache=0.2))
    narrow = build_task("gcn", 100)
    yield from scaling_rows("GCN, 100 features", narrow, (1,) if quick else (1, 4))
    rate = sampled_edges_per_cpu_second(narrow.graph_source.load())
    yield f"One core of this machine sampled {rate / 1e6:.1f} million edges per second."
