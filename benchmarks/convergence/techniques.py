"""What each technique adds to DiLoCo, on `text` and a wide-area network. No option is tuned."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import pairwise
from statistics import fmean

import geartrain as gt
from benchmarks.common.results import Header, Outputs
from benchmarks.common.tasks import cpu_cluster

WORKERS = 4
BATCH = 32
STEPS = 1000
EVALUATE_EVERY = 100
SEEDS = (0, 1, 2)
TARGET_BITS_PER_BYTE = 3.3

TECHNIQUES = {
    "DiLoCo": "diloco",
    "and 8 bits": "diloco:codec=int8",
    "and a delay": "diloco:codec=int8,delay=5",
    "and fragments": "diloco:codec=int8,delay=5,fragments=4",
    "and 4 bits": "diloco:codec=int4,delay=5,fragments=4",
}
METRIC = "bits_per_byte"


def steps_to_target(evaluations: Mapping[int, Mapping[str, float]], target: float) -> float:
    """Return the step at which the line through the evaluations first falls to `target`, or infinity."""
    curve = sorted((step, metrics[METRIC]) for step, metrics in evaluations.items())
    for (step, value), (next_step, next_value) in pairwise(curve):
        if value > target >= next_value:
            return step + (next_step - step) * (value - target) / (value - next_value)
    return math.inf


def format_range(values: Sequence[float], digits: int) -> str:
    if not all(map(math.isfinite, values)):
        return f"not reached with {sum(map(math.isinf, values))} of {len(values)} seeds"
    return f"{fmean(values):.{digits}f} ({min(values):.{digits}f} to {max(values):.{digits}f})"


def added_techniques(quick: bool) -> Outputs:
    techniques = dict(list(TECHNIQUES.items())[-1:]) if quick else TECHNIQUES
    yield Header(
        "technique", "strategy", "sent kB per step", "step ms", "bits per byte", f"seconds to {TARGET_BITS_PER_BYTE}"
    )
    for technique, strategy in techniques.items():
        results = []
        for seed in SEEDS[:1] if quick else SEEDS:
            result = gt.train(
                f"text:decay_steps={STEPS}",
                strategy=strategy,
                engine="simulated",
                cluster=cpu_cluster(1, "100 Mbit/s", "10 ms"),
                workers=WORKERS,
                batch=BATCH,
                steps=2 if quick else STEPS,
                seed=seed,
                evaluate_every=0 if quick else EVALUATE_EVERY,
            )
            results.append(result)
        seconds = []
        for result in results:
            steps = steps_to_target(result.quality.evaluations, TARGET_BITS_PER_BYTE)
            seconds.append(steps * result.timing.step_time)
        yield (
            technique,
            f"`{strategy}`",
            f"{fmean(result.traffic.bytes_sent_per_rank for result in results) / 1e3:.1f}",
            f"{fmean(result.timing.step_time for result in results) * 1e3:.1f}",
            format_range([result.quality.metrics[METRIC] for result in results], 3),
            format_range(seconds, 1),
        )
