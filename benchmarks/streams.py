"""Measure usable batch sizes on streaming data, and compare Krasulina's method with published errors.

    python benchmarks/streams.py batches        a linear regression, exact averages and neighbours, with acceleration
    python benchmarks/streams.py component      the first principal component, after 1,000 to 1,000,000 samples

Everything trains with the `streams` strategy on simulated workers. `batches` uses the same number of samples for each
batch size, tunes the learning rate on one draw of the data and prints the mean of three others. Slower networks need
larger batches to avoid dropping data: the last column is the longest allowed exchange at 100,000 samples/s.
"""

from __future__ import annotations

import argparse
import math
import statistics
import sys
from collections.abc import Iterable
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))

from geartrain.analysis.studies.krasulina_streaming_pca import Krasulina
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.perf.cluster.load import load_cluster
from geartrain.strategies import parse
from geartrain.training.early_stopping import StoppingTargets
from geartrain.training.task.definition import Task
from geartrain.training.trainer import Trainer
from tests.strategies.regression_task import Regression

CLUSTER = load_cluster("ethernet-1g")
SAMPLES, DRAWS, ARRIVALS = 16_384, 3, 100_000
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
    found = {(step + 1) * batch: metrics["error"] for step, metrics in result["evaluations"]} if every else {}
    return found | {steps * batch: result["metric"]["error"]}


def batches() -> None:
    """Report the lowest error for each strategy and batch size."""
    print(f"| batch | {' | '.join(f'`{text}`' for text in METHODS)} | exchange |")
    print(f"|---:|{'---:|' * len(METHODS)}---:|", flush=True)
    for batch in (128, 512, 2048):
        row = []
        for text in METHODS:
            tried = {rate: _mean(text, rate, batch, [DRAWS]) for rate in (0.1, 0.3, 1.0)}
            best = min(tried, key=lambda rate: tried[rate] if math.isfinite(tried[rate]) else math.inf)
            row.append(f"{_mean(text, best, batch, range(DRAWS)):.2g} (rate {best:g})")
        print(f"| {batch} | {' | '.join(row)} | {1e3 * batch / ARRIVALS:g} ms |", flush=True)


def _mean(text: str, rate: float, batch: int, draws: Iterable[int]) -> float:
    tasks = [Regression(rate=rate, samples=SAMPLES, data=data) for data in draws]
    return statistics.fmean(
        error for task in tasks for error in errors(text, task, batch, SAMPLES // batch, workers=4).values()
    )


def component(draws: int) -> None:
    """Report each published error next to the reproduced one."""
    print("| batch | c | 1e3 | 1e4 | 1e5 | 1e6 |\n|---:|---:|---:|---:|---:|---:|", flush=True)
    for batch, c, published in PUBLISHED:
        runs = []
        for data in range(draws):
            task = Krasulina(c=c, samples=1_000_000, data=data)
            runs.append(errors("streams", task, batch, 1_000_000 // batch, workers=2, every=max(1, 1000 // batch)))
        cells = []
        for power, theirs in zip((3, 4, 5, 6), published, strict=True):
            seen = max(10**power, batch)
            cells.append(f"{statistics.fmean(run[seen] for run in runs):.1e} ({theirs:.1e})")
        print(f"| {batch} | {c:g} | {' | '.join(cells)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=["batches", "component"])
    parser.add_argument("--draws", type=int, default=3, help="of the data of `component`")
    given = parser.parse_args()
    if given.what == "batches":
        batches()
    else:
        component(given.draws)


if __name__ == "__main__":
    main()
