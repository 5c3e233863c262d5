"""AdaScale against linear scaling with warm-up, at up to 64 times the batch of a small-batch recipe."""

from __future__ import annotations

import math
from dataclasses import replace

from geartrain.papers.shared.estimates import amount, paired
from geartrain.papers.shared.findings import Findings
from geartrain.papers.shared.image_task import MNIST_EPOCH, Decay, ImageTask
from geartrain.papers.shared.lab import Lab
from geartrain.papers.shared.recipe import EXACT, Method, PaperRecipe, Sources, run_recipe

SCALES = (64, 8)
WARMUP_SHARE = 0.055  # the paper's, for linear scaling
SMALL = "small batch"

SOURCES = Sources(schedule="the paper's form; ours is shorter", baselines="the paper", figures="the paper")
RECIPE = PaperRecipe(
    title="An MLP on Fashion-MNIST, 5 epochs",
    task=ImageTask(lr=0.02, momentum=0.9, schedule=Decay(0.02)),
    samples=5 * MNIST_EPOCH,
    workers=1,
    batch=32,
    methods={SMALL: EXACT},
    sources=SOURCES,
)


def run(lab: Lab) -> Findings:
    """Tune the small batch, and scale it in both ways. The claim is that this needs no further tuning."""
    lab.use_seeds(8)  # Linear scaling is unstable, so with three the result differed between reruns.
    outcome = run_recipe(lab, RECIPE)
    recipe = outcome.recipe
    assert isinstance(recipe.task, ImageTask)
    task = replace(recipe.task, lr=recipe.task.lr * outcome.runs[SMALL].lr_scale)
    scales = lab.pick(short=(4,), default=SCALES)
    for scale in scales:
        # AdaScale gets the small batch's steps, and ends when its gains add up to them.
        strategy = f"adascale:num_microbatches={scale}"
        batch = scale * recipe.batch
        adaptive = Method(strategy, task, samples=scale * recipe.samples, batch=batch, is_tuned=False)
        outcome.add(lab, f"AdaScale x{scale}", replace(adaptive, num_evaluations=10 * scale))
        outcome.add(lab, f"linear x{scale}", replace(_linear_scaling(task, scale), batch=batch, is_tuned=False))

    largest = max(scales)
    ours = f"AdaScale x{largest}"

    # A run that diverged counts as guessing one of the ten classes.
    linear = [0.1 if math.isnan(accuracy) else accuracy for accuracy in outcome.runs[f"linear x{largest}"].metrics]
    accuracies = outcome.runs[ours].metrics
    others = [outcome.quality(f"AdaScale x{scale}", SMALL) for scale in scales]
    others.append(paired(f"final accuracy of {ours} against linear x{largest}", accuracies, linear))
    return Findings(
        basis="measured",
        headline=amount(f"final accuracy with {largest} times the batch", accuracies, published="no loss"),
        baseline=amount("linear scaling with warm-up", linear),
        others=others,
        tables=outcome.tables(),
        plots=[outcome.plot()],
    )


def _linear_scaling(task: ImageTask, scale: int) -> Method:
    """Return exact training whose learning rate warms up to `scale` times that of `task`."""
    assert isinstance(task.schedule, Decay)
    schedule = replace(task.schedule, warmup=WARMUP_SHARE, warmup_factor=1 / scale)
    return Method("ddp", replace(task, lr=scale * task.lr, schedule=schedule))
