"""Predicts the step time of an exact method with its best options.

All methods use the backend's collectives, since a hierarchical all-reduce for DDP alone would hide the gains of the
scheduling methods.
"""

from __future__ import annotations

from geartrain.common.errors import ConfigurationError
from geartrain.papers.shared.lab import FullSizeJob
from geartrain.papers.shared.leaderboard.jobs import NamedNetwork, PredictedJob
from geartrain.papers.shared.leaderboard.method import RankedMethod
from geartrain.papers.shared.leaderboard.record import Measurement
from geartrain.papers.shared.tuning import tune
from geartrain.simulator.prediction.estimate import predict_one
from geartrain.simulator.runs.arguments import resolve_cluster


def full_size_job(method: RankedMethod, job: PredictedJob, network: NamedNetwork) -> FullSizeJob:
    """Return a predicted job on a network, with the method's split of the batch."""
    cluster = resolve_cluster(network.cluster, method.batch_split)
    return FullSizeJob(workload=job.workload, cluster=cluster, workers=method.num_workers(job.workers), batch=job.batch)


def fastest_variant(method: RankedMethod, job: FullSizeJob) -> Measurement:
    """Return the step of the fastest variant that fits in memory, with its other options tuned."""
    found = []
    failure = ""
    for variant in method.variants():
        try:
            strategy = str(tune(job, variant))
            prediction = predict_one(job.spec(strategy))
        except ConfigurationError as error:
            failure = failure or str(error).splitlines()[0]
            continue
        if prediction.fits:
            found.append(Measurement(strategy=strategy, seconds=[prediction.step_time]))
        else:
            failure = "it does not fit in memory"
    return min(found, key=lambda measurement: measurement.mean, default=Measurement(failure=failure))
