"""SASG against SGD and LASG, in the uploads and uploaded bytes of equally many steps."""

from __future__ import annotations

from dataclasses import replace
from statistics import harmonic_mean

from geartrain.papers.shared.estimates import (
    ratio,
    speedups,
)
from geartrain.papers.shared.findings import Findings
from geartrain.papers.shared.image_task import CONSTANT, MNIST_EPOCH, ImageClassifier, ImageTask
from geartrain.papers.shared.lab import Lab, TrainedRuns
from geartrain.papers.shared.recipe import EXACT, Method, PaperRecipe, Sources, run_recipe
from geartrain.reports.charts import ChartAxis

DENSITY = 0.01
# A baseline's uploads over SASG's, as means of three logged seeds: for CIFAR-10 and for MNIST.
PUBLISHED_SAVINGS = {"SGD": (1.16, 2.53), "LASG": (1.14, 1.41)}
CODE = "the authors' code"
# The authors add the gradients of ten workers, with a step size of 0.005.
TASK = ImageTask(network=ImageClassifier((128,)), lr=0.05, schedule=CONSTANT)
RECIPE = PaperRecipe(
    title="An MLP on Fashion-MNIST, 3 epochs",
    task=TASK,
    samples=3 * MNIST_EPOCH,
    workers=10,
    batch=100,
    methods={"SASG": Method("sasg"), "LASG": Method("sasg:density=1"), "SGD": EXACT},
    sources=Sources(split=CODE, optimizer=CODE, baselines=CODE, figures="the authors' logs"),
)


def run(lab: Lab) -> Findings:
    """Train with each method for the same steps, and count its uploads."""
    lab.use_seeds(8)  # With three, the result differed between processors.
    outcome = run_recipe(lab, RECIPE)
    outcome.set_target_below("SASG", "SGD")
    uploads = {name: _uploads_per_step(outcome.runs[name]) for name in ("SASG", "LASG")}
    uploads["SGD"] = [float(RECIPE.workers)] * len(uploads["SASG"])
    savings = {}
    for name, published in PUBLISHED_SAVINGS.items():
        savings[name] = ratio(f"saving of uploads over {name}", speedups(uploads[name], uploads["SASG"]), published)
    bit_savings = [saving / DENSITY for saving in savings["SGD"].values]

    curves = {name: runs.curve(harmonic_mean(uploads[name])) for name, runs in outcome.runs.items()}
    plot = replace(outcome.plot(), x=ChartAxis(title="uploads, at each method's mean rate"), lines=curves)
    return Findings(
        basis="measured",
        headline=savings["SGD"],
        baseline=ratio("LASG", speedups(uploads["SGD"], uploads["LASG"])),
        others=[
            savings["LASG"],
            ratio("saving of uploaded bits over SGD", bit_savings),
            outcome.quality("SASG", "SGD"),
        ],
        tables=outcome.tables(),
        plots=[plot],
    )


def _uploads_per_step(trained: TrainedRuns) -> list[float]:
    """Return the mean number of workers that upload in a step, for each seed."""
    rates = []
    for run in trained.runs:
        total = sum(counts.get("uploads", 0) for counts in run.nodes.counts.values())
        rates.append(total / max(1, run.steps))
    return rates
