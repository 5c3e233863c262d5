"""`Lab`, with which experiments time a paper's full-size job and train a real task.

The paper's model is too large to train here, and a small task says nothing about its step time. So an experiment
multiplies the steps that a real task needs by the simulated step time of the full-size job.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, is_dataclass, replace
from functools import cache, partial
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import Literal, TypeVar

from geartrain.common.metric_names import is_lower_better
from geartrain.common.number_format import format_workers
from geartrain.compare.parallel_map import parallel_map
from geartrain.compare.single_run import execute_run
from geartrain.compare.tuner import FAILED, TuningScore, tune_learning_rate
from geartrain.core.results.run_result import RunResult
from geartrain.core.splits import even_split_size
from geartrain.papers.shared.fingerprint import option_values, run_values, shorten, strategy_fingerprint, task_values
from geartrain.papers.shared.saved_runs import load_or_train
from geartrain.papers.shared.setups import with_state_on_device
from geartrain.simulator.cluster import Cluster, Placement
from geartrain.simulator.cluster.overrides import NodeOverride
from geartrain.simulator.compute.models import DEFAULT_COMPUTE, ComputeModel
from geartrain.simulator.prediction.analytical import estimate_step_cost
from geartrain.simulator.prediction.prediction import Prediction
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.simulator.prediction.simulated import simulate
from geartrain.simulator.progress_reporter import NullProgress, ProgressReporter
from geartrain.simulator.runs.arguments import ClusterLike, WorkloadLike, resolve_cluster, resolve_workload
from geartrain.simulator.runs.run import Run
from geartrain.strategies import parse
from geartrain.trainer.run.arguments import StrategyLike, TaskLike, resolve_strategy, resolve_task
from geartrain.trainer.run.options import RunOptions

_Value = TypeVar("_Value")

Length = Literal["short", "default"]
"""How long an experiment is. The short form only shows that it runs, and its numbers mean nothing."""

_SHORT_STEPS = 4


@dataclass(frozen=True, kw_only=True)
class FullSizeJob:
    """The job whose steps are timed, without data.

    Attributes:
        workload: None if the steps depend on the data, as for a graph. Only `Timed` methods can time such a job.
        batch: The global batch size.
    """

    workload: WorkloadLike | None
    cluster: ClusterLike
    workers: int
    batch: int
    compute: ComputeModel = DEFAULT_COMPUTE

    def spec(self, strategy: StrategyLike) -> RunSpec:
        """Return this job with a strategy, as the predictors take it."""
        assert self.workload is not None, "the job has no workload"
        cluster = resolve_cluster(self.cluster)
        return RunSpec(
            workload=resolve_workload(self.workload, cluster),
            cluster=cluster,
            strategy=with_state_on_device(resolve_strategy(strategy)),
            ranks=self.workers,
            batch=self.batch,
            compute_model=self.compute,
        )

    def placement(self) -> Placement:
        """Return where the workers are."""
        return Placement(resolve_cluster(self.cluster), self.workers)

    def alone(self) -> FullSizeJob:
        """Return the job of one of the workers."""
        return replace(self, workers=1, batch=even_split_size(self.batch, self.workers, 0))

    def with_throughput(self, samples_per_second: float) -> FullSizeJob:
        """Return this job with devices as fast as a published measurement of one worker with its local batch."""
        spec = self.alone().spec("single")
        step_time = estimate_step_cost(spec, spec.placement()).step_time
        speed = Placement(spec.cluster, 1).speed(0) * step_time * samples_per_second / spec.batch
        overrides = spec.cluster.overrides
        overrides = overrides.model_copy(update={"nodes": (*overrides.nodes, NodeOverride(node="all", speed=speed))})
        cluster: Cluster = spec.cluster.model_copy(update={"overrides": overrides})
        return replace(self, cluster=cluster)


@dataclass(frozen=True, kw_only=True)
class TrainingJob:
    """A real task that simulated workers train. The fields are those of `geartrain.compare`.

    Attributes:
        cluster: It changes the learning only where timing does, as with asynchronous strategies.
        lr_scale: The multiple of the task's learning rate.
        target_metric: The run stops there, so it has no final quality.
    """

    task: TaskLike
    workers: int
    batch: int
    steps: int
    cluster: ClusterLike = "ethernet-10g"
    compute: str | None = None
    evaluate_every: int = 0
    lr_scale: float = 1.0
    target_metric: float | None = None


@dataclass(frozen=True)
class TrainedRuns:
    """The runs of all seeds at the best learning rate. Each list has one value for each seed."""

    runs: Sequence[RunResult]

    @property
    def lr_scale(self) -> float:
        return self.runs[0].setup.lr_scale or 1.0

    @property
    def metrics(self) -> list[float]:
        """The main metric of the returned model on held-out data, or NaN if training diverged."""
        return [math.nan if run.diverged or run.quality.metric is None else run.quality.metric for run in self.runs]

    @property
    def lower_is_better(self) -> bool:
        """Whether the main metric is a loss."""
        return any(_metric_sign(run) < 0 for run in self.runs if run.quality.metrics)

    @property
    def has_diverged(self) -> bool:
        """Whether any seed diverged."""
        return not math.isfinite(fmean(self.metrics))

    @property
    def errors(self) -> list[float]:
        """One minus `metrics`, for tasks whose main metric is an accuracy."""
        return [1 - accuracy for accuracy in self.metrics]

    @property
    def step_time(self) -> float:
        """The mean simulated seconds of a step of the task itself, or infinity if a run diverged before any."""
        return fmean(run.timing.step_time or math.inf for run in self.runs)

    def steps_to_reach(self, *targets: float) -> list[float]:
        """Return the steps to a value of the main metric.

        They are interpolated between evaluations, and infinite if the target was not reached. Several targets give the
        mean of their steps, which depends less on one dip or peak of a noisy curve.
        """
        found = []
        for run, final in zip(self.runs, self.metrics, strict=True):
            if run.diverged:
                found.append(math.inf)
                continue
            values = {step: metrics[run.quality.metric_name] for step, metrics in run.quality.evaluations.items()}
            values[run.steps] = final  # the returned model, rather than a replica
            sign = _metric_sign(run)
            points = [(step, sign * value) for step, value in sorted(values.items())]
            found.append(fmean(_first_crossing(points, sign * target) for target in targets))
        return found

    def score(self, target: float | None) -> TuningScore:
        """Return the first seed's steps to `target` and its final metric, or a failure if any seed diverged."""
        if self.has_diverged:
            return FAILED
        steps = math.inf if target is None else self.steps_to_reach(target)[0]
        loss = -_metric_sign(self.runs[0]) * self.metrics[0]
        return TuningScore(time_to_target=steps if math.isfinite(steps) else None, loss=loss)

    def curve(self, step_time: float = 1.0) -> list[tuple[float, float]]:
        """Return the main metric of the first seed at each evaluation, against the steps times `step_time`."""
        run = self.runs[0]
        points = []
        for step, metrics in sorted(run.quality.evaluations.items()):
            points.append((step * step_time, metrics.get(run.quality.metric_name, math.nan)))
        return points


