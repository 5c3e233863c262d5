"""Runs `gt.train` as the forked nodes of an elastic job, and the same job as a plain PyTorch loop."""

import gc
import importlib
import multiprocessing
import os
import time
import traceback
from dataclasses import dataclass, field
from types import SimpleNamespace

import numpy as np
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import IterableDataset, TensorDataset

import geartrain as gt
from geartrain.core.task.parameter_watch import FORWARD_GUARD
from tests.job_server import start_server

SIZE = 96
BATCH = 12
_generator = torch.Generator().manual_seed(0)
INPUTS = torch.randn(SIZE, 4, generator=_generator, dtype=torch.float64)
LENGTHS = torch.randint(1, 5, (SIZE, 1), generator=_generator)
DATA = TensorDataset(torch.arange(SIZE))


class Stream(IterableDataset):
    def __iter__(self):
        return ((index,) for index in torch.arange(SIZE))


class Model(nn.Module):
    """The gradient of `visits` is nonzero exactly for the samples of a step."""

    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(4, 4, dtype=torch.float64)
        self.visits = nn.Parameter(torch.zeros(SIZE, dtype=torch.float64))
        self.register_buffer("uses", torch.zeros(SIZE, dtype=torch.int64))

    def forward(self, indices):
        return self.linear(INPUTS[indices]) + self.visits[indices, None]


def count_uses(model, step):
    model.uses += model.visits.grad != 0


def token_loss(model, indices):
    is_token = torch.arange(4) < LENGTHS[indices]
    errors = (model(indices) - INPUTS[indices].flip(1)).square()
    return errors[is_token].mean(), is_token.sum()


def mean_loss(model, indices):
    return F.mse_loss(model(indices), INPUTS[indices].flip(1))


def contrastive_loss(model, indices):
    return F.cross_entropy(model(indices) @ INPUTS[indices].T, torch.arange(len(indices)))


def make_optimizer(model):
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)


def make_task(loss=token_loss, **options):
    arguments = {"model": Model, "train_data": DATA, "optimizer": make_optimizer} | options
    return gt.Task(loss=lambda model, batch: loss(model, batch[0]), **arguments)


