"""Scores exact methods. They share their trainings, so each needs only the time of its step."""

from __future__ import annotations

import math
from collections.abc import Mapping
from itertools import pairwise

from geartrain.common.errors import ConfigurationError, RunError
from geartrain.papers.shared.lab import FullSizeJob
from geartrain.papers.shared.leaderboard.jobs import TUNING_SEED, NamedNetwork, PredictedJob
from geartrain.papers.shared.leaderboard.method import DDP, RankedMethod
from geartrain.papers.shared.leaderboard.record import Score, TunedBatch
from geartrain.papers.shared.leaderboard.trials import Setting, TrialRunner, best_quality, describe, make_run
from geartrain.papers.shared.tuning import tune
from geartrain.simulator.prediction.estimate import predict_one
from geartrain.simulator.prediction.prediction import Prediction
from geartrain.simulator.runs.arguments import resolve_cluster
from geartrain.strategies import parse
from geartrain.training.results.run_result import RunResult

_MAX_RATES = 8


class SharedTraining:
    """Tunes the learning rate of `ddp` for a job's batch sizes, from the task's own outward while they are of use.

    Attributes:
        tuned: The batch sizes that reach the target with every seed, and in fewer steps than half of them does.
        log: A line for each training of the tuning.

    Raises:
        RunError: If the task's own batch size misses the target.
    """

    def __init__(self, trials: TrialRunner) -> None:
        self._trials = trials
        self._network = trials.job.networks[0]
        self.log: list[str] = []
        job = trials.job
        first = self._tune(job.first_batch, 1.0)
        if first is None:
            raise RunError(f"exact training of {job.task} misses {job.target} in {job.max_steps} steps")
        self.tuned = {job.first_batch: first}

        position = job.batches.index(job.first_batch)
        for previous, batch in pairwise(job.batches[position:]):
            found = self._tune(batch, self.tuned[previous].lr_scale)
            if found is None or found.steps >= self.tuned[previous].steps:
                break
            self.tuned[batch] = found
        for previous, batch in pairwise(job.batches[position::-1]):
            found = self._tune(batch, self.tuned[previous].lr_scale)
            if found is None:
                break
            self.tuned[batch] = found

    def _tune(self, batch: int, best_scale: float) -> TunedBatch | None:
        """Double or halve the learning rate until both neighbors are worse. Return None if it misses the target."""
        results = {best_scale: self._train(batch, best_scale, self._trials.job.max_steps)}
        while len(results) < _MAX_RATES:
            untried = [scale for scale in (2 * best_scale, best_scale / 2) if scale not in results]
            if not untried:
                break
            limit = results[best_scale].quality.steps_to_target or self._trials.job.max_steps
            results[untried[0]] = self._train(batch, untried[0], math.ceil(limit))
            best_scale = min(sorted(results), key=lambda scale: _rank(results[scale]))
        self.log += map(describe, results.values())
        if results[best_scale].quality.steps_to_target is None:
            return None

        confirmed = self._trials.confirm(DDP, Setting("ddp", batch, best_scale), [self._network])[self._network]
        if not confirmed.reaches_target:
            return None
        return TunedBatch(
            confirmed.setting.lr_scale, [result.quality.steps_to_target or 0 for result in confirmed.results]
        )

    def _train(self, batch: int, lr_scale: float, max_steps: int) -> RunResult:
        return self._trials.train(DDP, Setting("ddp", batch, lr_scale), [self._network], TUNING_SEED, max_steps)[0]


def _rank(result: RunResult) -> tuple[float, float]:
    return result.quality.steps_to_target or math.inf, -best_quality(result)


def score_trained(
    trials: TrialRunner, batches: Mapping[int, TunedBatch], method: RankedMethod, network: NamedNetwork
) -> Score:
    """Return the time to the target at the method's best batch size, for which predictions choose its options.

    The mean of the scored seeds picks the batch size. If one seed did, its luck would make methods differ that learn
    the same and take the same time.
    """
    scores = []
    failure = ""
    for batch, tuned in sorted(batches.items()):
        try:
            run = make_run(trials.job, method, Setting(method.strategy(method.variants()[0]), batch), network)
            job = FullSizeJob(workload=run.to_spec().workload, cluster=run.cluster, workers=run.workers, batch=batch)
            strategy, _ = fastest_variant(job, method)
            step_time = trials.time_steps(method, Setting(strategy, batch), network).timing.step_time
        except ConfigurationError as error:
            failure = str(error).splitlines()[0]
            continue
        assert step_time is not None, "several steps have run"
        score = Score(
            strategy=strategy,
            batch=batch,
            lr_scale=tuned.lr_scale,
            seconds=[steps * step_time for steps in tuned.steps_by_seed],
            samples=batch * tuned.steps,
            servers=count_servers(strategy, run.workers),
        )
        scores.append(score)
    return min(scores, key=lambda score: score.mean, default=Score(failure=failure))


def full_size_job(job: PredictedJob, method: RankedMethod, network: NamedNetwork) -> FullSizeJob:
    """Return a predicted job on a network, with the method's split of the batch."""
    cluster = resolve_cluster(network.cluster, method.batch_split)
    return FullSizeJob(workload=job.workload, cluster=cluster, workers=method.num_workers(job.workers), batch=job.batch)


def score_predicted(job: PredictedJob, method: RankedMethod, network: NamedNetwork) -> Score:
    """Return the predicted step of the method with its best options."""
    full_size = full_size_job(job, method, network)
    try:
        strategy, prediction = fastest_variant(full_size, method)
    except ConfigurationError as error:
        return Score(failure=str(error).splitlines()[0])
    return Score(
        strategy=strategy,
        batch=job.batch,
        seconds=[prediction.step_time],
        servers=count_servers(strategy, full_size.workers),
        memory=prediction.peak_memory.required,
    )


def fastest_variant(job: FullSizeJob, method: RankedMethod) -> tuple[str, Prediction]:
    """Return the fastest of the method's variants that fits in memory, after the planner has tuned its other options.

    Raises:
        ConfigurationError: If there is none.
    """
    found = {}
    failures = []
    for variant in method.variants():
        try:
            strategy = str(tune(job, method.strategy(variant)))
            prediction = predict_one(job.spec(strategy), simulated=False)
        except ConfigurationError as error:
            failures.append(error)
            continue
        if prediction.fits:
            found[strategy] = prediction
        else:
            failures.insert(0, ConfigurationError("it does not fit in memory"))
    if not found:
        raise failures[0]
    best = min(found, key=lambda strategy: found[strategy].step_time)
    return best, found[best]


def count_servers(strategy: str, workers: int) -> int:
    """Return the ranks that a strategy needs on further machines."""
    return sum(service.where == "dedicated" for service in parse(strategy).roles(workers).services)
