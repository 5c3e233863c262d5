"""The job in geartrain."""

import torch

import geartrain as gt
from benchmarks.speed.federated import job

clients, cohort, rounds = job.read_sizes()
task = gt.Task(
    model=job.build_model,
    loss=job.loss,
    optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=job.LEARNING_RATE),
    partition=job.client_data,
    clients=clients,
    shuffle=False,
)
result = gt.train(
    task,
    strategy=f"fedavg:period={job.PERIOD}",
    engine="simulated",
    cluster="ethernet-100m",
    workers=cohort,
    batch=cohort * job.BATCH,
    steps=rounds * job.PERIOD,
)
job.print_accuracy(result.model)
