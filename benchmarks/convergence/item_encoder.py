"""`cached_gear` against DDP and a frozen encoder, on real processes, for a recommender with a pretrained MiniLM.

Every training has two cores and the same seconds. Each method's learning rate and batch size are tuned on
seed 0, and its best setting is trained on three other seeds. `cached_gear` keeps its default options.

The job and the targets were fixed before the first full run, from pilots of exact training and of the frozen
encoder. Finished trainings are saved in build/, so an interrupted benchmark continues. That file knows nothing of the
code that made a run: delete it after a change to the task or to a strategy.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from itertools import pairwise
from statistics import fmean

import torch

import geartrain as gt
from benchmarks.common.results import ROOT, Header, Outputs
from benchmarks.common.seeds import TEST_SEEDS, format_mean
from geartrain.common.errors import NonFiniteLossError
from geartrain.common.output_files import write_files_atomically
from geartrain.compare.tuner import TuningScore, tune
from geartrain.papers.gear_training.package_recommendation import PackagesRecommend
from geartrain.papers.gear_training.pretrained_encoder import encode_all_items

SAVED_RUNS = ROOT / "build/item-encoder-runs.json"
MODEL = "sentence-transformers/all-MiniLM-L6-v2"
MIN_DEPENDENTS = 30  # 1,130 items. An evaluation encodes them all, which the default 3,633 would make too slow.
CORES = 2
SECONDS = 90
QUICK_SECONDS = 5

STOP_MARGIN = 1.1
"""A callback sees each step's slowest worker, so its clock is fast where workers take turns. Curves are cut exactly."""

FIRST_BATCH = 8

TARGETS = {"recall": (0.52, 0.6), "recall_new": (0.49, 0.6)}
"""The first of each is a little below the pilot of exact training, and the second below that of the frozen encoder."""


@dataclass(frozen=True, kw_only=True)
class Method:
    """A way to train the recommender.

    Attributes:
        evaluate_every: Steps by batch size. They give about five evaluations, or many where those are cheap.
    """

    strategy: str
    workers: int
    evaluate_every: Mapping[int, int]
    frozen: bool = False


METHODS = {
    "`ddp`": Method(strategy="ddp", workers=CORES, evaluate_every={4: 12, 8: 8, 16: 5}),
    "`cached_gear`": Method(strategy="cached_gear", workers=CORES, evaluate_every={4: 30, 8: 18, 16: 10}),
    # Its steps are too short to gain from a second process, so one has both cores.
    "frozen encoder": Method(strategy="single", workers=1, evaluate_every={4: 80, 8: 40, 16: 20}, frozen=True),
}


@dataclass(frozen=True, kw_only=True)
class Setting:
    """One training of one of the `METHODS`."""

    method: str
    batch: int
    lr_scale: float
    seed: int
    seconds: float


@dataclass(frozen=True, kw_only=True)
class Curve:
    """The evaluations of a training. They are empty if it diverged.

    Attributes:
        times: Seconds of training, which include encoding the items for a frozen encoder, and sending weights to be
            evaluated.
        metrics: The values at these times, by name.
        overhead: The other seconds of the run: start-up and evaluations.
    """

    times: Sequence[float]
    metrics: Mapping[str, Sequence[float]]
    steps: int
    overhead: float

    def until(self, metric: str, seconds: float) -> list[tuple[float, float]]:
        """Return the times and values up to `seconds`. A run stops a little later, so the last one is interpolated."""
        points = list(zip(self.times, self.metrics.get(metric, ()), strict=True))
        kept = [point for point in points if point[0] <= seconds]
        if 0 < len(kept) < len(points):
            (start, before), (end, after) = points[len(kept) - 1 : len(kept) + 1]
            kept.append((seconds, before + (after - before) * (seconds - start) / (end - start)))
        return kept

    def best(self, metric: str, seconds: float) -> float:
        """Return the best value within `seconds`, as early stopping would keep it."""
        return max((value for _, value in self.until(metric, seconds)), default=0.0)

    def time_to(self, metric: str, target: float, seconds: float) -> float:
        """Return when the metric first reached `target`, or infinity if it did not within `seconds`."""
        points = self.until(metric, seconds)
        if points and points[0][1] >= target:
            return points[0][0]
        for (start, before), (end, after) in pairwise(points):
            if after >= target:
                return start + (end - start) * (target - before) / (after - before)
        return math.inf


class StopAfter(gt.Callback):
    """Stops a training after so many seconds of steps."""

    def __init__(self, seconds: float) -> None:
        self._seconds_left = seconds
        self._step = 0

    def on_log(self, metrics: gt.StepMetrics) -> gt.Action | None:
        self._seconds_left -= (metrics.step - self._step) * metrics.step_time
        self._step = metrics.step
        return gt.Action.STOP if self._seconds_left <= 0 else None


