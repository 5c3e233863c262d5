"""Usable batch sizes on streaming data, and Krasulina's method against its published errors."""

from __future__ import annotations

import math
import statistics

from benchmarks.common.results import Header, Outputs
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.papers.studies.streaming_pca import KrasulinaPCATask
from geartrain.perf.cluster.files import load_cluster
from geartrain.strategies import parse
from geartrain.training.early_stopping import StoppingTargets
from geartrain.training.task.definition import Task
from geartrain.training.trainer import Trainer
from tests.strategies.regression_task import Regression

CLUSTER = load_cluster("ethernet-1g")
SAMPLES = 16_384
DATASETS = 3
METHODS = ("streams", "streams:accelerated=true", "streams:rounds=2", "streams:rounds=2,accelerated=true")

# Batch, c and the mean errors of 200 runs after 1e3, 1e4, 1e5 and 1e6 samples, from the authors' stored results.
PUBLISHED = (
    (500, 90.0, (2.4e-1, 1.3e-2, 1.1e-4, 1.4e-6)),
    (1000, 110.0, (4.2e-1, 2.5e-2, 5.1e-4, 2.5e-6)),
    (2000, 100.0, (4.2e-1, 6.9e-2, 3.2e-3, 5.5e-6)),
)


def errors(text: str, task: Task, batch: int, steps: int, workers: int, every: int = 0) -> dict[int, float]:
    """Map the number of samples seen to the model's error, periodically or after the last step only."""
    targets = StoppingTargets(evaluate_every=every)
    main = Trainer(strategy=parse(text), task=task, steps=steps, batch=batch, targets=targets)
    result = SimulatedEngine().run(main, CLUSTER, workers=workers).results[0]
    periodic = {(step + 1) * batch: metrics["error"] for step, metrics in result.evaluations} if every else {}
    return periodic | {steps * batch: result.metrics["error"]}


def tuned_error(strategy: str, batch: int, samples: int) -> float:
    """Return the mean error of a regression on three datasets, at the learning rate that is best on a fourth."""

    def final_error(rate: float, dataset: int) -> float:
        task = Regression(rate=rate, samples=samples, data=dataset)
        error = errors(strategy, task, batch, samples // batch, workers=4)[samples]
        return error if math.isfinite(error) else math.inf

    best = min((0.1, 0.3, 1.0), key=lambda rate: final_error(rate, DATASETS))
    return statistics.fmean(final_error(best, dataset) for dataset in range(DATASETS))


def batch_sizes(quick: bool) -> Outputs:
    yield Header("batch", *(f"`{text}`" for text in METHODS))
    for batch in (128,) if quick else (128, 512, 2048):
        yield batch, *(f"{tuned_error(text, batch, 256 if quick else SAMPLES):.2g}" for text in METHODS)


def principal_component(quick: bool) -> Outputs:
    counts = (10**3, 10**4) if quick else (10**3, 10**4, 10**5, 10**6)
    yield Header("batch", *(f"after {count:,} samples" for count in counts))
    for batch, c, published in PUBLISHED:
        tasks = [KrasulinaPCATask(c=c, samples=counts[-1], data=dataset) for dataset in range(1 if quick else 5)]
        runs = [
            errors("streams", task, batch, counts[-1] // batch, workers=2, every=max(1, 1000 // batch))
            for task in tasks
        ]
        ours = [statistics.fmean(run[max(count, batch)] for run in runs) for count in counts]
        yield batch, *(f"{error:.2g} ({reference:.2g})" for error, reference in zip(ours, published, strict=False))
