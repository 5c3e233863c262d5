"""Learning from a stream that is faster than one worker: logistic regression, and the first principal component."""

from __future__ import annotations

from statistics import fmean

from geartrain.papers.shared.estimates import (
    amount,
    ratio,
    speedups,
)
from geartrain.papers.shared.findings import Findings, LinePlot, ResultTable
from geartrain.papers.shared.lab import FullSizeJob, Lab, TrainingJob
from geartrain.papers.shared.payoff import find_payoff
from geartrain.papers.shared.recipe import Method, Outcome, PaperRecipe, Sources, run_recipe
from geartrain.papers.shared.setups import uniform_workload
from geartrain.papers.streams.task import NUM_FEATURES, KrasulinaPCATask, LogisticStreamTask
from geartrain.reports.charts import ChartAxis
from geartrain.simulator.compute.models import Roofline

# For T samples, the theory allows batches of about T^(1/2), or T^(3/4) with acceleration.
SAMPLES = 65_536
LARGE_ENOUGH_BATCH = 256
ACCELERATED_BATCH = 4096
UNLIMITED_BATCH = 64
ARRIVAL_RATE = 100_000
THROUGHPUT = 25_000
# `with_throughput` sets the speed, so the operations only need to dominate the update.
MODEL = uniform_workload("logistic regression", parameters=NUM_FEATURES, forward_flop=1e6)
DMB = "streams:average_iterates=true"
GOSSIP = {
    "gossip": f"{DMB},rounds=2",
    "gossip, last model": "streams:rounds=2",
    "gossip, accelerated": "streams:rounds=2,accelerated=true",
}

# The results stored with the authors' code: for each batch, the best c of the rate c/k, and the errors by samples.
PUBLISHED_PCA = {
    500: (90.0, {10**4: 1.3e-2, 10**5: 1.1e-4, 10**6: 1.4e-6}),
    1000: (110.0, {10**4: 2.5e-2, 10**5: 5.1e-4, 10**6: 2.5e-6}),
    2000: (100.0, {10**4: 6.9e-2, 10**5: 3.2e-3, 10**6: 5.5e-6}),
}


def run(lab: Lab) -> Findings:
    """Simulate which share of the stream each batch size can use, and train on that many samples."""
    workers = lab.pick(short=2, default=8)
    batches = lab.pick(short=[LARGE_ENOUGH_BATCH], default=[16, 64, LARGE_ENOUGH_BATCH, 1024, ACCELERATED_BATCH])
    shares = {}
    methods = {"unlimited": _method(DMB, 1, UNLIMITED_BATCH, SAMPLES)}
    for batch in batches:
        step = lab.simulate(_full_size(workers, batch), f"streams:arrival_rate={ARRIVAL_RATE}", steps=4)
        shares[batch] = min(1.0, batch / (ARRIVAL_RATE * step.step_time))
        # With an all-reduce, the model depends only on the global batch.
        methods[f"batch {batch}"] = _method(DMB, 1, batch, round(shares[batch] * SAMPLES))
    for name, strategy in GOSSIP.items():
        methods[name] = _method(strategy, workers, ACCELERATED_BATCH, SAMPLES)
    recipe = PaperRecipe(
        title="Logistic regression, one pass over the stream",
        task=LogisticStreamTask(lr=1.0, samples=SAMPLES),
        samples=SAMPLES,
        workers=workers,
        batch=LARGE_ENOUGH_BATCH,
        methods=methods,
        num_evaluations=1,
        sources=Sources(baselines="recalled", figures="none in the abstract"),
    )
    outcome = run_recipe(lab, recipe)
    unlimited = outcome.runs["unlimited"].metrics
    errors = {batch: outcome.runs[f"batch {batch}"].metrics for batch in batches}
    gossip = {name: outcome.runs[name].metrics for name in GOSSIP}
    # In a run of few steps, the last model can be better than the mean.
    plain_gossip = min(gossip["gossip"], gossip["gossip, last model"], key=fmean)
    acceleration = speedups(plain_gossip, gossip["gossip, accelerated"])
    pca_table, pca_factor = _principal_component(lab)

    ratios = speedups(_errors(lab, outcome, f"batch {LARGE_ENOUGH_BATCH}"), _errors(lab, outcome, "unlimited"))
    note = "lower is better; dropped samples are only counted, and shorten the training"
    headline = ratio("error with a batch of 256, over an unlimited machine's", ratios, "same order", note)
    others = [
        amount("share of the stream that a batch of 256 uses", 100 * shares[LARGE_ENOUGH_BATCH], "%", "all"),
        ratio("lower error by acceleration, with gossip and a batch of 4,096", acceleration),
        ratio("largest factor between our PCA errors and the authors'", pca_factor, "9 figures in arXiv 2001.01017"),
    ]

    rows = [[str(batch), f"{100 * (1 - share):.0f}"] for batch, share in shares.items()]
    plot = LinePlot(
        f"Error after {SAMPLES:,} samples have arrived",
        ChartAxis(title="global batch", log=True, ticks=batches),
        ChartAxis(title="excess loss", log=True),
        {
            f"{workers} workers": [(batch, fmean(errors[batch])) for batch in batches],
            f"unlimited machine with a batch of {UNLIMITED_BATCH}": [(batch, fmean(unlimited)) for batch in batches],
            "accelerated with gossip": [(ACCELERATED_BATCH, fmean(gossip["gossip, accelerated"]))],
        },
    )
    # Both are exact, so the faster step keeps up with a faster stream.
    job = _full_size(workers, LARGE_ENOUGH_BATCH)
    today = find_payoff(lab, job, "streams", "streams", "latency", measure="step time with a batch of 256")
    return Findings(
        basis="simulated",
        headline=headline,
        baseline=ratio(f"a batch of {batches[0]}, which drops samples", fmean(errors[batches[0]]) / fmean(unlimited)),
        others=others,
        tables=[ResultTable("The stream", ["batch", "dropped [%]"], rows), *outcome.tables(), pca_table, today.table],
        plots=[plot, today.plot],
    )


