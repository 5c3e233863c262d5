"""The runs of a comparison, validated before anything runs."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

from geartrain.common.errors import ConfigurationError, StrategyError
from geartrain.common.options import Option
from geartrain.common.resource_limits import check_can_start_ranks, check_int_range
from geartrain.compare.measure import describe_compared_run
from geartrain.core.results.run_result import RunSetup
from geartrain.core.strategy import Strategy, check_batch_size, check_supports_meta
from geartrain.core.sync_batch_norm import check_sync_batch_norm
from geartrain.reports.loader import TuningTrial
from geartrain.runtime.launch.launch import current_launch
from geartrain.simulator.engine import check_faults_supported
from geartrain.simulator.runs.backend import place
from geartrain.simulator.runs.engines import EngineFactory
from geartrain.simulator.runs.run import Run
from geartrain.simulator.workload.spec import Workload
from geartrain.trainer.run.options import SOME_FOLDER, RunOptions
from geartrain.trainer.run.run import unchecked_copy
from geartrain.trainer.run.startup import Startup

BASELINE_STEPS = 8
"""Number of training steps in the single-worker run that scaling efficiency is measured against."""

MAX_STEPS_FACTOR = 10
"""A run with cheap steps gets at most this multiple of a comparison's `steps`, which bounds its cost (chosen)."""

LrSearchKey = tuple[str, str, int, int]


def lr_search_key(setup: RunSetup) -> LrSearchKey:
    """Return what the runs of one learning-rate search have in common."""
    return setup.strategy, setup.cluster, setup.workers, setup.batch


def folder_name(setup: RunSetup) -> str:
    """Return the name of a run's output folder: valid on every platform, and unique within a comparison."""
    text = f"{setup.strategy}--{setup.cluster}--{setup.workers}"
    if setup.batch_varies:
        text += f"--batch-{setup.batch}"
    if setup.lr_scale is not None:
        text += f"--lr_scale-{setup.lr_scale}"
    if setup.seed_varies:
        text += f"--seed-{setup.seed}"
    return "".join(c if c.isalnum() or c in "._-" else "-" for c in text)


@dataclass(frozen=True)
class Job:
    """One call of `measure_run` in a comparison: a compared run, or the single-worker baseline for its efficiency."""

    run: Run
    options: RunOptions
    startup: Startup
    setup: RunSetup
    is_baseline: bool = False

    @property
    def name(self) -> str:
        """The name of the run's folder."""
        return self.options.name

    def __str__(self) -> str:
        if self.is_baseline:
            return f"one worker alone on {self.setup.cluster}"
        if self.setup.max_steps > self.setup.given_steps > 0:
            return f"{self.setup.description}, up to {self.setup.max_steps} steps"
        return self.setup.description


@dataclass(frozen=True)
class Adjustments:
    """What a comparison has decided from the results of its earlier rounds; see `rounds.py`.

    Attributes:
        step_limits: The steps of runs, by the names of their folders. Any other run has the comparison's `steps`.
        added_lr_scales: The scales that extend a search whose best scale was at its edge, by `lr_search_key`.
        trials: The trainings that tune one worker and the leading strategies, in the order in which they were decided.
    """

    step_limits: Mapping[str, int] = field(default_factory=dict)
    added_lr_scales: Mapping[LrSearchKey, Sequence[float]] = field(default_factory=dict)
    trials: Sequence[TuningTrial] = ()


