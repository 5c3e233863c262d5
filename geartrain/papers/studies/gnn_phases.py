"""Splits the steps of neighbor-sampled GNN training into the phases of Lin et al. (2022, arXiv 2204.08150)."""

from __future__ import annotations

from dataclasses import dataclass
from statistics import fmean

from geartrain.common.errors import ConfigurationError
from geartrain.engines.base import Engine
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.perf.cluster import Cluster, parse_cluster
from geartrain.perf.compute.models import DEFAULT_COMPUTE
from geartrain.perf.trace.step_times import WARMUP_STEPS
from geartrain.perf.trace.time_breakdown import StepBreakdown, compute_run_time_breakdown
from geartrain.strategies.sparse.neighbor_sampling.strategy import NeighborSampling
from geartrain.training.task.definition import Task
from geartrain.training.trainer import Trainer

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
"""The cluster file of the machine that the paper measured."""


@dataclass(frozen=True)
class NeighborSamplingStepTimes:
    """The mean step of a worker in neighbor-sampled training. Times are in seconds.

    Attributes:
        sample, gather, copy: Sampling edges, collecting features in host memory, and copying both to the device.
        compute: Forward, backward and the optimizer step.
        wait, transfer: The parts of the all-reduce before and after the slowest worker enters it.
        seed_nodes: The local batch size.
        feature_bytes: The size of the copied features.
    """

    step_time: float
    sample: float
    gather: float
    copy: float
    compute: float
    wait: float
    transfer: float
    seed_nodes: float
    feature_bytes: float
    cache_hit_rate: float

    @property
    def data_loading_time(self) -> float:
        return self.sample + self.gather + self.copy

    @property
    def all_reduce_time(self) -> float:
        return self.wait + self.transfer


def measure_step_phases(
    task: Task,
    workers: int,
    *,
    strategy: NeighborSampling | None = None,
    batch_per_worker: int = 1024,
    steps: int = 4,
    cluster: Cluster | None = None,
    engine: Engine | None = None,
) -> NeighborSamplingStepTimes:
    """Train a graph task and average the phases of `steps` steps after warm-up over all workers.

    By default, this simulates the paper's server.
    """
    if steps < 1:
        raise ConfigurationError(f"steps must be at least 1, got {steps}")
    trainer = Trainer(
        strategy=strategy or NeighborSampling(),
        task=task,
        steps=WARMUP_STEPS + steps,
        batch=batch_per_worker * workers,
        evaluate=False,
    )
    trainer.check(workers)
    engine = engine or SimulatedEngine(DEFAULT_COMPUTE)
    record = engine.run(trainer, cluster or parse_cluster(T4_SERVER_TOML), workers=workers)
    rows = [
        _step_phase_values(step)
        for rank in compute_run_time_breakdown(record).ranks
        for step in rank.steps[WARMUP_STEPS:]
    ]
    return NeighborSamplingStepTimes(**{name: fmean(row[name] for row in rows) for name in rows[0]})


def _step_phase_values(step: StepBreakdown) -> dict[str, float]:
    loading = {phase: step.values[f"{phase}_seconds"] for phase in ("sample", "gather", "copy")}
    return {
        **loading,
        "step_time": step.times.time,
        "compute": step.times.compute - sum(loading.values()),
        "wait": step.times.wait,
        "transfer": step.times.exposed_communication,
        "seed_nodes": step.values["samples"],
        "feature_bytes": step.values["feature_bytes"],
        "cache_hit_rate": step.values["cache_hit_rate"],
    }
