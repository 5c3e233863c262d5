"""Whether a spiking network learns as well if only a few of its spikes and gradients are kept.

The paper's speedup comes from hand-written kernels for the IPU, of which we have no measurements to simulate with.
"""

from __future__ import annotations

import math

import torch
from torch.utils.data import TensorDataset

from geartrain.papers.manycore_snn.network import LIFNeuron
from geartrain.papers.manycore_snn.task import SpikingTask
from geartrain.papers.shared.estimates import ratio
from geartrain.papers.shared.findings import Findings
from geartrain.papers.shared.lab import Lab, TrainingJob
from geartrain.papers.shared.recipe import Method, PaperRecipe, Sources, run_recipe
from geartrain.tasks.fashion_mnist import load_raw_split

# The authors' second layer, of 128 neurons, does not spike. It is linear, and so a part of the readout.
HIDDEN_SIZES = (512,)
BATCH = 48
LR = 0.003  # the authors' learning rate for this batch size
MAX_ACTIVITIES = (0.1, 0.05, 0.01)  # the authors' typical limits
SPARSE = "manycore_snn:threshold_warmup=true"
TIME_STEPS = 16
MAX_SPIKE_PROBABILITY = 0.2
IMAGES = 14_400
EPOCHS = 3
TEST_IMAGES = 3000
TOO_SHORT = "our spike trains have 16 time steps, and the authors' have 250"
CODE = "the authors' code"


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
    steps = EPOCHS * IMAGES // BATCH
    train_data = spike_trains(lab, IMAGES, test=False)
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

    limits = lab.pick(short=MAX_ACTIVITIES[:1], default=MAX_ACTIVITIES)
    sparse = {f"{100 * limit:g} % active": Method(f"{SPARSE},max_activity={limit}") for limit in limits}
    recipe = PaperRecipe(
        title="Spike trains of Fashion-MNIST, 3 epochs",
        task=build_task(LIFNeuron()),
        samples=EPOCHS * IMAGES,
        workers=1,
        batch=BATCH,
        methods={"dense": Method("single", build_task(LIFNeuron(grad_threshold=-math.inf))), **sparse},
        num_evaluations=6,
        sources=Sources(
            model=CODE, optimizer=CODE, schedule=f"{CODE}, but shorter", baselines=CODE, figures="the introduction"
        ),
    )
    outcome = run_recipe(lab, recipe)
    for name, method in recipe.methods.items():
        start = TrainingJob(task=method.task or recipe.task, cluster="dgx-a100", workers=1, batch=BATCH, steps=20)
        outcome.step_times[name] = lab.train(start, method.strategy).step_time
    speedup = outcome.step_times["dense"] / outcome.step_times["10 % active"]
    note = "ours runs on the A100 too; the paper's number needs a Graphcore IPU"
    return Findings(
        basis="simulated",
        headline=ratio("speedup over dense training on an A100", speedup, (5, 10), note),
        baseline=ratio("dense training", 1.0),
        others=[outcome.quality(name, "dense", TOO_SHORT) for name in sparse],
        tables=outcome.tables(),
        plots=[outcome.plot()],
    )
