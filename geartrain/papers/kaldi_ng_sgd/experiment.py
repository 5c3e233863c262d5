"""Kaldi's model averaging with natural and with plain gradients, on one to eight jobs, in time to accuracy."""

from __future__ import annotations

from dataclasses import replace

from geartrain.papers.shared.estimates import (
    ratio,
    speedups,
)
from geartrain.papers.shared.findings import Findings
from geartrain.papers.shared.image_task import MNIST_EPOCH, Decay, ImageClassifier, ImageTask
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.recipe import Method, PaperRecipe, Sources, run_recipe
from geartrain.papers.shared.setups import uniform_workload
from geartrain.papers.shared.tuning import step_time

LOCAL_BATCH = 128  # Kaldi's on CPUs
NATURAL = "kaldi_ng_sgd:period=10"
# So much smoothing gives plain gradients, but keeps Kaldi's limit on the change per step.
PLAIN = f"{NATURAL},alpha=1e9,rank_in=1,rank_out=1"
TASK = ImageTask(network=ImageClassifier((128, 128)), lr=1.0, schedule=Decay(0.1))
PLAIN_TASK = replace(TASK, lr=0.25)
RECIPE = PaperRecipe(
    title="An MLP on Fashion-MNIST, 4 epochs",
    task=TASK,
    samples=4 * MNIST_EPOCH,
    workers=4,
    batch=4 * LOCAL_BATCH,
    methods={
        "1 job": Method(NATURAL, workers=1, batch=LOCAL_BATCH),
        "4 jobs": Method(NATURAL),
        "8 jobs": Method(NATURAL, workers=8, batch=8 * LOCAL_BATCH),
        "1 job, plain": Method(PLAIN, task=PLAIN_TASK, workers=1, batch=LOCAL_BATCH),
        "4 jobs, plain": Method(PLAIN, task=PLAIN_TASK),
        "exact": Method(NATURAL, workers=1),
    },
    target=0.87,
    sources=Sources(
        split="Kaldi's scripts",
        optimizer="Kaldi's code",
        schedule="Kaldi's tenfold decay; the length is ours",
        baselines="the introduction",
        figures="the introduction",
    ),
)

# The Fisher English recipe.
WORKLOAD = uniform_workload("p-norm-dnn", parameters=14_000_000, tensors=12, forward_flop=28e6)
FULL_SIZE_LOCAL_BATCH = 512
FULL_SIZE_STRATEGY = "kaldi_ng_sgd:period=781"  # 400,000 samples
SAMPLES_PER_SECOND = 400_000 / 90  # "every minute or two"


def run(lab: Lab) -> Findings:
    """Train with both kinds of gradients for each number of jobs."""
    lab.use_seeds(8)  # With three, the result differed between processors.
    outcome = run_recipe(lab, RECIPE)
    for name, method in RECIPE.methods.items():
        # One worker only stands in for the exact run, whose batch takes several jobs and an all-reduce in each step.
        strategy = "ddp" if name == "exact" else FULL_SIZE_STRATEGY
        jobs = (method.batch or RECIPE.batch) // LOCAL_BATCH
        outcome.step_times[name] = step_time(_full_size_job(jobs), strategy)

    headline = outcome.speedup(lab, "4 jobs", "1 job", 4)
    outcome.give_equal_time(lab, "4 jobs, plain", "1 job")
    others = [outcome.speedup(lab, "8 jobs", "1 job", (4, 8))]
    for name in ("1 job", "4 jobs"):
        ratios = speedups(outcome.runs[f"{name}, plain"].errors, outcome.runs[name].errors)
        others.append(ratio(f"lower final error than with plain gradients, {name}", ratios))
    return Findings(
        basis="predicted",
        headline=headline,
        baseline=ratio("local SGD", speedups(outcome.seconds("1 job"), outcome.seconds("4 jobs, plain"))),
        others=others,
        tables=outcome.tables(),
        plots=[outcome.plot()],
    )


def _full_size_job(jobs: int) -> FullSizeJob:
    job = FullSizeJob(workload=WORKLOAD, cluster="ethernet-1g", workers=jobs, batch=jobs * FULL_SIZE_LOCAL_BATCH)
    return job.with_throughput(SAMPLES_PER_SECOND)
