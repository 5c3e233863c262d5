"""The time of a round of an elastic job, against its predictions."""

from __future__ import annotations

import statistics
from dataclasses import replace

import torch
from torch.utils.data import TensorDataset

import geartrain as gt
from benchmarks.common.results import Header, Outputs
from benchmarks.common.tasks import CORE
from benchmarks.speed.sleeping_job import BATCH, SleepingJob, SleepingModel, create_optimizer, run
from geartrain.simulator.cluster import Cluster
from geartrain.simulator.prediction.prediction import Prediction

INT4 = "ddp:codec=int4"
WARM_UP_STEPS = 3

_GOODPUT = 0.95  # of a link's bandwidth, besides the headers of Ethernet, IP and TCP


def _job(method: str, millions: float, num_nodes: int, round_trip: float) -> SleepingJob:
    return SleepingJob(
        method=method, millions=millions, seconds=0, steps=7, num_nodes=num_nodes, mbit=100, round_trip=round_trip
    )


JOBS = (
    *(_job("ddp", 0.1, num_nodes, 0.08) for num_nodes in (2, 6, 12)),
    *(_job(INT4, 4.4, num_nodes, 0.3) for num_nodes in (2, 6, 12)),
    _job("ddp", 4.4, 2, 0.3),
    _job("local_sgd:period=1,codec=int4", 4.4, 2, 0.3),
    _job(f"{INT4},delay=1", 4.4, 2, 0.3),
    replace(_job(f"{INT4},overlap=false", 4.4, 2, 0.3), seconds=2),
    _job(INT4, 125, 2, 0.3),
)


def _predict(job: SleepingJob) -> Prediction:
    """Predict a step on CPU nodes, without the sleep."""
    link = {"bandwidth": f"{job.mbit} Mbit/s", "mtu": 1500, "latency": job.round_trip / 2}
    topology = {"kind": "star", "link": link, "server": {"bandwidth": "100 Gbit/s", "latency": 0.0}}
    nodes = [{"device": CORE, "count": job.num_nodes}]
    task = gt.Task(
        model=lambda: SleepingModel(job.millions, 0),
        train_data=TensorDataset(torch.ones(BATCH, 1)),
        loss=lambda model, batch: model(batch[0]),
        optimizer=create_optimizer,
    )
    cluster = Cluster(name="wan", source="this benchmark", nodes=nodes, topology=topology)
    [prediction] = gt.predict(task=task, strategies=[job.method], cluster=cluster, workers=job.num_nodes, batch=BATCH)
    return prediction


def step_times(quick: bool) -> Outputs:
    yield Header(
        "strategy",
        "parameters",
        "nodes",
        "round trip, ms",
        "sleep, s",
        "rest of the step, s",
        "round trips besides the transfer",
        "error of `predict`",
    )
    for job in JOBS[:1] if quick else JOBS:
        sleep = job.seconds / job.num_nodes
        seconds = statistics.median(run(job)[WARM_UP_STEPS:]) - sleep
        prediction = _predict(job)
        transfer = prediction.bytes_per_rank * 8 / (_GOODPUT * job.mbit * 1e6)
        yield (
            f"`{job.method}`",
            f"{job.millions:g}M",
            job.num_nodes,
            f"{job.round_trip * 1e3:.0f}",
            f"{sleep:g}",
            f"{seconds:.2f}",
            f"{(seconds - transfer) / job.round_trip:.1f}",
            f"{prediction.step_time / seconds - 1:+.0%}",
        )
