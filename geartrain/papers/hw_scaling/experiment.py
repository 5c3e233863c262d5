"""The measurements of Fernandez and others with FSDP on up to 2,048 GPUs, against our predictions."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from geartrain.core.framework import FrameworkSpec
from geartrain.papers.shared.estimates import agreement, amount, ratio, unmeasured
from geartrain.papers.shared.findings import Findings, LinePlot, ResultTable
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.reports.charts import ChartAxis
from geartrain.simulator.cluster import Placement, load_cluster
from geartrain.simulator.network.transfer_times import native_collective_cost
from geartrain.simulator.prediction import metrics
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.prediction import Prediction
from geartrain.simulator.runs.arguments import ClusterLike
from geartrain.strategies.model_parallel.parallel import Parallel

WORKLOAD = "llama2-7b"
SEQUENCES_PER_GPU = 2
FSDP = Parallel(dp_shard=0, reshard_after_forward=False, framework=FrameworkSpec("torchtitan"))
GPU_COUNTS = (8, 16, 32, 64, 128, 256, 512, 1024, 2048)
SMALL = 128
MEDIUM = 256
LARGE = 2048

PUBLISHED_LOSS = 0.3722
PUBLISHED_MFU = {"dgx-a100": 0.5967, "dgx-h100": 0.4077}

# Bus bandwidths of all-reduces in GB/s, by MiB and nodes, read from the paper's plot to within 5 GB/s.
NODES = (4, 8, 16, 32, 64, 128, 256, 512)
FITTED_NODES = (4, 32, 512)
PUBLISHED_ALL_REDUCE = {
    1: (16, 12, 10, 8, 6, 6, 6, 5),
    16: (115, 88, 72, 58, 45, 46, 43, 41),
    64: (217, 190, 162, 151, 137, 122, 118, 112),
    256: (272, 280, 265, 253, 247, 235, 222, 220),
    1024: (337, 328, 322, 315, 304, 304, 303, 287),
    16384: (358, 360, 358, 353, 350, 350, 340, 346),
}


def run(lab: Lab) -> Findings:
    """Predict weak scaling, tensor parallelism, utilization and all-reduces."""
    counts = lab.pick(short=(SMALL, LARGE), default=GPU_COUNTS)
    layouts = {
        "FSDP": FSDP,
        "with tensor degree 2": _with_tensor_degree(FSDP, 2),
        "with tensor degree 4": _with_tensor_degree(FSDP, 4),
        "sharded within nodes": replace(FSDP, dp_shard=8),
    }
    lines = {}
    with lab.stage("predicting weak scaling"):
        for name, layout in layouts.items():
            lines[name] = [(count, _tokens_per_gpu(_predict(layout, count))) for count in counts]
        small_rate = _tokens_per_gpu(_predict(FSDP, SMALL))
        lines["published loss of FSDP"] = [(SMALL, small_rate), (LARGE, small_rate * (1 - PUBLISHED_LOSS))]
        mfu = [_best_mfu(cluster) for cluster in PUBLISHED_MFU]

    # In the simulator, concurrent all-gathers and reduce-scatters share their links.
    simulated = lab.simulate(_job(lab.pick(short=2, default=MEDIUM)), FSDP)
    exposed = 100 * (simulated.exposed_communication + simulated.wait) / simulated.step_time
    with lab.stage("predicting all-reduces"):
        bandwidths, published = _all_reduce_bandwidths(lab.pick(short=NODES[:2], default=NODES))
    mfu_rows = []
    for (cluster, published_mfu), our_mfu in zip(PUBLISHED_MFU.items(), mfu, strict=True):
        mfu_rows.append([cluster, f"{100 * our_mfu:.1f}", f"{100 * published_mfu:.1f}"])
    slowdown = _slowdown(FSDP, "dgx-h100")
    return Findings(
        basis="predicted",
        others=[
            ratio(
                "predicted slowdown of each GPU from 128 to 2,048 H100", slowdown, round(1 / (1 - PUBLISHED_LOSS), 2)
            ),
            ratio("predicted speedup by tensor parallelism on 2,048 H100", _tensor_gain(FSDP, LARGE, "dgx-h100")),
            ratio("predicted speedup by tensor parallelism on 256 H100", _tensor_gain(FSDP, MEDIUM, "dgx-h100")),
            amount("exposed communication on 256 H100", exposed, "% of a step"),
            agreement("predicted MFU on 256 A100 and on 256 H100", mfu, list(PUBLISHED_MFU.values()), 0.1),
            agreement("predicted bandwidths of all-reduces", bandwidths, published, 0.15),
            unmeasured("power of each GPU on 2,048 H100", "5.87 % less than on 128", "a power meter"),
        ],
        tables=[ResultTable("MFU on 256 GPUs", ["cluster", "predicted [%]", "published [%]"], mfu_rows)],
        plots=[
            LinePlot(
                "Llama 2 7B on H100, predicted",
                ChartAxis(title="GPUs", log=True, include_zero=False, ticks=counts),
                ChartAxis(title="tokens per second and GPU"),
                lines,
            )
        ],
    )


def _job(gpus: int, cluster: ClusterLike = "dgx-h100") -> FullSizeJob:
    return FullSizeJob(workload=WORKLOAD, cluster=cluster, workers=gpus, batch=SEQUENCES_PER_GPU * gpus)


def _predict(layout: Parallel, gpus: int, cluster: ClusterLike = "dgx-h100") -> Prediction:
    return predict(_job(gpus, cluster).spec(layout))


def _with_tensor_degree(layout: Parallel, tp: int) -> Parallel:
    return replace(layout, tp=tp, sequence_parallel=tp > 1, vocab_parallel=tp > 1)


def _tokens_per_gpu(step: Prediction) -> float:
    return step.throughput * step.spec.workload.recipe.seq_len / step.spec.ranks


def _slowdown(layout: Parallel, cluster: ClusterLike) -> float:
    return _predict(layout, LARGE, cluster).step_time / _predict(layout, SMALL, cluster).step_time


def _tensor_gain(layout: Parallel, gpus: int, cluster: ClusterLike) -> float:
    """Return the speedup of the better of the tensor degrees 2 and 4 over FSDP alone."""
    fastest = min(_predict(_with_tensor_degree(layout, tp), gpus, cluster).step_time for tp in (2, 4))
    return _predict(layout, gpus, cluster).step_time / fastest


def _best_mfu(cluster: str) -> float:
    """Return the MFU at the best tensor degree. Like the paper's, it counts the masked half of attention."""
    steps = [_predict(_with_tensor_degree(FSDP, tp), MEDIUM, cluster) for tp in (1, 2, 4)]
    best = min(steps, key=lambda step: step.step_time)
    return metrics.mfu(best.spec, best.spec.placement(), best.step_time, count_masked=True) or 0.0


def _all_reduce_bandwidths(node_counts: Sequence[int]) -> tuple[list[float], list[float]]:
    """Return the predicted and the published bus bandwidths in GB/s, without those that the preset was fitted to."""
    predicted = []
    published: list[float] = []
    for nodes in node_counts:
        if nodes in FITTED_NODES:
            continue
        gpus = 8 * nodes
        placement = Placement(load_cluster("dgx-h100"), gpus)
        for mebibytes, row in PUBLISHED_ALL_REDUCE.items():
            nbytes = mebibytes * 2**20
            seconds, _ = native_collective_cost(placement, "all_reduce", nbytes)
            predicted.append(2 * (gpus - 1) / gpus * nbytes / seconds / 1e9)
            published.append(row[NODES.index(nodes)])
    return predicted, published
