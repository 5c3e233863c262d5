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
from geartrain.elastic import round_cost
from geartrain.simulator.cluster import Cluster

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


def _predict_step(job: SleepingJob) -> float:
    """Return the step time that `predict` gives for CPU nodes, without the sleep."""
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
    return prediction.step_time


def _predict_round(job: SleepingJob) -> round_cost.RoundTime:
    """Return the time of a round as `auto` predicts it in a running job."""
    num_values = round(job.millions * 1e6)
    load = round_cost.exact_load(4 * num_values)
    if "int4" in job.method:
        load = round_cost.int4_load(num_values, on_cpu=True)
    network = round_cost.Network(bandwidth=_GOODPUT * job.mbit * 1e6 / 8, round_trip=job.round_trip)
    return round_cost.predict_round(load, network, job.num_nodes)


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
        "error of `auto`",
    )
    for job in JOBS[:1] if quick else JOBS:
        sleep = job.seconds / job.num_nodes
        seconds = statistics.median(run(job)[WARM_UP_STEPS:]) - sleep
        predicted = _predict_round(job)
        yield (
            f"`{job.method}`",
            f"{job.millions:g}M",
            job.num_nodes,
            f"{job.round_trip * 1e3:.0f}",
            f"{sleep:g}",
            f"{seconds:.2f}",
            f"{(seconds - predicted.transfer) / job.round_trip:.1f}",
            f"{_predict_step(job) / seconds - 1:+.0%}",
            f"{predicted.total / seconds - 1:+.0%}",
        )
