"""Where the steps of neighbor-sampled GNN training spend their time, on a simulation of the paper's four-GPU server."""

from __future__ import annotations

from dataclasses import dataclass
from statistics import fmean

import torch

from geartrain.core.trace.time_breakdown import StepBreakdown
from geartrain.papers.gnn_characterization.method import NeighborSampling
from geartrain.papers.shared.estimates import ratio
from geartrain.papers.shared.findings import BarPlot, Findings, LinePlot, ResultTable
from geartrain.papers.shared.graph.task import GraphTask
from geartrain.papers.shared.graph_tasks import package_graph, simulate_graph_steps
from geartrain.papers.shared.lab import Lab
from geartrain.reports.charts import ChartAxis
from geartrain.simulator.cluster import parse_cluster

T4_SERVER_TOML = """
name = "t4-server"
source = "Lin et al. 2022: 16 cores and four T4 without NVLink; bandwidths and latencies: chosen"

[[nodes]]
count = "any"
devices_per_node = 4
device = "t4"
host = { cores = 16, link_bandwidth = "12 GB/s", total_link_bandwidth = "24 GB/s", source = "two PCIe 3.0 x16 roots" }

[topology]
kind = "star"
link = { bandwidth = "10 Gbit/s", latency = "50 us" }
intra_node = { bandwidth = "6 GB/s", latency = "10 us" }
"""

# The paper's setting, but for the features: we know only its largest graph, OGBN-Papers.
MODELS = {"GCN": "gcn", "GraphSAGE": "sage", "GAT": "gat"}
FEATURES = (128, 602)
HIDDEN_SIZE = 256
GPU_COUNTS = (1, 2, 4)
LOADER_THREADS = 4


@dataclass(frozen=True)
class StepPhases:
    """The seconds of a worker's mean step.

    Attributes:
        loading: Sampling edges, collecting features in host memory, and copying both to the device.
        compute: Forward, backward and the optimizer step.
        wait, transfer: The parts of the all-reduce before and after the slowest worker enters it.
    """

    loading: float
    compute: float
    wait: float
    transfer: float

    @property
    def all_reduce(self) -> float:
        return self.wait + self.transfer

    @property
    def total(self) -> float:
        return self.loading + self.compute + self.all_reduce


def mean_phases(steps: list[StepBreakdown], loader_threads: int = 1) -> StepPhases:
    """Average the steps of `neighbor_sampling`, as if `loader_threads` threads had shared the sampling."""
    sample = fmean(step.values["sample_seconds"] for step in steps)
    gather_and_copy = fmean(step.values["gather_seconds"] + step.values["copy_seconds"] for step in steps)
    return StepPhases(
        loading=sample / loader_threads + gather_and_copy,
        compute=fmean(step.times.compute for step in steps) - sample - gather_and_copy,
        wait=fmean(step.times.wait for step in steps),
        transfer=fmean(step.times.exposed_communication for step in steps),
    )


def run(lab: Lab) -> Findings:
    """Simulate a few steps of each model and feature width on one, two and four GPUs."""
    graph = package_graph(lab)
    server = parse_cluster(T4_SERVER_TOML)
    gpu_counts = lab.pick(short=(1, 2), default=GPU_COUNTS)
    num_steps = lab.pick(short=1, default=2)
    phases: dict[str, dict[int, StepPhases]] = {}
    for features in lab.pick(short=FEATURES[:1], default=FEATURES):
        data = graph | {"x": torch.zeros(len(graph["y"]), features)}  # their values do not change the time
        for model in lab.pick(short=["GCN"], default=list(MODELS)):
            task = GraphTask(data, model=MODELS[model], hidden_size=HIDDEN_SIZE)
            by_gpus = {}
            for gpus in gpu_counts:
                steps = simulate_graph_steps(lab, task, NeighborSampling(), server, gpus, steps=num_steps)
                by_gpus[gpus] = mean_phases(steps, LOADER_THREADS)
            phases[f"{model}, {features} features"] = by_gpus

    loading_ratios = {}
    rows = []
    lines = {"linear": [(float(gpus), float(gpus)) for gpus in gpu_counts]}
    for name, by_gpus in phases.items():
        lines[name] = []
        for gpus, step in by_gpus.items():
            loading_ratios[f"{name}, {gpus} GPU"] = step.loading / max(step.compute, step.all_reduce)
            speedup = gpus * by_gpus[1].total / step.total
            lines[name].append((gpus, speedup))
            times = [f"{1e3 * seconds:.1f}" for seconds in (step.loading, step.compute, step.all_reduce)]
            rows.append([name, str(gpus), *times, f"{speedup:.2f}"])

    fewer, most = gpu_counts[-2:]
    all_reduce_growth = min(step[most].all_reduce / max(step[fewer].all_reduce, 1e-9) for step in phases.values())
    step_growth = min(step[most].total / step[fewer].total for step in phases.values())
    least = min(loading_ratios, key=loading_ratios.__getitem__)
    shares = {name: 100 * step[most].loading / step[most].total for name, step in phases.items()}
    note = "the loading time follows from host speeds that we chose"
    return Findings(
        basis="predicted",
        others=[
            ratio("loading time over the next longest phase, on average", fmean(loading_ratios.values()), note=note),
            ratio(f"loading time over the next longest phase, for {least}", loading_ratios[least], note=note),
            ratio(f"least growth of the all-reduce from {fewer} to {most} GPUs", all_reduce_growth),
            ratio(f"least growth of the step time from {fewer} to {most} GPUs", step_growth),
        ],
        tables=[
            ResultTable(
                "Phases of a step [ms], and the speedup of an epoch",
                ["model", "GPUs", "loading", "compute", "all-reduce", "speedup"],
                rows,
            )
        ],
        plots=[
            BarPlot(f"Data loading on {most} GPUs", ChartAxis(title="share of the step [%]"), shares),
            LinePlot(
                "Speedup of an epoch", ChartAxis(title="GPUs", ticks=gpu_counts), ChartAxis(title="speedup"), lines
            ),
        ],
    )
