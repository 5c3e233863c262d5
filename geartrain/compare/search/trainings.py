"""`Trainings`, which trains candidates in stretches, each from where the last one ended."""

from __future__ import annotations

import importlib
import math
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass, replace
from functools import cached_property

from geartrain.checkpoint.files import list_checkpoints, read_checkpoint_metadata
from geartrain.common.number_format import format_metric
from geartrain.common.units import format_time
from geartrain.compare.grid import Grid, Job
from geartrain.compare.measure import describe_compared_run
from geartrain.compare.runner import execute_jobs
from geartrain.compare.search.budget import Budget
from geartrain.compare.search.candidate import Candidate, Curve, QualityMetric
from geartrain.compare.search.duration import DurationEstimate
from geartrain.compare.search.folder import RACE_DIR, SearchFolder, Stretch
from geartrain.compare.tuner import step_limit
from geartrain.simulator.progress_reporter import ProgressReporter
from geartrain.simulator.runs.run import Run
from geartrain.trainer.loop.early_stopping import FIRST_EVAL_INTERVAL
from geartrain.trainer.run.resume import CHECKPOINT_DIR
from geartrain.trainer.run.run import unchecked_copy

_EVALUATIONS_PER_TRAINING = 8

_PROBE_STEPS = 3
"""Enough to time a strategy whose steps are all alike, after one step of warm-up."""


@dataclass(frozen=True, kw_only=True)
class _CandidateJob(Job):
    candidate: Candidate

    def __str__(self) -> str:
        name = self.candidate.strategy if self.candidate.is_timed else "exact training"
        return f"{name}, batch {self.candidate.batch}, lr scale {self.candidate.lr_scale:g}"


@dataclass(frozen=True, kw_only=True)
class _Heat(Grid):
    """Jobs that differ in their steps, in the form that a comparison's executors take."""

    entries: Sequence[Job]

    @cached_property
    def jobs(self) -> list[Job]:
        return list(self.entries)


def untimed_copy(run: Run) -> Run:
    """Return `run` with operators that take no time. Engines tell compute models apart by the cluster's name."""
    cluster = run.cluster.model_copy(update={"name": f"{run.cluster.name}-untimed", "batch_split": "equal"})
    return unchecked_copy(run, cluster=cluster, compute="constant:0 s")


