"""How much of a branching CNN's step could run concurrently on one GPU, and how little of that streams would gain."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from geartrain.core.task.definition import Task
from geartrain.papers.interop_conv.operator_analysis import analyze_operators
from geartrain.papers.shared.estimates import ratio, unmeasured
from geartrain.papers.shared.findings import Findings, LinePlot, ResultTable
from geartrain.papers.shared.lab import Lab, TrainingJob
from geartrain.papers.shared.payoff import against_today
from geartrain.papers.shared.setups import changed_cluster
from geartrain.reports.charts import ChartAxis
from geartrain.tasks.models.alexnet import alexnet
from geartrain.tasks.models.googlenet import Inception, googlenet

GPU = "p100-sxm2"  # our oldest data-center GPU; the paper's is a K40, as we recall
STREAMS = 4
BATCHES = (1, 4, 16, 32, 128)
TRAINING_BATCH = 128  # usual for GoogLeNet on one GPU
WORKSPACE = 2**30  # bytes; our choice


def _images(batch: int, channels: int = 3, size: int = 224) -> Tensor:
    return torch.empty(batch, channels, size, size, device="meta")


def _block_3a() -> nn.Module:
    return Inception(192, (64, 96, 128, 16, 32, 32))


def _simulated_speedup(lab: Lab, batch: int) -> float:
    """Return the speedup of `inter_op` over one stream, in simulated training steps of block 3a."""
    images = torch.randn(batch, 192, 28, 28, generator=torch.Generator().manual_seed(0))
    task = Task(
        model=_block_3a,
        train_data=TensorDataset(images),
        loss=lambda model, inputs: model(inputs[0]).mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.01),
    )
    cluster = changed_cluster("ethernet-10g", nodes=[{"device": GPU}])
    job = TrainingJob(task=task, workers=1, batch=batch, steps=2, cluster=cluster)
    one_stream = lab.train(job, "single")
    streams = lab.train(job, f"inter_op:streams={STREAMS}")
    return one_stream.step_time / streams.step_time


def _gain_from_joint_selection(block: nn.Module, batch: int) -> float:
    """Return the speedup of a forward pass on several streams over one stream with each fastest algorithm."""
    images = _images(batch, 192, 28)
    analysis = analyze_operators(block, images, gpu=GPU, streams=STREAMS, backward=False, max_workspace=WORKSPACE)
    return analysis.work / analysis.seconds


def run(lab: Lab) -> Findings:
    """Schedule GoogLeNet's operators for several batch sizes, and compare its branches with AlexNet's chain."""
    with torch.device("meta"):
        block = _block_3a()
        chain = alexnet()
        network = lab.pick(short=chain, default=googlenet())
    batches = lab.pick(short=(TRAINING_BATCH,), default=BATCHES)

    bounds = {}
    estimates = {}
    joint = {}
    for batch in batches:
        with lab.stage(f"scheduling a batch of {batch}"):
            analysis = analyze_operators(network, _images(batch), gpu=GPU, streams=STREAMS)
            bounds[batch] = analysis.work / analysis.span
            estimates[batch] = analysis.work / analysis.seconds
            joint[batch] = _gain_from_joint_selection(block, batch)
    # Even a chain has some parallelism, between the gradients of its weights and those of its inputs.
    chain_analysis = analyze_operators(chain, _images(TRAINING_BATCH), gpu=GPU, streams=STREAMS)
    chain_bound = chain_analysis.work / chain_analysis.span

    rows = [[str(batch), *(f"{column[batch]:.2f}" for column in (bounds, estimates, joint))] for batch in batches]
    estimate = estimates[TRAINING_BATCH]
    simulated = _simulated_speedup(lab, lab.pick(short=8, default=TRAINING_BATCH))
    note = "we do not model cuDNN's kernels"
    return Findings(
        basis="predicted",
        others=[
            unmeasured("overlap of independent cuDNN convolutions", "almost none", "an NVIDIA GPU"),
            ratio("GoogLeNet's parallelism, relative to AlexNet's", bounds[TRAINING_BATCH] / chain_bound),
            ratio(f"estimated speedup from streams, batch {TRAINING_BATCH}", estimate),
            ratio("estimated speedup with algorithms chosen together", joint[TRAINING_BATCH], note=note),
        ],
        tables=[
            ResultTable(
                "Estimated speedup over one stream",
                ["batch", "limit of the graph", "four streams", "block 3a, joint algorithms"],
                rows,
            ),
            against_today("single", f"block 3a's step time with a batch of {TRAINING_BATCH}", simulated),
        ],
        plots=[
            LinePlot(
                "GoogLeNet on a P100, estimated",
                ChartAxis(title="batch size", log=True, ticks=batches),
                ChartAxis(title="speedup over one stream"),
                {"limit of the graph": list(bounds.items()), "four streams": list(estimates.items())},
            )
        ],
    )
