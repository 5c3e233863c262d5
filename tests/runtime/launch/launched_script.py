"""Runs the named scenarios in each of three launched processes, and writes the outcome of each to `rank-N.json`."""

import json
import os
import sys
from pathlib import Path
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch.utils.data import IterableDataset, TensorDataset

import geartrain as gt
from geartrain.common.errors import GeartrainError
from geartrain.runtime.launch.launch import join_launch

RANK = int(os.environ["SLURM_PROCID"])
DATA = torch.randn(2, 48, 4, generator=torch.Generator().manual_seed(0))


def squared_error(model, batch):
    return (model(batch[0]) - batch[1]).square().mean()


def make_task(lr=0.1, **changes):
    arguments = {
        "model": lambda: torch.nn.Linear(4, 4),
        "train_data": TensorDataset(*DATA),
        "loss": squared_error,
        "optimizer": lambda model: torch.optim.SGD(model.parameters(), lr=lr),
        "shuffle": False,
    }
    return gt.Task(**arguments | changes)


def train(task=None, **changes):
    return gt.train(task or make_task(), **{"steps": 4, "batch": 12, "timeout": "2 min"} | changes)


def error_against_plain_loop(result):
    model = make_task().build_model(0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for batch in DATA.split(12, dim=1):
        optimizer.zero_grad()
        squared_error(model, batch).backward()
        optimizer.step()
    return (result.model.weight - model.weight).abs().max().item()


class Rows(IterableDataset):
    def __init__(self, first, stride):
        self.rows = range(first, 1000, stride)

    def __iter__(self):
        return ((torch.ones(4), row) for row in self.rows)


def in_this_process():
    steps = []
    logged = []
    task = make_task(after_step=lambda model, step: steps.append(step) if dist.is_initialized() else None)
    callbacks = [lambda metrics: logged.append(metrics.step)] if RANK < 2 else []
    result = train(task, callbacks=callbacks, log_every=2)
    return {
        "steps": steps,
        "logged": logged,
        "workers": result.setup.workers,
        "error": error_against_plain_loop(result),
    }


def server():
    result = train(strategy="parameter_server")
    return {"workers": result.setup.workers, "error": error_against_plain_loop(result)}


def resized():
    train(strategy="fsdp", workers=2, steps=2, out="resized")
    result = train(strategy="fsdp", out="resized", resume=True)
    return {"resumed_from": result.resumed_from, "error": error_against_plain_loop(result)}


def shards(**options):
    rows = []

    def loss(model, batch):
        if dist.is_initialized():
            rows.extend(batch[1].tolist())
        return model(batch[0]).square().mean()

    task = make_task(train_data=Rows(RANK, 3), loss=loss)
    train(task, steps=2, out="shards", resume=True, **options)
    return {"warnings": train(task, out="shards", resume=True).warnings, "rows": rows}


def new_shards():
    def loss(model, batch):
        return model(batch[0]).square().mean()

    train(make_task(train_data=Rows(0, 1), loss=loss), workers=1, steps=2, out="new-shards")
    result = train(make_task(train_data=Rows(RANK, 3), loss=loss), out="new-shards", resume=True)
    return {"warnings": result.warnings}


def overwrite():
    with patch.dict(os.environ, SLURM_RESTART_COUNT="1"):
        train(out="resized", overwrite=True)


def comparison():
    options = {"workers": 2, "steps": 3, "batch": 12, "engine": "real", "out": "grid", "checkpoint_every": 2}
    runs = []
    for resume in (False, True):
        found = gt.compare(task=make_task(), strategies="ddp,parameter_server", resume=resume, **options)
        runs += [[result.steps, result.from_cache, result.error] for result in found.results]
    return runs


def diverged():
    found = gt.compare(
        task=make_task(), strategies="ddp", workers=3, steps=9, batch=12, engine="real", lr_scales=[1e12, 1, 0.01]
    )
    return {str(result.setup.lr_scale): result.diverged for result in found.results}


def many():
    found = gt.train_many({"a": make_task(), "b": make_task()}, steps=4, batch=12)
    return {"error": max(map(error_against_plain_loop, found.results.values()))}


def large_value():
    with join_launch() as launch:
        return len(launch.on_rank_zero(lambda: "x" * 9_000_000))


def own_group():
    dist.init_process_group("gloo")
    result = train(workers=2)
    total = torch.ones(1)
    dist.all_reduce(total)
    dist.destroy_process_group()
    return {"total": total.item(), "error": error_against_plain_loop(result)}


def fails_on_rank_one():
    if RANK == 1:
        raise FileNotFoundError("weights.bin")
    return torch.nn.Linear(4, 4)


SCENARIOS = {
    "steps": lambda: train(steps=4 + RANK),
    "out": lambda: train(out=f"out-{RANK}"),
    "auto": lambda: {"reasons": list(train(strategy="auto", steps=10).choice)},
    "strategy": lambda: train(strategy="fsdp" if RANK == 2 else "ddp"),
    "lr": lambda: train(make_task(lr=0.1 + RANK)),
    "model": lambda: train(make_task(model=lambda: torch.nn.Linear(4, 4, bias=RANK > 0))),
    "loss": lambda: train(make_task(loss=lambda model, batch: squared_error(model, batch) * (1 + RANK))),
    "train_data": lambda: train(make_task(train_data=TensorDataset(*DATA[:, RANK::3]))),
    "eval_data": lambda: train(make_task(eval_data=TensorDataset(*DATA[:, RANK::3]))),
    "too few": lambda: train(strategy="parameter_server", workers=3),
    "unread shard": lambda: shards(strategy="parameter_server"),
    "one fails": lambda: train(make_task(model=fails_on_rank_one)),
    "overwrite": overwrite,
}
for function in (
    in_this_process,
    server,
    resized,
    shards,
    new_shards,
    comparison,
    diverged,
    many,
    large_value,
    own_group,
):
    SCENARIOS[function.__name__] = function

outcomes = {}
for name in sys.argv[1:] or SCENARIOS:
    try:
        outcomes[name] = SCENARIOS[name]()
    except GeartrainError as error:
        outcomes[name] = f"{type(error).__name__}: {error}"
Path(f"rank-{RANK}.json").write_text(json.dumps(outcomes, default=lambda result: "trained"))