@dataclass(frozen=True, kw_only=True)
class Grid:
    """A comparison's runs, and the seeds and learning rates with which each is repeated.

    Args:
        runs: They share the task or workload and the engine. Those that differ only in their batch size tune it: the
            strategy is reported at the best one.
        options: The options of all runs. Its `out` is the comparison's folder, with a subfolder for each run.
        traced: The training step, traced once for all runs. None if the task cannot be traced.
        seeds, lr_scales: The repetitions. Without scales, the learning rate is the task's.
        run_lr_scales: Instead of `lr_scales`, one scale for each of `runs`. It is not searched any further.
        evaluation_intervals: Replaces `evaluate_every` of the options for these batch sizes.
        depends_on_split: Whether exact strategies learn otherwise than one worker does, as with batch norm.
        baseline: The single-worker strategy that efficiency is measured against, or None to omit efficiency.
        one_worker_budget: See `geartrain.compare`. It needs a `baseline`.
        processes: Number of simulated runs at the same time; above 1, they run in separate processes.
        arguments, restorable, files, earlier_workers: See `SavedGrid`.
    """

    runs: Sequence[Run]
    options: RunOptions
    startup: Startup
    traced: Workload | None
    engines: EngineFactory
    seeds: Sequence[int] = (0,)
    lr_scales: Sequence[float] = ()
    run_lr_scales: Sequence[float] = ()
    evaluation_intervals: Mapping[int, int] = field(default_factory=dict)
    adjustments: Adjustments = Adjustments()
    depends_on_split: bool = False
    baseline: Strategy | None = None
    one_worker_budget: float = 0.0
    processes: int = 1
    arguments: Mapping[str, Any] = field(default_factory=dict)
    restorable: bool = False
    files: Mapping[str, str] = field(default_factory=dict)
    earlier_workers: Sequence[int] = ()

    @cached_property
    def jobs(self) -> list[Job]:
        """Everything to execute, in order. Each baseline comes before the first run that needs it."""
        jobs = []
        baseline_names = set()
        for run, lr_scales in self._runs_with_scales():
            batch_varies = len(self._batch_sizes(run)) > 1
            repetitions = self._repetitions(run, lr_scales, replace(self.options, batch_varies=batch_varies))
            name = repetitions[0].setup.baseline_name
            if self.baseline is not None and name not in baseline_names:
                baseline_names.add(name)
                jobs.append(self._baseline_job(repetitions[0]))
            jobs += repetitions
        latest_trials = {trial.key: trial for trial in self.adjustments.trials}
        jobs += [self.trial_job(trial) for trial in latest_trials.values()]
        return jobs

    @property
    def setups(self) -> dict[str, RunSetup]:
        """The compared runs by the names of their folders, in order."""
        return {folder_name(job.setup): job.setup for job in self.jobs if not job.is_baseline}

    @property
    def tunes_batch(self) -> bool:
        """Whether a strategy runs with several batch sizes."""
        return any(len(self._batch_sizes(run)) > 1 for run in self.runs)

    @property
    def repeats_runs(self) -> bool:
        """Whether the runs have several seeds or batch sizes, or scaled learning rates."""
        return len(self.seeds) > 1 or bool(self.lr_scales or self.run_lr_scales) or self.tunes_batch

    @property
    def most_steps(self) -> int:
        """The steps beyond which no run continues, however cheap they are."""
        most = MAX_STEPS_FACTOR * self.options.steps
        if self.options.schedule_steps is not None:
            most = min(most, self.options.schedule_steps)
        return max(most, self.options.steps)

    def _runs_with_scales(self) -> list[tuple[Run, Sequence[float | None]]]:
        if self.run_lr_scales:
            return [(run, [scale]) for run, scale in zip(self.runs, self.run_lr_scales, strict=True)]
        scales: Sequence[float | None] = self.lr_scales or [None]
        return [(run, scales) for run in self.runs]

    def _batch_sizes(self, run: Run) -> set[int]:
        """Return the batch sizes of the runs with the strategy, the cluster and the number of workers of `run`."""
        sizes = set()
        for other in self.runs:
            same_machines = (other.cluster.name, other.workers) == (run.cluster.name, run.workers)
            if same_machines and str(other.strategy) == str(run.strategy):
                sizes.add(other.batch)
        return sizes

    def _repetitions(self, run: Run, lr_scales: Sequence[float | None], options: RunOptions) -> list[Job]:
        added = self.adjustments.added_lr_scales.get((str(run.strategy), run.cluster.name, run.workers, run.batch), ())
        given_steps = options.steps if options.has_target else None
        # `overwrite` is about the comparison's folder, which is emptied before the first run.
        options = replace(options, seed_varies=len(self.seeds) > 1, given_steps=given_steps, overwrite=False)
        jobs = []
        for lr_scale in (*lr_scales, *added):
            for seed in self.seeds:
                jobs.append(self._job(run, replace(options, seed=seed, lr_scale=lr_scale)))
        return jobs

    def _job(self, run: Run, options: RunOptions) -> Job:
        if run.batch in self.evaluation_intervals:
            options = replace(options, evaluate_every=self.evaluation_intervals[run.batch])
        options = replace(options, is_tuned=bool(self.run_lr_scales))
        setup = describe_compared_run(run, options, self.engines)
        options = replace(options, name=folder_name(setup))
        if options.out is not None:
            options = replace(options, out=options.out / options.name)
        steps = self.adjustments.step_limits.get(options.name)
        if steps is not None:
            # An earlier round may have left checkpoints in the folder.
            options = replace(options, steps=steps, resume=options.out is not None)
            setup = setup.model_copy(update={"max_steps": steps})
        return Job(run, options, self.startup, setup)

    def compared_run(self, trial: TuningTrial) -> Run | None:
        """Return the one of the `runs` that a trial varies. There may be none after the workers have changed."""
        for run in self.runs:
            is_same = (run.cluster.name, str(run.strategy)) == (trial.cluster, trial.strategy)
            if is_same and trial.workers in (1, run.workers):
                return run
        return None

    def trial_job(self, trial: TuningTrial) -> Job:
        """Return the job of a trial that has a `compared_run`."""
        run = self.compared_run(trial)
        assert run is not None, "other trials are dropped on resume"
        if trial.workers == 1:
            run = self._on_one_worker(run)
        options = replace(
            self.options,
            steps=trial.steps,
            given_steps=self.options.steps,
            seed=trial.seed,
            seed_varies=len(self.seeds) > 1,
            lr_scale=trial.lr_scale,
            batch_varies=True,
            is_trial=True,
            keep_model=False,
            log_to=None,
            overwrite=False,
            resume=self.options.out is not None,  # a trial with fewer steps may have left checkpoints
        )
        return self._job(unchecked_copy(run, batch=trial.batch), options)

    def _on_one_worker(self, run: Run) -> Run:
        strategy = self.baseline
        if describe_compared_run(run, self.options, self.engines).is_own_baseline:
            strategy = run.strategy
            try:
                strategy.roles(1)
            except StrategyError:  # its options describe a grid of several workers
                strategy = type(strategy)()
        return unchecked_copy(run, strategy=strategy, workers=1, cluster=run.cluster.without_faults())

    def _baseline_job(self, compared: Job) -> Job:
        alone = self._on_one_worker(compared.run)
        options = RunOptions(
            steps=min(self.options.steps, BASELINE_STEPS),
            seed=self.seeds[0],
            evaluate=False,
            progress=False,
        )
        setup = describe_compared_run(alone, options, self.engines)
        if setup.is_own_baseline:  # the name under which the compared runs look it up
            setup = setup.model_copy(update={"strategy": compared.setup.strategy})
        return Job(alone, options, Startup(), setup, is_baseline=True)

    def check(self) -> None:
        """Raise `ConfigurationError` if an option does not apply, or if any run cannot start."""
        self._check_options()
        for run in self.runs:
            check_int_range(Option("batch"), run.batch)
            check_batch_size(run.strategy, run.workers, run.batch)
            check_faults_supported(run.cluster, run.engine)
            if not current_launch(run.engine).is_launched:
                check_can_start_ranks(place(run).num_ranks, simulated=run.engine == "simulated")
            if run.task is None:
                check_supports_meta(run.strategy)
            elif run.task.sync_batch_norm:
                check_sync_batch_norm(run.strategy)
        names = Counter(folder_name(job.setup) for job in self.jobs if not job.is_baseline)
        for name, count in names.items():
            if count > 1:
                raise ConfigurationError(f"the comparison has {name!r} twice; remove the duplicate")

    def _check_options(self) -> None:
        run = self.runs[0]
        self.options.check(run)
        if self.lr_scales and run.workload:
            raise ConfigurationError(
                "a workload does not learn, so {} has no effect; compare a task", Option("lr_scales")
            )
        if self.run_lr_scales and (self.lr_scales or len(self.run_lr_scales) != len(self.runs)):
            raise ConfigurationError("run_lr_scales needs one scale for each run, and replaces lr_scales")
        if self.tunes_batch and not self.options.has_target:
            raise ConfigurationError(
                "several values of {} need a target, because a larger batch learns more in the same number of steps\n"
                "  give one batch size, or train a task to a {} or {}",
                Option("batch"),
                Option("target_loss"),
                Option("target_metric"),
            )
        for scale in (*self.lr_scales, *self.run_lr_scales):
            if not 0 < scale < math.inf:
                raise ConfigurationError(
                    "{} holds {}; give positive multipliers, like 0.3, 1 and 3", Option("lr_scales"), scale
                )
        keep_models = Option("keep_models", True)
        if self.options.keep_model and run.workload:
            raise ConfigurationError("{} needs {}, because a workload has no weights", keep_models, Option("task"))
        if self.options.keep_model and self.options.out is None:
            raise ConfigurationError("{} needs a folder for the weights: add {}", keep_models, SOME_FOLDER)
        if self.processes < 1:
            raise ConfigurationError("{}: give at least 1", Option("jobs", self.processes))
        if self.processes > 1 and run.simulates_on_gpu(self.options.device):
            raise ConfigurationError(
                "{} needs {}: runs at the same time would compete for the GPU",
                Option("jobs", self.processes),
                Option("device", "cpu"),
            )
        if self.processes > 1 and run.engine != "simulated":
            raise ConfigurationError(
                "{} is for simulated runs: real runs at the same time would compete for the cores", Option("jobs")
            )
