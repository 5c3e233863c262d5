"""AlexNet with sharded dense layers on eight K20s: its speedup over one GPU, and the accuracy at the larger batch."""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import nn

from geartrain.papers.shared.estimates import agreement, ratio
from geartrain.papers.shared.findings import Findings, LinePlot, ResultTable
from geartrain.papers.shared.image_task import MNIST_EPOCH, Decay, ImageClassifier, ImageTask
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.recipe import EXACT, Method, PaperRecipe, Sources, run_recipe
from geartrain.reports.charts import ChartAxis
from geartrain.simulator.cluster import Cluster
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.cluster.spec import LinkSpec, NodeGroup, Star
from geartrain.simulator.models.tracing.model_preset import classification_loss
from geartrain.simulator.models.tracing.traceable_model import Model
from geartrain.simulator.runs.arguments import resolve_workload
from geartrain.simulator.workload.spec import Workload
from geartrain.tasks.models.alexnet import alexnet

# Table 1 of the paper, in which 90 epochs of 1.281 million images take 98.05 hours on one GPU.
LOCAL_BATCH = 128
IMAGES_PER_SECOND = 90 * 1.281e6 / (98.05 * 3600)
PUBLISHED_SPEEDUPS = {2: 1.95, 4: 3.74, 8: 6.25}
SCHEME = "one_weird_trick:exchange=broadcast"
# The table's last row, in which the dense layers keep a batch of 128.
VARIABLE_BATCH = f"{SCHEME},update_every_round=true"
PUBLISHED_VARIABLE_SPEEDUP = 6.16
TOO_SHORT = "both runs are plain DDP, for 6 epochs instead of 90"

# Its machine. The memory is that of the K20's data sheet, and the latencies are our choice.
K20 = Device(name="K20", flops={"fp32": 2e12}, memory=5 * 2**30, memory_bandwidth=208e9, source="the paper")
CLUSTER = Cluster(
    name="k20",
    summary="two groups of four K20s on PCIe 2.0",
    source="the paper",
    nodes=(NodeGroup(count=2, devices_per_node=4, device=K20),),
    topology=Star(
        link=LinkSpec(bandwidth=3e9, latency=10e-6),
        link_per="device",
        intra_node=LinkSpec(bandwidth=6e9, latency=5e-6),
    ),
)

RECIPE = PaperRecipe(
    title="A CNN on Fashion-MNIST, 6 epochs",
    task=ImageTask(
        network=ImageClassifier((120, 84), channels=(6, 16)),
        lr=0.04,
        momentum=0.9,
        weight_decay=5e-4,
        schedule=Decay(1 / 250, milestones=(0.25, 0.5, 0.75)),
    ),
    samples=6 * MNIST_EPOCH,
    workers=8,
    batch=8 * LOCAL_BATCH,
    methods={
        "batch 128": replace(EXACT, batch=LOCAL_BATCH),
        # Without updates between its rounds the scheme is exact.
        "batch 1024": EXACT,
        "dense 128": Method(VARIABLE_BATCH),
    },
    num_evaluations=8,
    sources=Sources(optimizer="the paper", schedule="the paper's, but shorter", baselines="table 1", figures="table 1"),
)


def _papers_alexnet() -> Workload:
    """Trace the paper's network, whose fourth convolution has 384 filters instead of our preset's 256."""
    with torch.device("meta"):
        model = alexnet()
        model.set_submodule("features.8", nn.Conv2d(384, 384, 3, padding=1))
        model.set_submodule("features.10", nn.Conv2d(384, 256, 3, padding=1))
        return resolve_workload(Model(module=model, inputs=[torch.empty(1, 3, 224, 224)], loss=classification_loss))


def run(lab: Lab) -> Findings:
    """Time the scheme and DDP on 1 to 8 GPUs, and train with the paper's three pairs of batch sizes."""
    gpu_counts = lab.pick(short=[2], default=list(PUBLISHED_SPEEDUPS))
    workload = "alexnet" if lab.length == "short" else _papers_alexnet()
    alone = FullSizeJob(workload=workload, cluster=CLUSTER, workers=1, batch=LOCAL_BATCH)
    alone = alone.with_throughput(IMAGES_PER_SECOND)
    single_seconds = lab.simulate(alone, "single").step_time

    jobs = {gpus: replace(alone, workers=gpus, batch=gpus * LOCAL_BATCH) for gpus in gpu_counts}
    speedups = {"paper": {gpus: PUBLISHED_SPEEDUPS[gpus] for gpus in gpu_counts}}
    for name, strategy in (("ours", SCHEME), ("DDP", "ddp"), ("DDP without overlap", "ddp:overlap=false")):
        speedups[name] = {}
        for gpus, job in jobs.items():
            speedups[name][gpus] = gpus * single_seconds / lab.simulate(job, strategy).step_time
    most = gpu_counts[-1]
    speedup = most * single_seconds / lab.simulate(jobs[most], VARIABLE_BATCH).step_time
    speed = ratio(f"speedup of {most} GPUs over one, with a dense batch of 128", speedup, PUBLISHED_VARIABLE_SPEEDUP)

    outcome = run_recipe(lab, RECIPE)
    outcome.step_times = {"batch 128": single_seconds, "batch 1024": most * single_seconds / speedups["ours"][most]}
    accuracy = outcome.quality("batch 1024", "batch 128", TOO_SHORT)

    speedup_rows = [[name, *(f"{value:.2f}" for value in values.values())] for name, values in speedups.items()]
    ours = speedups["ours"]
    published = list(speedups["paper"].values())
    return Findings(
        basis="predicted",
        headline=speed,
        baseline=ratio("DDP", speedups["DDP"][most]),
        others=[
            outcome.quality("dense 128", "batch 128"),
            ratio(f"speedup of {most} GPUs over one", ours[most], PUBLISHED_SPEEDUPS[most]),
            agreement("published speedups on 2, 4 and 8 GPUs", list(ours.values()), published, 0.1),
            replace(accuracy, published="0.01 lower"),
            outcome.quality("dense 128", "batch 1024"),
        ],
        tables=[
            ResultTable("Speedup over one GPU", ["GPUs", *map(str, gpu_counts)], speedup_rows),
            *outcome.tables(),
        ],
        plots=[
            LinePlot(
                "AlexNet on K20 GPUs",
                ChartAxis(title="GPUs", ticks=(1, *gpu_counts), include_zero=False),
                ChartAxis(title="speedup over one GPU"),
                {name: [(1, 1.0), *values.items()] for name, values in speedups.items()},
            )
        ],
    )