def global_batches(steps):
    orders = [np.random.default_rng([0, epoch]).permutation(SIZE) for epoch in range(steps * BATCH // SIZE + 1)]
    return torch.from_numpy(np.concatenate(orders)).split(BATCH)[:steps]


def plain_loop(batches, loss=token_loss, max_grad_norm=None, make_scheduler=None):
    """Return the model of a single process, and its losses by step."""
    model = make_task().build_model(0)
    optimizer = make_optimizer(model)
    scheduler = make_scheduler(optimizer) if make_scheduler else None
    losses = {}
    for step, indices in enumerate(batches, start=1):
        optimizer.zero_grad()
        output = loss(model, indices)
        mean = output[0] if isinstance(output, tuple) else output
        mean.backward()
        if max_grad_norm:
            nn.utils.clip_grad_norm_(model.parameters(), max_grad_norm)
        optimizer.step()
        if scheduler:
            scheduler.step()
        losses[step] = mean.item()
    return model, losses


def assert_same_parameters(weights, model):
    for name, parameter in model.named_parameters():
        torch.testing.assert_close(weights[name], parameter.detach(), rtol=0, atol=1e-6)


@dataclass(frozen=True)
class Node:
    """One node's script. It fails in its first forward pass after step `fails_at`, once all nodes have joined."""

    seconds_per_sample: float = 0.0
    joins_at: int = 0
    fails_at: int | None = None
    is_killed: bool = False
    error: str = "planned failure"
    options: dict = field(default_factory=dict)
    task_options: dict = field(default_factory=dict)


class _Script(gt.Callback):
    """Lets the nodes join at their steps. `progress` has each node's step: -1 before it is ready, 0 until it joins."""

    steers = False

    def __init__(self, nodes, index, progress):
        self.nodes = nodes
        self.index = index
        self.progress = progress
        self.pause = 0.0
        self.logged = []
        self.passes = []
        self.pending = []

    def on_start(self, step):
        self.progress[self.index] = 0
        while max(self.progress) < self.nodes[self.index].joins_at:
            time.sleep(0.01)
        self.pending = []

    def on_step(self, step):
        self.progress[self.index] = step
        self.passes += [(step, indices) for indices in self.pending]
        self.pending = []
        # A node is admitted by a commit, so the others cannot wait for it. They slow down until it is there.
        if any(node.joins_at < step and self.progress[index] <= 0 for index, node in enumerate(self.nodes)):
            self.pause += 0.2
            time.sleep(self.pause)

    def on_standby(self, metrics):
        self.progress[self.index] = max(1, self.progress[self.index])

    def on_log(self, metrics):
        self.logged.append(metrics)

    def forward(self, indices):
        node = self.nodes[self.index]
        if not torch.is_grad_enabled() or indices.is_meta:
            return
        if FORWARD_GUARD.get() is None:  # a test or an audit
            return
        self.pending.append(indices.tolist())
        time.sleep(node.seconds_per_sample * len(indices))
        if node.fails_at is not None and self.progress[self.index] >= node.fails_at and min(self.progress) > 0:
            if node.is_killed:
                os._exit(0)
            raise ValueError("planned failure")


def _run_node(script, loss, task_options, options, path):
    gc.freeze()  # collecting what earlier tests have left, such as a process group, would hang after a fork
    torch.set_num_threads(1)
    node = script.nodes[script.index]

    def scripted_loss(model, indices):
        script.forward(indices)
        return loss(model, indices)

    def sleeping_loss(model, indices):  # for worker processes, which cannot reach the script
        if torch.is_grad_enabled():
            time.sleep(node.seconds_per_sample * len(indices))
        return loss(model, indices)

    defaults = {"batch": BATCH, "log_every": 1, "timeout": "60 s", "device": "cpu", "main": script.index == 0}
    options = defaults | options | node.options
    task = make_task(sleeping_loss if "workers" in options else scripted_loss, **task_options | node.task_options)
    try:
        result = gt.train(task, **options | {"callbacks": [script, *options.get("callbacks", ())]})
    except Exception:
        torch.save(traceback.format_exc(), path)
        script.progress[script.index] = max(1, script.progress[script.index])
        return
    outcome = SimpleNamespace(
        weights=result.model.state_dict(),
        best_weights=result.best_model.state_dict() if result.quality.best_step else None,
        result=type(result).model_validate(result.saved_fields()),
        quality=result.quality,
        events=result.nodes.job_events,
        steps=result.steps,
        logged=script.logged,
        passes=script.passes,
    )
    torch.save(outcome, path)


def run_job(folder, nodes, loss=token_loss, task_options=None, min_nodes=1, **options):
    """Return the outcomes of the nodes that finish. The first is the main node, and must not fail."""
    make_optimizer(Model())  # these two import much, which the nodes then inherit
    importlib.import_module("geartrain.trainer.train")
    context = multiprocessing.get_context("fork")
    progress = context.Array("i", [-1] * len(nodes), lock=False)
    paths = [folder / f"node-{index}.pt" for index in range(len(nodes))]
    processes = []
    with start_server(folder / "server", min_nodes) as server:
        options["join"] = server.invite_path
        try:
            for index, path in enumerate(paths):
                arguments = (_Script(nodes, index, progress), loss, task_options or {}, options, path)
                processes.append(context.Process(target=_run_node, args=arguments))
                processes[-1].start()
            deadline = time.monotonic() + 150
            for process in processes:
                process.join(max(0, deadline - time.monotonic()))
        finally:
            for process in processes:
                process.kill()
                process.join()
    by_node = [
        (node, torch.load(path, weights_only=False)) for node, path in zip(nodes, paths, strict=True) if path.exists()
    ]
    outcomes = [outcome for _, outcome in by_node]
    errors = [outcome for node, outcome in by_node if isinstance(outcome, str) and node.error not in outcome]
    assert not errors, "\n".join(errors)
    assert [process.exitcode for process in processes] == [0] * len(nodes)
    return [outcome for outcome in outcomes if not isinstance(outcome, str)]
