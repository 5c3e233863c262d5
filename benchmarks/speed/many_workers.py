"""Measure simulated FedAvg on many workers against a plain loop that does the same arithmetic, in new interpreters.

It should take at most four times as long.
"""

from __future__ import annotations

import resource
import subprocess
import sys
from dataclasses import dataclass
from functools import partial
from statistics import median

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import TensorDataset

import geartrain as gt
from benchmarks.common.results import Header, Outputs
from benchmarks.common.timing import time_call

REPEATS = 5
PERIOD = 5
LOCAL_BATCH = 10
LEARNING_RATE = 0.05
NUM_SAMPLES = 61_440


@dataclass(frozen=True)
class Job:
    """With more `clients` than `workers`, each round draws one for every worker, and a server averages."""

    workers: int
    clients: int
    rounds: int

    def __str__(self) -> str:
        if self.clients > self.workers:
            return f"{self.workers} of {self.clients:,} clients, {self.rounds} rounds"
        return f"{self.workers:,} workers, {self.rounds} rounds"


@dataclass(frozen=True)
class Measurement:
    """CPU seconds, and the peak bytes of the whole process."""

    plain: float
    simulated: float
    peak: float


JOBS = (Job(64, 64, 10), Job(256, 256, 4), Job(1024, 1024, 10), Job(100, 10_000, 50))
QUICK_JOBS = (Job(2, 4, 1),)
HEADER = Header("job", "runs", "plain loop", "simulated", "ratio", "range of the ratio", "peak memory")


def _make_data() -> tuple[Tensor, Tensor]:
    labels = torch.randint(10, (NUM_SAMPLES,))
    inputs = torch.randn(10, 784)[labels]
    for rows in inputs.split(1024):  # a second copy would set the peak memory
        rows.add_(torch.randn_like(rows), alpha=3)
    return inputs, labels


def _make_model() -> nn.Module:
    return nn.Sequential(nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10))


def _client_rows(client: int) -> slice:
    """Return the 30 to 90 samples of one of many clients. Neighbors overlap, so that the data stays small."""
    return slice(6 * client, 6 * client + 30 + client % 61)


def _plain_loop(inputs: Tensor, labels: Tensor, job: Job) -> None:
    if job.clients > job.workers:
        all_rows = torch.arange(NUM_SAMPLES)
        shards = [all_rows[_client_rows(client)] for client in range(job.clients)]
    else:
        shards = list(torch.randperm(NUM_SAMPLES).view(job.workers, -1))
    model = _make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=LEARNING_RATE)
    shared = parameters_to_vector(model.parameters()).detach()
    for _ in range(job.rounds):
        cohort = [shards[client] for client in torch.randperm(job.clients)[: job.workers].tolist()]
        total = torch.zeros_like(shared)
        for shard in cohort:
            vector_to_parameters(shared.clone(), model.parameters())
            for rows in shard[torch.randint(len(shard), (PERIOD, LOCAL_BATCH))]:
                optimizer.zero_grad()
                F.cross_entropy(model(inputs[rows]), labels[rows]).backward()
                optimizer.step()
            total.add_(parameters_to_vector(model.parameters()).detach(), alpha=len(shard))
        shared = total / sum(len(shard) for shard in cohort)


def _simulate(inputs: Tensor, labels: Tensor, job: Job) -> None:
    def load_client(client: int) -> TensorDataset:
        rows = _client_rows(client)
        return TensorDataset(inputs[rows], labels[rows])

    if job.clients > job.workers:
        strategy = "fedavg"
        data = {"partition": load_client, "clients": job.clients}
    else:
        strategy = "local_sgd"
        data = {"train_data": TensorDataset(inputs, labels), "partition": "dirichlet-0.5"}
    task = gt.Task(
        model=_make_model,
        loss=lambda model, batch: F.cross_entropy(model(batch[0]), batch[1]),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=LEARNING_RATE),
        **data,
    )
    gt.train(
        task,
        strategy=f"{strategy}:period={PERIOD}",
        engine="simulated",
        cluster="ethernet-100m",
        workers=job.workers,
        batch=job.workers * LOCAL_BATCH,
        steps=PERIOD * job.rounds,
    )


def _measure_and_print(job: Job) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    inputs, labels = _make_data()
    _plain_loop(inputs, labels, Job(1, 1, 1))  # loads what the optimizer imports
    plain = time_call(partial(_plain_loop, inputs, labels, job))
    simulated = time_call(partial(_simulate, inputs, labels, job))
    unit = 1 if sys.platform == "darwin" else 1024
    print(plain.cpu, simulated.cpu, unit * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss)


def measure(job: Job) -> Measurement:
    """Run both loops of `job` in a new interpreter."""
    command = [sys.executable, "-m", __name__, str(job.workers), str(job.clients), str(job.rounds)]
    return Measurement(*map(float, subprocess.check_output(command, text=True).split()))


def summarize(job: Job, runs: list[Measurement]) -> tuple[object, ...]:
    """Return the row of `job`, with medians."""
    ratios = [run.simulated / run.plain for run in runs]
    return (
        job,
        len(runs),
        f"{median(run.plain for run in runs):.1f} s",
        f"{median(run.simulated for run in runs):.1f} s",
        f"{median(ratios):.1f}",
        f"{min(ratios):.1f} to {max(ratios):.1f}",
        f"{median(run.peak for run in runs) / 1e9:.2f} GB",
    )


def cost(quick: bool) -> Outputs:
    yield HEADER
    for job in QUICK_JOBS if quick else JOBS:
        yield summarize(job, [measure(job) for _ in range(1 if quick else REPEATS)])


if __name__ == "__main__":
    _measure_and_print(Job(*map(int, sys.argv[1:])))
