"""Tunes a method on one job and network, and measures its time to the target on new seeds.

Where the network cannot change what is learned, the time is the steps to the target times the step time. One training
then serves all networks, and for exact methods also all methods.

The exact steps are recorded, since another processor would take other steps to the target. A cell appears only once its
tuning has finished, because a partly tuned method would look worse than it is.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path

from geartrain.common.errors import ConfigurationError
from geartrain.compare.retiming import learning_depends_on_timing
from geartrain.compare.search.trainings import untimed_copy
from geartrain.compare.single_run import execute_run
from geartrain.compare.tuner import TuningScore, step_limit, tune
from geartrain.core.options.formatting import format_options
from geartrain.core.results.run_result import RunResult
from geartrain.papers.shared.intervals import MIN_GAIN
from geartrain.papers.shared.lab import FullSizeJob, TrainedRuns
from geartrain.papers.shared.leaderboard.jobs import SEEDS, TUNING_SEED, NamedNetwork, TrainedJob
from geartrain.papers.shared.leaderboard.method import ONE_WORKER, RankedMethod
from geartrain.papers.shared.leaderboard.predictions import fastest_variant
from geartrain.papers.shared.leaderboard.record import Measurement
from geartrain.papers.shared.leaderboard.runs import (
    Setting,
    first_strategy,
    job_fingerprint,
    make_run,
    method_fingerprint,
    timing_options,
)
from geartrain.papers.shared.saved_runs import load_or_train
from geartrain.simulator.costs.model import CostModel
from geartrain.strategies import parse
from geartrain.trainer.loop.early_stopping import FIRST_EVAL_INTERVAL
from geartrain.trainer.run.options import RunOptions

logger = logging.getLogger(__name__)

_MIN_TIMED_STEPS = 6
_MAX_FINALISTS = 3
_TUNING_EVALUATIONS = 32  # in the job's steps, of which a training needs about a quarter


@dataclass(frozen=True)
class CellTrainer:
    """Measures one cell of a trained job.

    Attributes:
        folder: Keeps finished runs, so that cells share them and an interrupted cell resumes.
        exact_steps: The recorded steps of exact training for each seed, by batch size and learning rate. Another
            processor rounds differently, so training again would make exact methods seem to learn differently.
    """

    method: RankedMethod
    job: TrainedJob
    network: NamedNetwork
    folder: Path
    exact_steps: Mapping[tuple[int, float], Sequence[float]]
    cores: int = 1

    def measure(self, earlier: Measurement) -> Measurement:
        """Return the cell's result. Tuning starts from the setting of `earlier`, if it has one."""
        strategy = first_strategy(self.method, self.job, self.network)
        if strategy is None:
            return Measurement(failure="auto gives no hint")
        start = Setting(strategy, self.job.batch)
        if self.method.is_tuned and earlier.strategy:
            strategy = start.strategy if self._is_exact else earlier.strategy
            start = Setting(strategy, earlier.batch, earlier.lr_scale)
        try:
            self._time_steps(start)
        except ConfigurationError as error:
            return Measurement(failure=str(error).splitlines()[0])
        if not self.method.is_tuned:
            return self.train_seeds(start)

        finalists: list[Measurement] = []

        def confirm(setting: Setting) -> bool:
            finalists.append(self.train_seeds(setting))
            return bool(finalists[-1].times) or len(finalists) == _MAX_FINALISTS

        gain = 1.0 if self._is_exact else MIN_GAIN
        race = partial(tune, min_gain=gain, processes=self.cores, report=logger.info)
        race(self.score, [start], self._neighbors, confirm=confirm)
        return finalists[-1]

    def score(self, setting: Setting, time_limit: float) -> TuningScore:
        """Train a setting on the tuning seed until it reaches the target, or cannot do so in `time_limit` seconds."""
        timed = self._time_steps(setting)
        result, seconds = self._train(setting, timed, TUNING_SEED, time_limit / _step_time(timed))
        return replace(TrainedRuns([result]).score(None), time_to_target=seconds)

    def train_seeds(self, setting: Setting) -> Measurement:
        """Train a setting on `SEEDS`, up to the first that misses the target."""
        timed = self._time_steps(setting)
        strategy = timed.setup.strategy if self._is_exact else setting.strategy
        measurement = Measurement(strategy=timed.chosen or strategy, batch=setting.batch, lr_scale=setting.lr_scale)
        if timed.chosen:
            measurement = replace(measurement, unused_workers=self.job.workers - len(timed.nodes.ranks))
        recorded = self.exact_steps.get((setting.batch, setting.lr_scale))
        if timed.is_exact and recorded:
            return replace(measurement, seconds=[steps * _step_time(timed) for steps in recorded], exact_steps=recorded)

        times = []
        exact_steps = []
        for seed in SEEDS:
            result, seconds = self._train(setting, timed, seed, self.job.max_steps)
            times.append(seconds)
            if result.quality.steps_to_target is None:
                return replace(measurement, seconds=times)
            exact_steps.append(result.quality.steps_to_target)
        return replace(measurement, seconds=times, exact_steps=exact_steps if timed.is_exact else ())

    @property
    def _is_exact(self) -> bool:
        return parse(self.method.variants()[0]).effect == "exact"

    def _neighbors(self, leader: Setting) -> list[Setting]:
        """Return the next option values and batch sizes. The learning rate follows the batch as in exact training."""
        found = []
        if not self._is_exact:
            variants = [replace(leader, strategy=strategy) for strategy in self.method.neighbors(leader.strategy)]
            found = [setting for setting in variants if self._is_valid(setting)]
        for batch in (2 * leader.batch, leader.batch // 2):
            if batch >= self.method.num_workers(self.job.workers) and self._is_valid(replace(leader, batch=batch)):
                lr_scale, _ = self._tune_exact(batch)
                if not self._is_exact:
                    lr_scale *= leader.lr_scale / self._tune_exact(leader.batch)[0]
                found.append(Setting(leader.strategy, batch, lr_scale))
        return [setting for setting in found if self._is_exact or self._may_win(setting, leader)]

    def _is_valid(self, setting: Setting) -> bool:
        try:
            return self._time_steps(setting).timing.step_time is not None
        except ConfigurationError:
            return False

    def _may_win(self, setting: Setting, leader: Setting) -> bool:
        """Return whether it wins if it learns like tuned exact training, or if the method may learn faster."""
        step_time = _step_time(self._time_steps(setting))
        result, seconds = self._train(leader, self._time_steps(leader), TUNING_SEED, math.inf)
        beats_exact = (result.quality.steps_to_target or math.inf) < self._tune_exact(leader.batch)[1]
        if seconds is None or beats_exact or parse(setting.strategy).effect == "asynchronous":
            return True
        return MIN_GAIN * self._tune_exact(setting.batch)[1] * step_time < seconds

    def _tune_exact(self, batch: int) -> tuple[float, float]:
        """Return the best learning rate of exact training, and its steps to the target or else those of the job."""
        lr_scale = 1.0
        if not self.job.batch / 2 < batch < 2 * self.job.batch:
            lr_scale, _ = self._tune_exact(batch // 2 if batch > self.job.batch else 2 * batch)

        def score(setting: Setting, steps: float) -> TuningScore:
            result = self._train_exact(setting, self._options(setting, TUNING_SEED, steps, 1))
            return replace(TrainedRuns([result]).score(None), time_to_target=result.quality.steps_to_target)

        tuned = tune(score, [Setting("single", batch, lr_scale)], processes=self.cores)
        return tuned.best.lr_scale, tuned.scores[tuned.best].time_to_target or self.job.max_steps

    def _time_steps(self, setting: Setting) -> RunResult:
        """Run a few steps, or a whole period. Raises `ConfigurationError` if the setting is invalid."""
        strategy = setting.strategy
        if self._is_exact and self.method.is_tuned:
            strategy = _planned_strategy(self.method, self.job, self.network, setting.batch)
        period = parse(strategy).steps_per_period
        if period > self.job.max_steps:
            raise ConfigurationError("the period is longer than the job")
        options = timing_options(self.job, strategy, 1 + max(_MIN_TIMED_STEPS, period))
        return self._run(Setting(strategy, setting.batch), options)

    def _options(self, setting: Setting, seed: int, steps: float, period: int) -> RunOptions:
        options = RunOptions(steps=1, seed=seed, lr_scale=setting.lr_scale, target_metric=self.job.target)
        if seed == TUNING_SEED:  # An evaluation costs as much as 5 to 25 steps. Smaller batches need more steps.
            interval = self.job.max_steps / _TUNING_EVALUATIONS * math.sqrt(self.job.batch / setting.batch)
            options = replace(options, evaluate_every=max(FIRST_EVAL_INTERVAL, round(interval)))
        return replace(options, steps=step_limit(steps, self.job.max_steps, options.targets, period), progress=False)

    def _train_exact(self, setting: Setting, options: RunOptions) -> RunResult:
        return replace(self, method=ONE_WORKER)._run(replace(setting, strategy="single"), options, is_shared=True)

    def _train(self, setting: Setting, timed: RunResult, seed: int, steps: float) -> tuple[RunResult, float | None]:
        """Return a training, which may be another cell's, and its seconds to the target in this cell."""
        options = self._options(setting, seed, steps, timed.setup.steps_per_period)
        if timed.is_exact:
            result = self._train_exact(setting, options)
        elif _can_retime(setting.strategy) and not timed.diverged:
            result = self._run(setting, options, is_shared=True)
        else:
            result = self._run(setting, options)
            return result, result.timing.time_to_target
        if result.quality.steps_to_target is None:
            return result, None
        return result, result.quality.steps_to_target * _step_time(timed)

    def _run(self, setting: Setting, options: RunOptions, *, is_shared: bool = False) -> RunResult:
        network = self.job.networks[0] if is_shared else self.network

        def train() -> RunResult:
            run = make_run(self.method, self.job, network, setting)
            return execute_run(untimed_copy(run) if is_shared else run, options)

        def is_usable(saved: RunResult) -> bool:
            if saved.setup.max_steps >= options.steps or saved.diverged:
                return True
            return saved.quality.steps_to_target is not None

        job = (self.job.task, self.job.workers, self.job.max_steps, options.target_metric, options.seed)
        cluster = (self.method.batch_split, network.definition, is_shared)
        description = repr((job, setting, cluster, options.evaluate_every))
        fingerprint = job_fingerprint(self.job) | method_fingerprint(self.method, self.job)
        return load_or_train(self.folder, description, fingerprint, train, is_usable)


@cache
def _planned_strategy(method: RankedMethod, job: TrainedJob, network: NamedNetwork, batch: int) -> str:
    run = make_run(method, job, network, Setting(method.variants()[0], batch))
    full_size = FullSizeJob(workload=run.to_spec().workload, cluster=run.cluster, workers=run.workers, batch=batch)
    fastest = fastest_variant(method, full_size)
    if fastest.failure:
        raise ConfigurationError("{}", fastest.failure)
    return fastest.strategy


def _can_retime(name: str) -> bool:
    """Return whether a strategy learns the same on all networks, and all its periods take as long as the first."""
    strategy = parse(name)
    has_delay = format_options(strategy).get("delay", "0") != "0"
    return not (learning_depends_on_timing(strategy) or has_delay or CostModel.of(strategy).warmup_steps)


def _step_time(timed: RunResult) -> float:
    assert timed.timing.step_time is not None, "several steps have run"
    return timed.timing.step_time
