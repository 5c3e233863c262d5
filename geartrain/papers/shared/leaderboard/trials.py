"""`TrialRunner`, which trains and times the settings of one job, as `compare` would."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path

from geartrain.common.errors import ConfigurationError, RunError
from geartrain.common.metric_names import is_lower_better
from geartrain.papers.shared.fingerprint import option_values, run_values, strategy_fingerprint, task_values
from geartrain.papers.shared.leaderboard.jobs import SEEDS, NamedNetwork, TrainedJob
from geartrain.papers.shared.leaderboard.method import RankedMethod
from geartrain.papers.shared.saved_runs import load_or_train
from geartrain.run.arguments import resolve_task
from geartrain.run.options import RunOptions
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.progress_reporter import NullProgress, ProgressReporter
from geartrain.simulator.runs.run import Run
from geartrain.strategies import parse
from geartrain.training.results.run_result import RunResult
from geartrain.tuning.compare.compare import build_grid
from geartrain.tuning.compare.runner import execute_jobs

_TIMED_STEPS = 6
"""Enough to time an exact strategy, after the steps in which it profiles and one of warm-up."""

_FINGERPRINT_STEPS = 2
_REFUSED = {"refuses the job": 1.0}


@dataclass(frozen=True)
class Setting:
    """A strategy with all its options, a global batch size, and a multiple of the task's learning rate."""

    strategy: str
    batch: int
    lr_scale: float = 1.0


@dataclass(frozen=True)
class ConfirmedSetting:
    """A setting, and its run on one network for each of `SEEDS`, up to the first that misses the target."""

    setting: Setting
    results: Sequence[RunResult]

    @property
    def reaches_target(self) -> bool:
        """Whether every seed does."""
        return all(result.timing.time_to_target is not None for result in self.results)


def make_run(job: TrainedJob, method: RankedMethod, setting: Setting, network: NamedNetwork) -> Run:
    """Return a setting on a network, as the rest of geartrain takes it."""
    return Run(
        task=job.task,
        cluster=network.cluster,
        strategy=setting.strategy,
        workers=method.num_workers(job.workers),
        batch=setting.batch,
        batch_split=method.batch_split,
    )


class TrialRunner:
    """Runs one job on simulated clusters.

    Args:
        folder: Keeps finished runs, so that an interrupted leaderboard continues and exact methods share theirs.
    """

    def __init__(self, job: TrainedJob, folder: Path, progress: ProgressReporter) -> None:
        self.job = job
        self._folder = folder
        self._progress = progress

    def train(
        self, method: RankedMethod, setting: Setting, networks: Sequence[NamedNetwork], seed: int, max_steps: int
    ) -> list[RunResult]:
        """Train until the target on each network. Networks share a training wherever `compare` finds that valid.

        Raises:
            ConfigurationError: If the strategy refuses the job.
            RunError: If a run fails for another reason than divergence.
        """
        options = RunOptions(steps=max_steps, seed=seed, target_metric=self.job.target, progress=False)
        return self._execute(method, setting, networks, options)

    def confirm(
        self, method: RankedMethod, setting: Setting, networks: Sequence[NamedNetwork]
    ) -> dict[NamedNetwork, ConfirmedSetting]:
        """Train a tuned setting on `SEEDS`. Raises as `train` does.

        One seed's best learning rate is often at the edge of stability. Where a seed misses the target, half of it is
        tried.
        """
        found = self._train_seeds(method, setting, networks)
        missed = [network for network in networks if not found[network].reaches_target]
        if missed:
            gentler = replace(setting, lr_scale=setting.lr_scale / 2)
            for network, confirmed in self._train_seeds(method, gentler, missed).items():
                if confirmed.reaches_target:
                    found[network] = confirmed
        return found

    def time_steps(self, method: RankedMethod, setting: Setting, network: NamedNetwork) -> RunResult:
        """Run a few steps of an exact strategy. Raises as `train` does."""
        steps = 1 + CostModel.of(parse(setting.strategy)).warmup_steps + _TIMED_STEPS
        options = RunOptions(steps=steps, evaluate=False, progress=False)
        return self._execute(method, replace(setting, lr_scale=1.0), [network], options)[0]

    def _train_seeds(
        self, method: RankedMethod, setting: Setting, networks: Sequence[NamedNetwork]
    ) -> dict[NamedNetwork, ConfirmedSetting]:
        # A miss is the longest run of all, and after one the other seeds cannot change the score.
        results: dict[NamedNetwork, list[RunResult]] = {network: [] for network in networks}
        remaining = list(networks)
        for seed in SEEDS:
            trained = self.train(method, setting, remaining, seed, self.job.max_steps)
            for network, result in zip(remaining, trained, strict=True):
                results[network].append(result)
            remaining = [network for network in remaining if results[network][-1].timing.time_to_target is not None]
        return {network: ConfirmedSetting(setting, results[network]) for network in networks}

    def _execute(
        self, method: RankedMethod, setting: Setting, networks: Sequence[NamedNetwork], options: RunOptions
    ) -> list[RunResult]:
        @cache
        def execute_all() -> list[RunResult]:
            runs = [make_run(self.job, method, setting, network) for network in networks]
            return _execute_runs(runs, options, setting.lr_scale, self._progress)

        def execute_one(index: int) -> RunResult:
            return execute_all()[index]

        results = []
        for index, network in enumerate(networks):
            job = (self.job.task, self.job.workers, options.target_metric, options.steps, options.seed)
            description = repr((job, setting, method.batch_split, Path(network.cluster).read_text(encoding="utf-8")))
            fingerprint = job_fingerprint(self.job) | method_fingerprint(method, self.job)
            results.append(load_or_train(self._folder, description, fingerprint, partial(execute_one, index)))
        return results


