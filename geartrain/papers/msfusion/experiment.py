"""MSfusion against HeteroFL and FedRolex, in which all participants train the same slice of the model."""

from __future__ import annotations

from dataclasses import dataclass, replace
from statistics import fmean

import torch

from geartrain.papers.shared.estimates import (
    ratio,
    speedups,
)
from geartrain.papers.shared.findings import Findings
from geartrain.papers.shared.image_task import ImageTask
from geartrain.papers.shared.lab import Lab
from geartrain.papers.shared.recipe import Method, PaperRecipe, Sources, run_recipe
from geartrain.tasks.fashion_mnist import small_network

LOCAL_BATCH = 64
LOCAL_IMAGES = 3000
EPOCHS = 8
PERIOD = 10
OURS = f"msfusion:width=0.25,period={PERIOD}"
ONE_WINDOW = f"{OURS},stagger=false,contrastive_weight=0"
FEWER = "5 of half width"


@dataclass(frozen=True)
class Network:
    """The network of the task `fashion-mnist`, whose full width is 16."""

    width: int

    def __call__(self) -> torch.nn.Module:
        return small_network(self.width)


TASK = ImageTask(network=Network(16), lr=0.06, momentum=0.9, weight_decay=1e-4, train_samples=10 * LOCAL_IMAGES)
RECIPE = PaperRecipe(
    title=f"A CNN on Fashion-MNIST, {EPOCHS} epochs",
    task=TASK,
    samples=EPOCHS * 10 * LOCAL_IMAGES,
    workers=10,
    batch=10 * LOCAL_BATCH,
    methods={
        "MSfusion": Method(OURS),
        "FedRolex": Method(f"{ONE_WINDOW},shift=0.1"),
        "HeteroFL": Method(f"{ONE_WINDOW},shift=0"),
        "a narrow model": Method(f"local_sgd:period={PERIOD}", replace(TASK, network=Network(4))),
        FEWER: Method(
            f"msfusion:width=0.5,period={PERIOD}",
            replace(TASK, train_samples=5 * LOCAL_IMAGES),  # Each participant brings its own data.
            samples=EPOCHS * 5 * LOCAL_IMAGES,
            workers=5,
            batch=5 * LOCAL_BATCH,
        ),
    },
    sources=Sources(baselines="public reviews", figures="none that we could read"),
)


def run(lab: Lab) -> Findings:
    """Train the three methods, a plain narrow model, and MSfusion again with fewer and wider participants."""
    outcome = run_recipe(lab, RECIPE)
    best_baseline = min(outcome.runs["HeteroFL"].errors, outcome.runs["FedRolex"].errors, key=fmean)
    ratios = speedups(best_baseline, outcome.runs["MSfusion"].errors)
    return Findings(
        basis="measured",
        headline=ratio("lower test error than the better of HeteroFL and FedRolex", ratios),
        baseline=ratio("a plain narrow model", speedups(best_baseline, outcome.runs["a narrow model"].errors)),
        others=[outcome.quality("MSfusion", "a narrow model"), outcome.quality("MSfusion", FEWER)],
        tables=outcome.tables(),
        plots=[outcome.plot()],
    )