def _time_encoding_once() -> float:
    """Return the seconds in which all cores encode every item. The frozen task does that before its first step."""
    encoder = PackagesRecommend(min_dependents=MIN_DEPENDENTS, pretrained=MODEL).build_model(0).items
    num_items = PackagesRecommend(min_dependents=MIN_DEPENDENTS).build_model(0).items.item_tokens.size(0)
    torch.set_num_threads(CORES)
    start = time.perf_counter()
    encode_all_items(encoder, num_items)
    seconds = time.perf_counter() - start
    torch.set_num_threads(1)
    return seconds


def train(setting: Setting) -> Curve:
    """Train on real processes until the setting's seconds have passed."""
    method = METHODS[setting.method]
    evaluate_every = method.evaluate_every[setting.batch]
    offset = _time_encoding_once() if method.frozen else 0.0
    start = time.perf_counter()
    try:
        result = gt.train(
            PackagesRecommend(min_dependents=MIN_DEPENDENTS, pretrained=MODEL, frozen=method.frozen),
            strategy=method.strategy,
            workers=method.workers,
            batch=setting.batch,
            lr_scale=setting.lr_scale,
            seed=setting.seed,
            steps=1_000_000,
            evaluate_every=evaluate_every,
            callbacks=StopAfter(STOP_MARGIN * (setting.seconds - offset)),
            log_every=evaluate_every if method.frozen else 1,
            device="cpu",
            progress=False,
        )
    except NonFiniteLossError:
        return Curve(times=[], metrics={}, steps=0, overhead=0.0)
    evaluations = {**result.quality.evaluations, result.steps: result.quality.metrics}
    return Curve(
        times=[offset + result.timing.loss_times[step] for step in evaluations],
        metrics={name: [metrics[name] for metrics in evaluations.values()] for name in TARGETS},
        steps=result.steps,
        overhead=time.perf_counter() - start - result.timing.loss_times[result.steps],
    )


def saved_or_trained(setting: Setting) -> Curve:
    """Return the saved curve of `setting`, or else train and save it."""
    saved = json.loads(SAVED_RUNS.read_text()) if SAVED_RUNS.exists() else {}
    key = f"{MODEL} {MIN_DEPENDENTS} {setting}"
    if key not in saved:
        saved[key] = asdict(train(setting))
        SAVED_RUNS.parent.mkdir(exist_ok=True)
        write_files_atomically({SAVED_RUNS: json.dumps(saved).encode()})
    return Curve(**saved[key])


def _score(setting: Setting, time_limit: float) -> TuningScore:
    return TuningScore(loss=-saved_or_trained(setting).best("recall", SECONDS))


def _other_batches(setting: Setting) -> list[Setting]:
    return [replace(setting, batch=batch) for batch in (setting.batch // 2, 2 * setting.batch) if batch >= CORES]


def _format_times(times: Sequence[float]) -> str:
    reached = [seconds for seconds in times if math.isfinite(seconds)]
    if len(reached) == len(times):
        return format_mean(times, 1)
    return f"over {SECONDS} in {len(times) - len(reached)} of {len(times)}"


def time_to_recall(quick: bool) -> Outputs:
    """Yield the tuning, then each method's best recall and its seconds to the targets."""
    if quick:
        yield Header("method", "steps", *TARGETS)
        for method in METHODS:
            curve = train(Setting(method=method, batch=FIRST_BATCH, lr_scale=1.0, seed=0, seconds=QUICK_SECONDS))
            yield method, curve.steps, *(f"{curve.metrics[name][-1]:.3f}" for name in TARGETS)
        return

    yield Header("method", "recall on seed 0, by batch and lr scale")
    chosen = {}
    for method in METHODS:
        start = Setting(method=method, batch=FIRST_BATCH, lr_scale=1.0, seed=0, seconds=SECONDS)
        # Runs are limited by time on this machine, so they must not compete for its cores.
        result = tune(_score, [start], _other_batches, report=print)
        chosen[method] = (result.best.batch, result.best.lr_scale)
        recalls = [f"{each.batch}, {each.lr_scale:g}: {-score.loss:.3f}" for each, score in result.scores.items()]
        yield method, "; ".join(recalls)

    # The methods take turns, so that a slow spell of the machine does not fall on one of them.
    curves: dict[str, list[Curve]] = {method: [] for method in METHODS}
    for seed in TEST_SEEDS:
        for method, (batch, lr_scale) in chosen.items():
            setting = Setting(method=method, batch=batch, lr_scale=lr_scale, seed=seed, seconds=SECONDS)
            curves[method].append(saved_or_trained(setting))

    yield Header("method", "batch, lr scale", "steps", "start-up and evaluations [s]")
    for method, (batch, lr_scale) in chosen.items():
        steps = fmean(curve.steps for curve in curves[method])
        overhead = fmean(curve.overhead for curve in curves[method])
        yield method, f"{batch}, {lr_scale:g}", f"{steps:.0f}", f"{overhead:.0f}"
    for metric, targets in TARGETS.items():
        yield Header("method", f"best `{metric}` in {SECONDS} s", *(f"seconds to {target}" for target in targets))
        for method, runs in curves.items():
            times = [_format_times([run.time_to(metric, target, SECONDS) for run in runs]) for target in targets]
            yield method, format_mean([run.best(metric, SECONDS) for run in runs]), *times
