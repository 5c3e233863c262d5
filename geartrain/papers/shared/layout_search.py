"""What the experiments of OSDP and Galvatron share: their group's server, and the search for the best batch."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from geartrain.common.errors import InsufficientMemoryError, StrategyError
from geartrain.core.strategy import Strategy
from geartrain.papers.shared.lab import FullSizeJob
from geartrain.papers.shared.setups import changed_cluster
from geartrain.simulator.cluster import Cluster
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.prediction import Prediction

GIB = 2**30

PCIE_BANDWIDTH = "4.87 GB/s"
"""Bus bandwidth of all-reduces on the server's eight GPUs: 0.2153 ms per MiB in Galvatron's code."""


def titan_server() -> Cluster:
    """Return a server with eight TITAN RTX on PCIe 3.0."""
    device = {
        "name": "TITAN-RTX",
        "memory": "24 GiB",
        "memory_bandwidth": "672 GB/s",
        "multiprocessors": 72,
        "flops": {"fp32": "16.3 TFLOP/s"},
        "source": "NVIDIA Turing architecture white paper",
    }
    return changed_cluster("ts4", nodes=[{"device": device}], topology={"intra_node": {"bandwidth": PCIE_BANDWIDTH}})


def best_batch(job: FullSizeJob, variants: Sequence[Strategy], batches: Sequence[int], limit: int) -> Prediction | None:
    """Predict the variant and global batch with the highest throughput, or return None if none fits.

    A layout search is replaced by the layout that it chose, so that `spec.strategy` needs no further search.

    Args:
        batches: In increasing order. Each variant is tried up to the first that does not fit.
        limit: Bytes of tensors on each device.
    """
    steps = []
    for strategy in variants:
        for batch in batches:
            spec = replace(job, batch=batch).spec(strategy)
            try:
                layout = spec.resolve_strategy(spec.placement(), spec.framework_compute_model)
            except InsufficientMemoryError:
                break
            except StrategyError:  # too few samples for its micro-batches
                continue
            step = predict(replace(spec, strategy=layout))
            if step.peak_memory.total > limit:
                break
            steps.append(step)
    return max(steps, key=lambda step: step.throughput, default=None)
