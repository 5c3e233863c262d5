"""The CPU time of many predictions, and of very large simulations."""

from __future__ import annotations

from collections.abc import Callable
from itertools import cycle, islice, product

import torch
import torch.distributed as dist

from benchmarks.common.results import Header, Outputs
from benchmarks.common.timing import time_call
from geartrain.core.context import Context
from geartrain.simulator.cluster import load_cluster
from geartrain.simulator.cluster.what_if import with_cluster_value
from geartrain.simulator.compute.models import Roofline
from geartrain.simulator.models.workloads import get_workload
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.simulator.timing_only.task import TimingOnlyTask
from geartrain.strategies import parse
from geartrain.trainer.loop.trainer import Trainer

CLUSTER = load_cluster("ethernet-10g")


# Each of the following functions traces its models, and returns the work to time.


def prepare_predictions(count: int) -> Callable[[], object]:
    """Vary the model, cluster, workers and strategy, with a distinct batch size and link each time to defeat caches."""
    strategies = (
        "ddp",
        "dear",
        "parameter_server:servers=4",
        "peer_to_peer",
        "local_sgd",
        "mg_wfbp",
        "powersgd",
        "top_k",
    )
    clusters = ("ethernet-1g", "ethernet-10g", "v100x8-25g")
    workloads = ("resnet50", "vgg16", "bert-large", "gpt2")
    grid = islice(cycle(product(strategies, (2, 8, 16, 64), clusters, workloads)), count)
    specs = [
        RunSpec(
            workload=get_workload(workload),
            cluster=with_cluster_value(load_cluster(cluster), "links.bandwidth", 1e8 * (1 + index % 97)),
            strategy=parse(strategy),
            ranks=ranks,
            batch=ranks * (4 + index % 13),
        )
        for index, (strategy, ranks, cluster, workload) in enumerate(grid)
    ]
    return lambda: [predict(spec) for spec in specs]


def prepare_llama_405b(ranks: int) -> Callable[[], object]:
    """Predict the layout of Grattafiori et al. 2024, arXiv 2407.21783, table 4."""
    spec = RunSpec(
        workload=get_workload("llama3-405b:autocast=false"),
        cluster=load_cluster("dgx-h100"),
        strategy=parse(f"parallel:dp_shard={ranks // 128},tp=8,pp=16,sequence_parallel=true"),
        ranks=ranks,
        batch=ranks // 8,
    )
    return lambda: predict(spec)


def prepare_all_reduces(ranks: int) -> Callable[[], object]:
    def all_reduce_20_times(ctx: Context) -> None:
        tensor = torch.ones(1024)
        for _ in range(20):
            dist.all_reduce(tensor, op=dist.ReduceOp.AVG)

    return lambda: SimulatedEngine(Roofline()).run(all_reduce_20_times, CLUSTER, workers=ranks)


def prepare_resnet_steps(ranks: int) -> Callable[[], object]:
    trainer = Trainer(strategy=parse("ddp"), task=TimingOnlyTask(get_workload("resnet50")), steps=2, batch=32 * ranks)
    return lambda: SimulatedEngine(Roofline()).run(trainer, load_cluster("ethernet-100g"), workers=ranks, meta=True)


# Description, preparation, and its size in a full and in a quick run.
SPEED_CASES = (
    ("{:,} varied predictions", prepare_predictions, 1000, 1),
    ("one prediction for Llama 3 405B on {:,} GPUs", prepare_llama_405b, 16_384, 128),
    ("20 all-reduces of 4 kB on {:,} simulated ranks", prepare_all_reduces, 1024, 4),
    ("two timing-only steps of ResNet-50 on {:,} simulated ranks", prepare_resnet_steps, 1024, 2),
)


def cpu_times(quick: bool) -> Outputs:
    yield Header("work, without tracing the model", "CPU seconds")
    for description, prepare, full_size, quick_size in SPEED_CASES:
        size = quick_size if quick else full_size
        yield description.format(size), f"{time_call(prepare(size)).cpu:.3g}"