class Lab:
    """Runs the simulations and trainings of one experiment, and reports their progress.

    Args:
        device: Where training computes. Step times are simulated on any device.
        lr_scales: The recorded learning rates of recipes, to repeat their runs. None searches them.
        folder: Where recipes keep their finished runs. None keeps nothing.
        processes: How many learning rates or seeds train at once. Several need a `folder`, and no progress bar.
    """

    def __init__(
        self,
        length: Length,
        progress: ProgressReporter | None = None,
        *,
        device: str | None = None,
        lr_scales: Mapping[str, float] | None = None,
        folder: Path | None = None,
        processes: int = 1,
    ) -> None:
        self.length = length
        self.device = device
        self.lr_scales = dict(lr_scales or {})
        self.seeds: tuple[int, ...] = (0,) if length == "short" else (0, 1, 2)
        self._has_recorded_rates = lr_scales is not None
        self._folder = folder
        self._processes = processes
        self._progress = progress or NullProgress()

    def pick(self, *, short: _Value, default: _Value) -> _Value:
        """Return the value for the length of this experiment."""
        if self.length == "short":
            return short
        return default

    def use_seeds(self, count: int) -> None:
        """Train every method on the same `count` seeds, instead of three. Call this before any training."""
        self.seeds = tuple(range(self.pick(short=1, default=count)))

    @contextmanager
    def stage(self, description: str) -> Iterator[None]:
        """Show progress for work that does not go through the other methods."""
        self._progress.start(description)
        yield
        self._progress.done(description)

    def simulate(self, job: FullSizeJob, strategy: StrategyLike, steps: int = 2) -> Prediction:
        """Simulate whole periods of `strategy` on meta tensors, and return the mean step.

        Args:
            steps: Including one for warm-up. Give more if the steps differ, as with queues or random peers.
        """
        spec = job.spec(strategy)
        model = spec.workload.name.partition(":")[0]
        with self.stage(f"timing {model} with {strategy} on {format_workers(job.workers)}"):
            return simulate(spec, steps=steps)

    def train(self, job: TrainingJob, strategy: StrategyLike, seed: int = 0) -> TrainedRuns:
        """Train with `execute_run`. The short form trains for a few steps."""
        if self.length == "short":
            job = replace(job, steps=min(job.steps, _SHORT_STEPS))
        run = Run(
            task=job.task,
            strategy=strategy,
            cluster=job.cluster,
            workers=job.workers,
            batch=job.batch,
            compute=job.compute,
        )
        options = RunOptions(
            steps=job.steps,
            seed=seed,
            lr_scale=job.lr_scale,
            evaluate_every=job.evaluate_every,
            target_metric=job.target_metric,
            device=self.device,
            progress=False,
        )
        with self.stage(f"training {strategy} on {format_workers(job.workers)}"):
            return TrainedRuns([execute_run(run, options)])

    def train_tuned(self, name: str, job: TrainingJob, strategy: str, target: float | None = None) -> TrainedRuns:
        """Train at the best learning rate, and note it as `lr_scales[name]`. All methods get this same search.

        `tune_learning_rate` races on the first seed. The steps to `target` decide, and then the final
        metric. A learning rate at which any seed diverges is ruled out.

        Raises:
            RunError: If the results still improve at the end of the search.
        """
        if self._has_recorded_rates and name in self.lr_scales:
            return self.train_seeds(name, job, strategy, self.lr_scales[name], self.seeds)

        @cache
        def first_seed(lr_scale: float, steps: int) -> TrainedRuns:
            return self.train_seeds(name, replace(job, steps=steps), strategy, lr_scale, self.seeds[:1])

        def train(lr_scale: float, time_limit: float) -> TuningScore:
            # A winner has to start again for its whole schedule, so only a short limit saves time.
            if job.evaluate_every and time_limit + 2 * job.evaluate_every < job.steps / 2:
                steps = job.evaluate_every * (math.ceil(time_limit / job.evaluate_every) + 1)
                score = first_seed(lr_scale, steps).score(target)
                if (score.time_to_target or math.inf) > time_limit:
                    return score
            return first_seed(lr_scale, job.steps).score(target)

        runs: list[RunResult] = []

        def confirm(lr_scale: float) -> bool:
            others = self.train_seeds(name, job, strategy, lr_scale, self.seeds[1:])
            runs[:] = [*first_seed(lr_scale, job.steps).runs, *others.runs]
            return not TrainedRuns(runs).has_diverged

        scale = tune_learning_rate(train, confirm=confirm, processes=self._processes, report=self._progress.note)
        self.lr_scales[name] = scale
        return TrainedRuns(runs)

    def train_seeds(
        self, name: str, job: TrainingJob, strategy: str, lr_scale: float, seeds: Sequence[int]
    ) -> TrainedRuns:
        """Train at one multiple of the task's learning rate, unless a run that behaves alike was saved before."""
        job = replace(job, lr_scale=lr_scale)

        def train(seed: int) -> RunResult:
            return self.train(job, strategy, seed).runs[0].with_setup(lr_scale=lr_scale)

        folder = self._folder
        if folder is None:
            return TrainedRuns([train(seed) for seed in seeds])
        # A dataclass describes itself, so that several papers can share its runs.
        described = job if is_dataclass(job.task) else replace(job, task=name)
        fingerprint = self.fingerprint(job, strategy)

        def load(seed: int) -> RunResult:
            description = repr((described, strategy, seed, self.device))
            return load_or_train(folder, description, fingerprint, partial(train, seed))

        return TrainedRuns(parallel_map(load, seeds, self._processes))

    def fingerprint(self, job: TrainingJob, strategy: str) -> dict[str, float]:
        """Return what today's code does with the job in two short periods, and the schedule of all its steps."""
        parsed = parse(strategy)
        shortened, steps = shorten(parsed)
        start = replace(job, steps=min(job.steps, steps), evaluate_every=0, target_metric=None)
        values = run_values(self.train(start, shortened, 0).runs[0])
        values |= option_values(parsed) | task_values(resolve_task(job.task), job.steps)
        # A schedule's warm-up hides much of the update rule in the job's first steps.
        if parsed.task_kind is None:
            for name, value in strategy_fingerprint(strategy).items():
                if name.endswith("loss"):  # Other times than the job's own do not change its runs.
                    values[f"{name} in the probe"] = value
        return values


def _metric_sign(run: RunResult) -> int:
    return -1 if is_lower_better(run.quality.metric_name, run.setup.lower_is_better) else 1


def _first_crossing(points: Sequence[tuple[int, float]], target: float) -> float:
    if points[0][1] >= target:
        return points[0][0]
    for (start, before), (end, after) in pairwise(points):
        if after >= target:
            return start + (end - start) * (target - before) / (after - before)
    return math.inf