class Trainings:
    """The curves of all candidates of a race.

    Args:
        grid: Its first run has the task and the cluster, and its options the seed and the targets. Its engines must
            know the `untimed_copy` of that run too.

    Attributes:
        options: Those of the next stretches. Without a given target, the search changes it once.
        max_steps: No candidate trains for longer.
        num_stretches: Those that have trained, without those that were read from the folder.
    """

    def __init__(
        self,
        grid: Grid,
        quality: QualityMetric,
        budget: Budget,
        duration: DurationEstimate,
        folder: SearchFolder,
        progress: ProgressReporter,
        executor: Executor | None,
    ) -> None:
        self._grid = grid
        self._folder = folder
        self._progress = progress
        self._executor = executor
        self.quality = quality
        self.budget = budget
        self.duration = duration
        self.num_stretches = 0
        self.options = replace(grid.options, evaluate=False, out=folder.path / RACE_DIR, resume=True, overwrite=False)
        self.max_steps = grid.most_steps
        self.curves: dict[Candidate, Curve] = {}
        self._intervals: dict[int, int] = {}
        # Otherwise the processes of every heat would each import it, which takes longer than a short stretch.
        importlib.import_module("geartrain.checkpoint.dcp")

    def train(self, steps: Mapping[Candidate, float]) -> None:
        """Continue each candidate to its first evaluation after this many steps, unless it is there or has ended."""
        limits = {}
        for candidate, count in steps.items():
            limits[candidate] = self._next_evaluation(candidate, count)
        self._advance(limits, saves=True)

    def step_times(self, candidates: Sequence[Candidate]) -> list[float]:
        """Return the seconds of a step of each candidate, measured over a few steps. Infinity if it cannot run."""
        self._advance(dict.fromkeys(candidates, _PROBE_STEPS), saves=False)
        return [self.curves[candidate].step_time or math.inf for candidate in candidates]

    def drop(self, candidate: Candidate) -> None:
        """Free the disk space of a candidate that will not be continued."""
        self._folder.remove_checkpoints(candidate)

    def expect_steps(self, batch: int, steps: float) -> None:
        """Space the evaluations of this batch size for a training of about `steps`, unless the user has.

        A fixed interval would cost more than the steps in a long training, and be too coarse in a short one.
        """
        self._intervals[batch] = max(1, round(steps / _EVALUATIONS_PER_TRAINING))

    def interval_for_confirmation(self, batch: int) -> int:
        """Return `evaluate_every` for a finalist: the default of a comparison, unless that is too coarse."""
        interval = self._interval(batch)
        return self.options.evaluate_every or (interval if interval < FIRST_EVAL_INTERVAL else 0)

    def work(self, candidate: Candidate, steps: float) -> float:
        """Return what the budget counts for this many steps, with their evaluations."""
        interval = max(self._interval(candidate.batch) or FIRST_EVAL_INTERVAL, candidate.strategy.steps_per_period)
        return self.budget.work(candidate, steps, steps / interval)

    def _interval(self, batch: int) -> int:
        return self.options.evaluate_every or self._intervals.get(batch, 0)

    def _next_evaluation(self, candidate: Candidate, steps: float) -> int:
        targets = replace(self.options, evaluate_every=self._interval(candidate.batch)).targets
        return step_limit(steps, self.max_steps, targets, candidate.strategy.steps_per_period)

    def _advance(self, limits: Mapping[Candidate, int], *, saves: bool) -> None:
        """Raises `KeyboardInterrupt` after Ctrl-C, when the finished stretches are saved."""
        stretches = {}
        pending = []
        for candidate, steps in limits.items():
            curve = self.curves.get(candidate, Curve())
            if curve.has_ended or curve.steps >= steps:
                continue
            stretch = self._folder.find_stretch(candidate, steps)
            if stretch is None:
                pending.append(candidate)
            else:
                stretches[candidate] = stretch
        if pending:
            # The longest start first, so that the processes finish at about the same time.
            pending.sort(key=lambda candidate: self.work(candidate, limits[candidate]), reverse=True)
            stretches |= self._execute([self._job(each, limits[each], saves) for each in pending])

        # In the order of the request, so that nothing depends on which stretch ends first.
        for candidate in limits:
            if candidate not in stretches:
                continue
            curve = stretches[candidate].curve
            earlier = self.curves.get(candidate, Curve())
            steps_taken = curve.steps_to_target or curve.steps
            if curve.error:
                steps_taken = curve.evaluations[-1].steps if curve.evaluations else 0
            num_evaluations = max(0, len(curve.evaluations) - len(earlier.evaluations))
            work = self.budget.work(candidate, max(0, steps_taken - earlier.steps), num_evaluations)
            self.budget.spend(work, stretches[candidate].seconds)
            self.curves[candidate] = curve
            if candidate in pending:
                self.duration.add_work(work, is_timed=candidate.is_timed)
        self.duration.report()

    def _execute(self, jobs: Sequence[_CandidateJob]) -> dict[Candidate, Stretch]:
        heat = _Heat(
            runs=[job.run for job in jobs],
            options=self.options,
            startup=self._grid.startup,
            traced=self._grid.traced,
            engines=self._grid.engines,
            processes=min(self._grid.processes, len(jobs)),
            entries=jobs,
        )
        stretches: dict[Candidate, Stretch] = {}
        is_interrupted = False
        last_end = time.monotonic()
        for index, result in execute_jobs(heat, range(len(jobs)), self._progress, self._executor):
            candidate = jobs[index].candidate
            if result.interrupted:
                is_interrupted = True
                continue
            now = time.monotonic()
            stretch = Stretch(Curve.of(result, self.quality, is_timed=candidate.is_timed), now - last_end)
            last_end = now
            self.duration.add_time(stretch.seconds, len(jobs) - len(stretches))
            self.num_stretches += 1
            self._folder.add_stretch(candidate, stretch)
            self._progress.done(f"{jobs[index]}: {self._describe(candidate, stretch.curve)}")
            stretches[candidate] = stretch
            if stretch.curve.has_ended:
                self.drop(candidate)
        if is_interrupted:
            raise KeyboardInterrupt
        return stretches

    def _describe(self, candidate: Candidate, curve: Curve) -> str:
        if curve.error:
            return f"failed: {curve.error.splitlines()[0]}"
        if curve.steps_to_target is not None:
            return f"target after {curve.steps_to_target:.0f} steps"
        if not candidate.is_timed and not curve.evaluations:
            return f"{curve.steps} steps"
        if candidate.is_timed and (curve.steps <= _PROBE_STEPS or not curve.evaluations):
            return f"{format_time(curve.step_time or 0.0)} per step"
        return f"{format_metric(curve.evaluations[-1].value)} after {curve.steps} steps"

    def _job(self, candidate: Candidate, steps: int, saves: bool) -> _CandidateJob:
        run = unchecked_copy(
            self._grid.runs[0], strategy=candidate.strategy, workers=candidate.workers, batch=candidate.batch
        )
        if not candidate.is_timed:
            run = untimed_copy(run)
        options = replace(
            self.options,
            steps=steps,
            lr_scale=candidate.lr_scale,
            evaluate_every=self._interval(candidate.batch),
            name=candidate.folder_name,
        )
        if saves and candidate.strategy.on_lost_worker != "ends":  # the others cannot save, and so start again
            assert self.options.out is not None, "a search has a folder"
            out = self.options.out / candidate.folder_name
            # An interrupted search may have saved a later checkpoint than the last stretch that it has listed.
            for checkpoint in list_checkpoints(out / CHECKPOINT_DIR)[-1:]:
                steps = max(steps, read_checkpoint_metadata(checkpoint).step)
            options = replace(options, steps=steps, out=out, checkpoint_every=steps, keep_checkpoints=1)
        else:
            options = replace(options, out=None, resume=False)
        setup = describe_compared_run(run, options, self._grid.engines)
        return _CandidateJob(run, options, self._grid.startup, setup, candidate=candidate)
