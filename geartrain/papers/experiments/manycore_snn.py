"""Whether a spiking network learns as well if only a few of its spikes and gradients are kept.

The paper's speedup comes from hand-written kernels for the IPU, of which we have no measurements to simulate with.
"""

from __future__ import annotations

import math
from dataclasses import replace
from statistics import fmean

import torch
from torch.utils.data import TensorDataset

from geartrain.display.charts import ChartAxis
from geartrain.models.tasks.fashion_mnist import load_raw_split
from geartrain.models.tasks.spiking.network import LIFNeuron
from geartrain.models.tasks.spiking.task import SpikingTask
from geartrain.papers.checks import needs_hardware, parity
from geartrain.papers.findings import Findings, LinePlot, PaperSetting, ResultTable, against_exact
from geartrain.papers.lab import Lab, TrainingJob

PAPER = PaperSetting(
    short_title="Spiking networks on manycore processors",
    citation="Jan Finkbeiner and others, Harnessing Manycore Processors with Distributed Memory for Accelerated "
    "Training of Sparse and Recurrent Models (2024, arXiv 2311.04386).",
    topic="graphs, sparse models and spiking networks",
    strategies=("manycore_snn",),
    claim="Exchanging only spikes trains 5 to 10 times as fast on an IPU as dense training on an A100. Limiting the "
    "active neurons to between 1 and 10 % costs no significant accuracy.",
    trained="Spiking layers of 512 and 128 neurons, as the authors use for N-MNIST, on Fashion-MNIST as random spike "
    "trains of 16 time steps, with batches of 48.",
    simulated="The same runs on one A100, only to compare with dense training.",
    assumed="The authors train for 50 epochs with 250 time steps; we train on 14,400 images once, at their rate.",
    differences="Workers exchange a whole sequence of spikes at once, without padding. The "
    "gradient threshold has no warm-up. Evaluation drops no spikes; dropping them there too gained at most a point.",
    based_on="The introduction and the authors' code.",
    guessed_setting=False,
)

HIDDEN_SIZES = (512, 128)
BATCH = 48
LR = 0.003  # the authors' rate for this batch size
MAX_ACTIVITIES = (0.1, 0.05, 0.01)  # the authors' typical limits
TIME_STEPS = 16
MAX_SPIKE_PROBABILITY = 0.2
STEPS = 300
TEST_IMAGES = 3000
MARGIN = 0.01  # of accuracy


def spike_trains(lab: Lab, count: int, *, test: bool) -> TensorDataset:
    """Return images as spike trains, in which each pixel fires in proportion to its intensity."""
    generator = torch.Generator().manual_seed(int(test))
    if lab.length == "short":  # it must not download
        intensities = torch.rand(BATCH, 1, 16, generator=generator)
        labels = torch.arange(BATCH) % 10
    else:
        pixels, classes = load_raw_split("t10k" if test else "train")
        intensities = torch.tensor(pixels[:count]).unsqueeze(1) / 255
        labels = torch.tensor(classes[:count])
    frames = []
    for _ in range(TIME_STEPS):
        frames.append(torch.rand(intensities.shape, generator=generator) < MAX_SPIKE_PROBABILITY * intensities)
    return TensorDataset(torch.cat(frames, 1), labels)


def run(lab: Lab) -> Findings:
    """Train densely with all gradients, and sparsely with three limits on the activity."""
    steps = lab.pick(short=2, default=STEPS, full=4 * STEPS)
    train_data = spike_trains(lab, steps * BATCH, test=False)
    test_data = spike_trains(lab, TEST_IMAGES, test=True)

    def build_task(neuron: LIFNeuron) -> SpikingTask:
        return SpikingTask(
            train_data,
            eval_data=test_data,
            num_classes=10,
            hidden_sizes=HIDDEN_SIZES,
            neuron=neuron,
            optimizer=lambda model: torch.optim.AdamW(model.parameters(), lr=LR),
            # The authors' schedule, without its ten steps of warm-up.
            lr_scheduler=lambda optimizer: torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps, 0.02 * LR),
        )

    job = TrainingJob(
        task=build_task(LIFNeuron(grad_threshold=-math.inf)),
        workers=1,
        batch=BATCH,
        steps=steps,
        cluster="dgx-a100",
        evaluate_every=math.ceil(steps / 4),
        lr_scales=lab.pick(short=(1.0,), default=(1.0,), full=(0.3, 1.0)),
    )
    seeds = lab.seeds if lab.length == "full" else [0]
    dense = lab.train(job, "single", seeds)
    dense_step = dense.step_time
    checks = [needs_hardware("speedup over dense training on an A100", "5x to 10x", "a Graphcore IPU")]
    rows = [["dense", f"{fmean(dense.metrics):.3f}", "-", f"{1e3 * dense_step:.1f}"]]
    lines = {"dense": dense.curve()}
    step_times = {}
    for limit in lab.pick(short=MAX_ACTIVITIES[:1], default=MAX_ACTIVITIES):
        sparse = lab.train(replace(job, task=build_task(LIFNeuron())), f"manycore_snn:max_activity={limit}", seeds)
        name = f"at most {100 * limit:g} % active"
        checks.append(parity(f"accuracy with {name}", sparse.metrics, dense.metrics, MARGIN, lower_is_better=False))
        logged = sparse.runs[0].strategy_metrics
        spikes_per_step = fmean(logged["activity"].values()) * BATCH * TIME_STEPS * sum(HIDDEN_SIZES)
        dropped = fmean(logged["dropped_spikes"].values()) / spikes_per_step
        step_times[limit] = sparse.step_time
        rows.append([name, f"{fmean(sparse.metrics):.3f}", f"{100 * dropped:.0f}", f"{1e3 * step_times[limit]:.1f}"])
        lines[name] = sparse.curve()
    return Findings(
        checks=checks,
        exact=against_exact("single", "step time on an A100, not an IPU", dense_step / step_times[MAX_ACTIVITIES[0]]),
        tables=[ResultTable("Training", ["run", "test accuracy", "spikes dropped [%]", "A100 step [ms]"], rows)],
        plots=[LinePlot("Sparse against dense", ChartAxis(title="step"), ChartAxis(title="test accuracy"), lines)],
    )
