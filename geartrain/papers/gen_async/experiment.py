"""How a delay, the learning rate and the number of samples affect the generalization of asynchronous SGD."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from statistics import fmean

import numpy as np
from torch import nn

from geartrain.papers.gen_async.delays import DelayedWorkers
from geartrain.papers.shared.estimates import (
    amount,
    ratio,
    speedups,
)
from geartrain.papers.shared.findings import BarPlot, Findings
from geartrain.papers.shared.image_task import MNIST_EPOCH, ImageTask
from geartrain.papers.shared.lab import Lab, TrainedRuns
from geartrain.papers.shared.recipe import Method, PaperRecipe, Sources, run_recipe
from geartrain.reports.charts import ChartAxis
from geartrain.tasks.classification_losses import classification_metrics
from geartrain.tasks.fashion_mnist import load_split

EPOCHS = 150
FEW_IMAGES = MNIST_EPOCH // 16


@dataclass(frozen=True)
class InverseDecay:
    """The authors' schedule, which divides the learning rate by 1 + 0.05 * epoch."""

    def __call__(self, progress: float) -> float:
        return 1 / (1 + 0.05 * math.floor(progress * EPOCHS))


@dataclass(frozen=True, kw_only=True)
class DelayedTask(ImageTask):
    """Four workers, whose delays are 0, `max_delay` and two random ones. It also reports the "training_accuracy"."""

    max_grad_norm = 1.0

    max_delay: int

    def build_model(self, seed: int) -> nn.Module:
        model = super().build_model(seed)
        if not self.max_delay:
            return model
        drawn = np.random.default_rng(seed).integers(self.max_delay + 1, size=2).tolist()
        return DelayedWorkers(model, [0, self.max_delay, *drawn])

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        metrics = super().evaluate(model)
        if not metrics:
            return {}
        device = next(model.parameters()).device
        seen = [tensor[: self.train_samples].to(device) for tensor in load_split("train")]
        return metrics | {"training_accuracy": classification_metrics(model, seen)["accuracy"]}


TASK = DelayedTask(lr=0.1, schedule=InverseDecay(), max_delay=16)
SMALL_TASK = replace(TASK, train_samples=FEW_IMAGES)
SCRIPT = "the first author's script"
RECIPE = PaperRecipe(
    title=f"An MLP on Fashion-MNIST, {EPOCHS} epochs",
    task=TASK,
    samples=EPOCHS * MNIST_EPOCH,
    workers=1,
    batch=4 * 64,
    methods={
        "asynchronous": Method("single"),
        "synchronous": Method("single", replace(TASK, max_delay=0)),
        "few images": Method("single", SMALL_TASK, EPOCHS * FEW_IMAGES),
        # The lowest and the highest of the authors' learning rates.
        "few images, 0.05": Method("single", replace(SMALL_TASK, lr=0.05), EPOCHS * FEW_IMAGES, is_tuned=False),
        "few images, 0.4": Method("single", replace(SMALL_TASK, lr=0.4), EPOCHS * FEW_IMAGES, is_tuned=False),
    },
    sources=Sources(split=SCRIPT, optimizer=SCRIPT, schedule=SCRIPT, figures="none in the abstract"),
)


def run(lab: Lab) -> Findings:
    """Train with and without delays, and with delays on a sixteenth of the images."""
    lab.use_seeds(8)  # With three, the result differed between processors.
    outcome = run_recipe(lab, RECIPE)
    gaps = {name: _gaps(runs) for name, runs in outcome.runs.items()}
    more_images = speedups(gaps["few images"], gaps["asynchronous"])
    lower_lr = speedups(gaps["few images, 0.4"], gaps["few images, 0.05"])
    bars = {name: fmean(values) for name, values in gaps.items()}
    plot = BarPlot("Training accuracy minus test accuracy", ChartAxis(title="gap in accuracy"), bars)
    return Findings(
        basis="measured",
        headline=amount("final accuracy with delays of up to 16 steps", outcome.runs["asynchronous"].metrics),
        baseline=amount("synchronous SGD", outcome.runs["synchronous"].metrics),
        others=[
            outcome.quality("asynchronous", "synchronous"),
            ratio("narrower gap with 16 times the images", more_images),
            ratio("narrower gap with an eighth of the learning rate", lower_lr),
        ],
        tables=outcome.tables(),
        plots=[plot],
    )


def _gaps(trained: TrainedRuns) -> list[float]:
    """Return the training accuracy minus the test accuracy for each seed, or NaN if training diverged."""
    gaps = []
    for result, test_accuracy in zip(trained.runs, trained.metrics, strict=True):
        gap = result.quality.metrics.get("training_accuracy", math.nan) - test_accuracy
        gaps.append(max(gap, 1e-4))  # at least one test image, so that ratios stay defined
    return gaps
