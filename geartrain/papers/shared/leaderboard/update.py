"""Runs the jobs of the leaderboard that a method lacks, and saves each as it ends."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from geartrain.common.output_files import write_files_atomically
from geartrain.papers.shared.fingerprint import changed_values
from geartrain.papers.shared.leaderboard.exact import SharedTraining, full_size_job, score_predicted, score_trained
from geartrain.papers.shared.leaderboard.inexact import score_inexact
from geartrain.papers.shared.leaderboard.jobs import Job, PredictedJob, TrainedJob
from geartrain.papers.shared.leaderboard.method import DDP, RankedMethod
from geartrain.papers.shared.leaderboard.record import (
    JobStandings,
    MethodRecord,
    TunedBatch,
    definition,
    encode_record,
    load_record,
    record_path,
)
from geartrain.papers.shared.leaderboard.trials import TrialRunner, job_fingerprint, method_fingerprint
from geartrain.simulator.prediction.estimate import predict_one
from geartrain.simulator.progress_reporter import ProgressReporter
from geartrain.strategies import parse


def empty_record(method: RankedMethod) -> MethodRecord:
    """Return the record of a method that has run no job."""
    strategy = parse(method.strategy(method.variants()[0]))
    return MethodRecord(is_exact=strategy.effect == "exact", needs_switch=strategy.requirements.aggregating_switch)


def _job_of(method: RankedMethod, job: TrainedJob) -> TrainedJob:
    """Return the job with the networks that this method runs."""
    if empty_record(method).is_exact:
        return job
    return job.for_inexact_methods()


def run_job(method: RankedMethod, job: Job, folder: Path, progress: ProgressReporter) -> JobStandings:
    """Return a method's scores on its networks of a job. `folder` keeps finished trainings."""
    if isinstance(job, PredictedJob):
        scores = {network.name: score_predicted(job, method, network) for network in job.networks}
        return JobStandings(definition=definition(method, job), scores=scores)
    return _train_job(method, job, folder, progress)


def _train_job(method: RankedMethod, job: TrainedJob, folder: Path, progress: ProgressReporter) -> JobStandings:
    recorded_batches = _recorded_batches(job)
    job = _job_of(method, job)
    trials = TrialRunner(job, folder, progress)
    log: list[str] = []
    if method == DDP or not recorded_batches:
        training = SharedTraining(trials)
        batches: Mapping[int, TunedBatch] = training.tuned
    else:
        batches = recorded_batches

    if empty_record(method).is_exact:
        scores = {network.name: score_trained(trials, batches, method, network) for network in job.networks}
    else:
        scores, log = score_inexact(trials, batches, method)
    found = JobStandings(
        definition=definition(method, job), fingerprint=_fingerprint(method, job), scores=scores, trials=log
    )
    if method == DDP:
        return replace(found, trials=training.log, batches=batches)
    return found


def _recorded_batches(job: TrainedJob) -> Mapping[int, TunedBatch]:
    """Return the trainings on which the scores of `ddp` rest, or none if its record is not current.

    Another processor rounds differently, and so takes other steps to the target. If it trained them again, an exact
    method would seem to learn faster or slower than `ddp`.
    """
    record = load_record(DDP)
    if record is None or what_changed(DDP, job):
        return {}
    return record.jobs[job.name].batches


def _fingerprint(method: RankedMethod, job: TrainedJob) -> dict[str, float]:
    return job_fingerprint(job) | method_fingerprint(method, job)


def what_changed(method: RankedMethod, job: Job) -> list[str]:
    """Return why a method has to run a job, or nothing if its record is current.

    Of a predicted job, only one network is predicted again.
    """
    record = load_record(method)
    if record is None or job.name not in record.jobs:
        return ["it has not run"]
    recorded = record.jobs[job.name]
    if isinstance(job, TrainedJob):
        job = _job_of(method, job)
    if recorded.definition != definition(method, job):
        return ["the job, its clusters or the method's values have changed"]
    if isinstance(job, TrainedJob):
        if record.is_exact and method != DDP and not _shares_training(recorded, job):
            return ["`ddp` has been trained again"]
        return changed_values(recorded.fingerprint, _fingerprint(method, job))
    network = job.networks[1]
    score = recorded.scores[network.name]
    if score.seconds:
        seconds = predict_one(full_size_job(job, method, network).spec(score.strategy)).step_time
    else:
        seconds = score_predicted(job, method, network).mean
    return changed_values({"predicted seconds": score.mean}, {"predicted seconds": seconds})


def _shares_training(recorded: JobStandings, job: TrainedJob) -> bool:
    """Return whether an exact method's scores have the steps of the recorded `ddp`, if there is one."""
    ddp = load_record(DDP)
    if ddp is None or job.name not in ddp.jobs:
        return True
    batches = ddp.jobs[job.name].batches
    for score in recorded.scores.values():
        if not score.seconds:
            continue
        if score.batch not in batches or not math.isclose(score.samples, score.batch * batches[score.batch].steps):
            return False
    return True


def save_job(method: RankedMethod, job: Job, found: JobStandings) -> None:
    """Add one job to the method's record."""
    earlier = load_record(method)
    jobs = {**(earlier.jobs if earlier else {}), job.name: found}
    record = replace(empty_record(method), jobs=dict(sorted(jobs.items())))
    write_files_atomically({record_path(method): encode_record(record)})
