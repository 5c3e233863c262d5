"""The cases that train. A baseline computes as many batches in one plain loop."""

from __future__ import annotations

import time
from functools import partial

import torch
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import geartrain as gt
from benchmarks.speed.commands import job, task
from benchmarks.speed.commands.case import Case, Work, Workspace
from benchmarks.speed.commands.job import BATCH, plain_loop

LOOP = "plain loop"
SCRIPT = "plain script"
TASK = f"{task.__file__}:task"
SIMULATED = {"engine": "simulated", "cluster": "ethernet-1g", "progress": False}
PERIOD = 5
ROUNDS = 10


def _attach(space: Workspace, steps: int) -> tuple[Work, Work]:
    def attached_loop() -> None:
        model = job.make_model()
        optimizer = job.make_optimizer(model)
        with gt.attach(model, optimizer) as attached:
            job.run_loop(model, optimizer, attached.shard(job.make_loader(steps)))
        if torch.distributed.is_initialized():
            torch.distributed.destroy_process_group()

    return attached_loop, partial(plain_loop, steps)


def _init(space: Workspace, _: int) -> tuple[Work, Work]:
    group = "import torch.distributed as d; d.init_process_group('gloo', store=d.HashStore(), rank=0, world_size=1)"
    return space.python("-c", "import geartrain; geartrain.init()"), space.python("-c", group)


def _train_command(space: Workspace, steps: int) -> tuple[Work, Work]:
    flags = ["--task", TASK, "--batch", BATCH, "--steps", steps, "--workers", 1, "--out", "run", "--overwrite"]
    return space.command("train", *flags), space.python(job.__file__, steps)


def _train(space: Workspace, steps: int) -> tuple[Work, Work]:
    return partial(gt.train, task.task, workers=1, batch=BATCH, steps=steps, progress=False), partial(plain_loop, steps)


def _train_slow_model(space: Workspace, milliseconds: int) -> tuple[Work, Work]:
    def load_model() -> nn.Module:
        """Stands for `from_pretrained`, which is slow, and fails on the meta device."""
        torch.zeros(1).item()
        end = time.process_time() + milliseconds / 1e3
        while time.process_time() < end:
            pass
        return job.make_model()

    def plain() -> None:
        model = load_model()
        job.run_loop(model, job.make_optimizer(model), job.make_loader(20))

    slow = gt.Task(model=load_model, train_data=job.make_data(), loss=job.compute_loss, optimizer=job.make_optimizer)
    return partial(gt.train, slow, workers=1, batch=BATCH, steps=20, progress=False), plain


def _simulate(strategy: str, space: Workspace, steps: int) -> tuple[Work, Work]:
    ours = partial(gt.train, task.task, strategy=strategy, workers=8, batch=8 * BATCH, steps=steps, **SIMULATED)
    return ours, partial(plain_loop, 8 * steps)


def _plain_fedavg(workers: int) -> None:
    model = job.make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    inputs, labels = job.make_data().tensors
    shared = parameters_to_vector(model.parameters()).detach()
    for _ in range(ROUNDS):
        total = torch.zeros_like(shared)
        for _ in range(workers):
            vector_to_parameters(shared.clone(), model.parameters())
            rows = torch.randint(len(inputs), (PERIOD, 10))
            job.run_loop(model, optimizer, zip(inputs[rows], labels[rows], strict=True))
            total += parameters_to_vector(model.parameters()).detach()
        shared = total / workers


def _simulate_clients(space: Workspace, workers: int) -> tuple[Work, Work]:
    clients = gt.Task(
        model=job.make_model,
        train_data=job.make_data(64 * workers),
        partition="dirichlet-0.5",
        loss=job.compute_loss,
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.05),
    )
    options = {"workers": workers, "batch": 10 * workers, "steps": PERIOD * ROUNDS, **SIMULATED}
    return partial(gt.train, clients, strategy=f"local_sgd:period={PERIOD}", **options), partial(_plain_fedavg, workers)


def _train_many(space: Workspace, num_tasks: int) -> tuple[Work, Work]:
    tasks = {f"trial-{index}": task.task for index in range(num_tasks)}
    ours = partial(gt.train_many, tasks, workers=1, batch=BATCH, steps=50, progress=False)
    return ours, lambda: [plain_loop(50) for _ in tasks]


def _compare_command(space: Workspace, steps: int) -> tuple[Work, Work]:
    flags = ["--task", TASK, "--cluster", "ethernet-1g", "--workers", 2, "--steps", steps, "--jobs", 1]
    return space.command("compare", "ddp", "local_sgd", *flags), space.python(job.__file__, 4 * steps)


def _compare(space: Workspace, steps: int) -> tuple[Work, Work]:
    ours = partial(gt.compare, task=task.task, strategies="ddp,local_sgd", workers=2, steps=steps, jobs=1, **SIMULATED)
    return ours, partial(plain_loop, 4 * steps)


def _search(space: Workspace, budget: int) -> tuple[Work, Work]:
    options = {"cluster": "ethernet-1g", "workers": 2, "steps": 40, "seeds": 1, "jobs": 1, "progress": False}
    return partial(gt.search, task=task.task, budget=budget, **options), partial(plain_loop, 2 * 40 * budget)


def _check_command(space: Workspace, steps: int) -> tuple[Work, Work]:
    return space.command("check", "--task", TASK, "--steps", steps), space.python(job.__file__, steps)


def _check(space: Workspace, steps: int) -> tuple[Work, Work]:
    return partial(gt.check_strategies, task.task, steps=steps), partial(plain_loop, steps)


CASES = (
    Case("gt.init", "one process", None, "`init_process_group`", _init),
    Case("gt.attach", "{} steps alone", 200, LOOP, _attach),
    Case("geartrain train", "{} steps", 200, SCRIPT, _train_command),
    Case("gt.train", "{} steps", 200, LOOP, _train),
    Case("gt.train", "a model that loads for {} ms", 100, LOOP, _train_slow_model),
    Case("gt.train", "{} steps of `ddp`, 8 simulated workers", 20, LOOP, partial(_simulate, "ddp")),
    Case("gt.train", "{} steps of `powersgd`, 8 simulated workers", 20, LOOP, partial(_simulate, "powersgd")),
    Case("gt.train", "FedAvg, {} simulated workers", 8, LOOP, _simulate_clients),
    Case("gt.train_many", "{} tasks", 2, LOOP, _train_many),
    Case("geartrain compare", "{} steps", 20, SCRIPT, _compare_command),
    Case("gt.compare", "{} steps", 20, LOOP, _compare),
    Case("gt.search", "a budget of {}", 4, LOOP, _search),
    Case("geartrain check", "{} steps", 6, SCRIPT, _check_command),
    Case("gt.check_strategies", "{} steps", 6, LOOP, _check),
)
