"""Decentralized SGD on a ring that is shuffled in every step, against a fixed ring, with 64 workers."""

from __future__ import annotations

from geartrain.papers.shared.estimates import (
    amount,
    ratio,
    speedups,
)
from geartrain.papers.shared.findings import Findings
from geartrain.papers.shared.image_task import MNIST_EPOCH, ImageTask
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.recipe import EXACT, Method, PaperRecipe, Sources, run_recipe
from geartrain.papers.shared.setups import uniform_workload
from geartrain.simulator.compute.models import Roofline

# 2,000 hours of speech at 100 frames per second, cut into sequences of 21 frames.
EPOCHS = 16
SEQUENCES = EPOCHS * 2000 * 3600 * 100 / 21
LSTM = uniform_workload("speech LSTM", parameters=43_000_000, tensors=4, forward_flop=2 * 43e6 * 21)
THROUGHPUT = SEQUENCES / (7 * 24 * 3600)  # one week on one GPU, from arXiv 1904.04956
BATCH = 8192
PUBLISHED_HOURS = {64: 2.28, 128: 1.98}

OURS = "random ring"
DELAY_BY_ONE = "delay-by-one"  # the authors' follow-up, arXiv 2110.11199, credits it with the time on 128 GPUs
RECIPE = PaperRecipe(
    title="An MLP on Fashion-MNIST, 16 epochs",
    task=ImageTask(momentum=0.9),
    samples=EPOCHS * MNIST_EPOCH,
    workers=64,
    batch=BATCH,
    methods={
        OURS: Method("dpsgd:graph=random_ring"),
        "fixed ring": Method("dpsgd:graph=ring"),
        DELAY_BY_ONE: Method("dpsgd:graph=uniform"),
        "exact": EXACT,
    },
    sources=Sources(schedule="our choice; the epochs are recalled", baselines="the abstract", figures="the abstract"),
)


def run(lab: Lab) -> Findings:
    """Train on both rings and with delay-by-one for the same epochs, and time the speech model."""
    lab.use_seeds(8)  # With three, the result differed between processors.
    outcome = run_recipe(lab, RECIPE)
    outcome.set_target_below(OURS, "exact")
    job = _full_size(lab.pick(short=4, default=RECIPE.workers))
    outcome.time_steps(lab, job, steps=4)
    larger = lab.simulate(_full_size(2 * job.workers), RECIPE.methods[DELAY_BY_ONE].strategy, steps=4)
    hours = [SEQUENCES / BATCH * step_time / 3600 for step_time in (outcome.step_times[OURS], larger.step_time)]
    fixed = outcome.runs["fixed ring"].errors
    return Findings(
        basis="measured",
        headline=ratio(
            "final error on a fixed ring over that on a random ring", speedups(fixed, outcome.runs[OURS].errors)
        ),
        baseline=ratio("exact all-reduce", speedups(fixed, outcome.runs["exact"].errors)),
        others=[
            outcome.quality(OURS, "exact"),
            outcome.quality(DELAY_BY_ONE, "exact"),
            amount("hours for the speech model on 64 GPUs", hours[0], published=f"{PUBLISHED_HOURS[64]}"),
            amount("hours with delay-by-one on 128 GPUs", hours[1], published=f"{PUBLISHED_HOURS[128]}"),
        ],
        tables=outcome.tables(),
        plots=[outcome.plot()],
    )


def _full_size(workers: int) -> FullSizeJob:
    job = FullSizeJob(workload=LSTM, cluster="ac922", workers=workers, batch=BATCH, compute=Roofline())
    return job.with_throughput(THROUGHPUT)