def _errors(lab: Lab, outcome: Outcome, name: str) -> list[float]:
    """Return a method's final errors with ten seeds, since they are noisy and cheap."""
    job = outcome.recipe.training_job(outcome.recipe.methods[name])
    seeds = range(lab.pick(short=2, default=10))
    return lab.train_seeds(name, job, DMB, outcome.runs[name].lr_scale, seeds).metrics


def _full_size(workers: int, batch: int) -> FullSizeJob:
    job = FullSizeJob(workload=MODEL, cluster="ethernet-10g", workers=workers, batch=batch, compute=Roofline())
    return job.with_throughput(THROUGHPUT)


def _method(strategy: str, workers: int, batch: int, samples: int) -> Method:
    # The search starts where the rates of all steps add up to 400, unless that is unstable.
    task = LogisticStreamTask(lr=min(400 * batch / samples, 4.0), samples=SAMPLES)
    return Method(strategy, task, samples=samples, workers=workers, batch=batch)


def _principal_component(lab: Lab) -> tuple[ResultTable, float]:
    """Return our errors of Krasulina's method beside the authors', and the largest factor between them."""
    seeds_by_samples = lab.pick(
        short={10**4: 1},
        default={10**4: 20, 10**5: 8, 10**6: 2},
    )
    rows = []
    factors = []
    for batch, (_, published) in PUBLISHED_PCA.items():
        row = [f"{batch:,}"]
        for samples, num_seeds in seeds_by_samples.items():
            error = fmean(_pca_errors(lab, batch, samples, num_seeds))
            factors.append(max(error / published[samples], published[samples] / error))
            row.append(f"{error:.1e} ({published[samples]:.1e})")
        rows.append(row)
    headers = ["batch", *(f"{samples:,} samples" for samples in seeds_by_samples)]
    return ResultTable("Error of the first principal component (the authors')", headers, rows), max(factors)


def _pca_errors(lab: Lab, batch: int, samples: int, num_seeds: int) -> list[float]:
    task = KrasulinaPCATask(c=PUBLISHED_PCA[batch][0], samples=samples)
    job = TrainingJob(task=task, workers=1, batch=batch, steps=samples // batch)
    return [lab.train(job, "streams", seed).metrics[0] for seed in range(num_seeds)]