@cache
def job_fingerprint(job: TrainedJob) -> dict[str, float]:
    """Return what a few exact steps of the job learn, send and take, and its schedule. This needs the job's data."""
    network = job.networks[0]
    run = Run(task=job.task, cluster=network.cluster, workers=job.workers, batch=job.first_batch)
    options = RunOptions(steps=_FINGERPRINT_STEPS, evaluate=False, progress=False)
    (result,) = _execute_runs([run], options, 1.0, NullProgress())
    values = run_values(result) | task_values(resolve_task(job.task), job.max_steps)
    return {f"{name} in the job": value for name, value in values.items()}


def method_fingerprint(method: RankedMethod, job: TrainedJob) -> dict[str, float]:
    """Return the behavior of a method in a tiny training. An exact one, which may refuse that, is timed on the job."""
    strategy = method.strategy(method.middle_variant())
    if parse(strategy).effect == "exact":
        return _exact_fingerprint(method, job)
    if parse(strategy).task_kind is None:
        return _tiny_fingerprint(strategy, None)
    return _tiny_fingerprint(strategy, job.task)


@cache
def _tiny_fingerprint(strategy: str, task: str | None) -> dict[str, float]:
    try:
        return strategy_fingerprint(strategy, None if task is None else resolve_task(task))
    except ConfigurationError:
        return _REFUSED


@cache
def _exact_fingerprint(method: RankedMethod, job: TrainedJob) -> dict[str, float]:
    strategy = parse(method.strategy(method.variants()[0]))
    options = RunOptions(steps=CostModel.of(strategy).warmup_steps + _FINGERPRINT_STEPS, evaluate=False, progress=False)
    try:
        run = make_run(job, method, Setting(str(strategy), job.first_batch), job.networks[0])
        (result,) = _execute_runs([run], options, 1.0, NullProgress())
    except ConfigurationError:
        return _REFUSED
    return option_values(strategy) | run_values(result)


def _execute_runs(
    runs: Sequence[Run], options: RunOptions, lr_scale: float, progress: ProgressReporter
) -> list[RunResult]:
    """This is `compare` without its further rounds, which would train one worker alone each time."""
    scales = [lr_scale] * len(runs)
    grid = build_grid(runs, options, [options.seed], (), 1, follow_schedule=False, runs_here=True, run_lr_scales=scales)
    grid = replace(grid, baseline=None)
    results = {}
    with closing(grid.engines):
        grid.check()
        for index, result in execute_jobs(grid, range(len(runs)), progress, None):
            if result.interrupted:
                raise KeyboardInterrupt
            if result.error and not result.diverged:
                # A strategy may refuse a model only when it sees it.
                kind = RunError if result.steps else ConfigurationError
                raise kind("{}", result.error)
            progress.done(describe(result))
            results[index] = result
    return [results[index] for index in range(len(runs))]


def best_quality(result: RunResult) -> float:
    """Return the best value that the main metric had, negated if lower is better. Minus infinity after divergence."""
    if result.diverged or not result.quality.metrics:
        return -math.inf
    sign = -1 if is_lower_better(result.quality.metric_name, result.setup.lower_is_better) else 1
    evaluations = [*result.quality.evaluations.values(), result.quality.metrics]
    return max(sign * metrics[result.quality.metric_name] for metrics in evaluations)


def describe(result: RunResult) -> str:
    """Return a run's setting and its outcome in one line."""
    setup = result.setup
    text = f"{setup.strategy}, batch {setup.batch}, lr scale {setup.lr_scale or 1:g}, on {setup.cluster}"
    if result.diverged:
        return f"{text}: diverged"
    if result.timing.time_to_target is not None:
        return f"{text}: {result.quality.steps_to_target:.0f} steps, {result.timing.time_to_target:.3g} s"
    if result.setup.has_target:
        return f"{text}: {abs(best_quality(result)):.3g} after {result.steps} steps"
    return f"{text}: timed"
