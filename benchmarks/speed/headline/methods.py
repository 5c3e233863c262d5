"""What one node runs under each method. The baselines use geartrain only for the model, the loss and the batches."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from dataclasses import dataclass
from multiprocessing.sharedctypes import Synchronized
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_post_hook

import geartrain as gt
from benchmarks.speed.headline.job import BATCH, LEARNING_RATE, SEED, Recorder, adapters, save_atomically

POWERSGD_RANK = 4
HIVEMIND_STEPS_PER_AVERAGE = 16
HIVEMIND_MATCHMAKING_SECONDS = 3.0
"""The shortest that its documentation suggests. With the default of 15, it would average only a few times."""


@dataclass(frozen=True, kw_only=True)
class Node:
    """The settings of one process.

    Attributes:
        launch: How often the benchmark has restarted nodes in this run.
        folder: The run's folder, which both nodes can read.
        address: The node's IP address.
        steps: The length of the run, in global batches.
        expects_failure: Whether a node will be killed. PyTorch then saves a checkpoint after each step.
        samples: How many samples hivemind's nodes have trained on together. It has no exact count of its own.
    """

    task: gt.Task
    rank: int
    num_nodes: int
    launch: int
    folder: Path
    address: str
    steps: int
    expects_failure: bool
    recorder: Recorder
    samples: Synchronized

    def record(self, weights: Iterable[torch.Tensor], step: int) -> None:
        if self.rank == 0:
            self.recorder.record(weights, step)


def _backward(task: gt.Task, model: nn.Module, batch: object) -> None:
    model.zero_grad()
    task.compute_loss(model, batch).mean.backward()
    nn.utils.clip_grad_norm_(model.parameters(), task.max_grad_norm)


def _set_learning_rate(optimizer: torch.optim.Optimizer, completed: int, steps: int) -> None:
    """Follow the task's schedule. hivemind would advance a scheduler only when it averages."""
    for group in optimizer.param_groups:
        group["lr"] = LEARNING_RATE * max(0.0, 1 - completed / steps)


def _wrap_in_ddp(node: Node, model: nn.Module, powersgd: bool) -> nn.Module:
    os.environ["GLOO_SOCKET_IFNAME"] = "wan"
    store = node.folder / f"store-{node.launch}"
    dist.init_process_group("gloo", init_method=store.as_uri(), rank=node.rank, world_size=node.num_nodes)
    # Small buckets overlap the all-reduce with the backward pass. PowerSGD has several all-reduces per bucket.
    bucket_megabytes = 25 if powersgd else 1
    # The ranks have equal weights, and sending the frozen ones would take minutes.
    wrapped = DistributedDataParallel(model, init_sync=False, bucket_cap_mb=bucket_megabytes)
    if powersgd:
        state = PowerSGDState(None, matrix_approximation_rank=POWERSGD_RANK, start_powerSGD_iter=2)
        wrapped.register_comm_hook(state, powerSGD_hook)
    return wrapped


def train_with_pytorch(node: Node, *, powersgd: bool = False) -> None:
    """Run a plain loop, with DDP if there are two nodes. It resumes from the run's checkpoint, if any."""
    model = node.task.build_model(SEED)
    optimizer = node.task.build_optimizer(model)
    batches = node.task.batches(node.rank, node.num_nodes, BATCH, SEED)
    checkpoint_path = node.folder / "checkpoint.pt"
    completed = 0
    if checkpoint_path.exists():
        checkpoint = torch.load(checkpoint_path)
        model.load_state_dict(checkpoint["adapters"], strict=False)
        optimizer.load_state_dict(checkpoint["optimizer"])
        completed = checkpoint["step"]
        for _ in range(completed):
            batches.take()
    wrapped = model
    if node.num_nodes > 1:
        wrapped = _wrap_in_ddp(node, model, powersgd)
    for step in range(completed + 1, node.steps + 1):
        _set_learning_rate(optimizer, step - 1, node.steps)
        _backward(node.task, wrapped, batches.take())
        optimizer.step()
        node.record(adapters(model).values(), step)
        if node.rank == 0 and node.expects_failure:
            checkpoint = {"step": step, "adapters": adapters(model), "optimizer": optimizer.state_dict()}
            save_atomically(checkpoint, checkpoint_path)
    if node.num_nodes > 1:
        dist.barrier()


def train_with_hivemind(node: Node) -> None:
    """Take local steps and average in the background, as in hivemind's quick start, with 16-bit messages."""
    import hivemind

    address_path = node.folder / "peer.pt"
    peers = []
    if node.rank > 0:
        while not address_path.exists():
            time.sleep(0.05)
        peers = torch.load(address_path)
    dht = hivemind.DHT(initial_peers=peers, host_maddrs=[f"/ip4/{node.address}/tcp/0"], start=True)
    if node.rank == 0:
        save_atomically([str(address) for address in dht.get_visible_maddrs()], address_path)

    model = node.task.build_model(SEED)
    local_batch = BATCH // node.num_nodes
    local_optimizer = node.task.build_optimizer(model)
    optimizer = hivemind.Optimizer(
        dht=dht,
        run_id="headline",
        optimizer=local_optimizer,
        batch_size_per_step=local_batch,
        target_batch_size=HIVEMIND_STEPS_PER_AVERAGE * BATCH,
        use_local_updates=True,
        matchmaking_time=HIVEMIND_MATCHMAKING_SECONDS,
        averaging_timeout=10.0,
        state_averaging_compression=hivemind.compression.Float16Compression(),
        verbose=True,
    )
    batches = node.task.batches(node.rank, node.num_nodes, BATCH, SEED)
    if node.launch > 0:
        optimizer.load_state_from_peers()
        for _ in range(node.samples.value // BATCH):
            batches.take()
    step = 0
    while step < node.steps:
        _set_learning_rate(local_optimizer, node.samples.value // BATCH, node.steps)
        _backward(node.task, model, batches.take())
        optimizer.step()
        with node.samples.get_lock():
            node.samples.value += local_batch
        step = node.samples.value // BATCH
        node.record(adapters(model).values(), step)
    optimizer.shutdown()
    dht.shutdown()


class _Snapshots(gt.Callback):
    """Records the adapters during `gt.train`. Callbacks do not get the model, so it finds them in the optimizer."""

    steers = False

    def __init__(self, node: Node) -> None:
        self._node = node
        self._weights: list[torch.Tensor] = []
        register_optimizer_step_post_hook(self._find_weights)

    def _find_weights(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if isinstance(optimizer, torch.optim.AdamW):
            self._weights = optimizer.param_groups[0]["params"]

    def on_step(self, step: int) -> None:
        self._node.record(self._weights, step)


def train_with_auto(node: Node) -> None:
    """Join an elastic job, with the options of the README."""
    result = gt.train(
        node.task,
        strategy="auto",
        batch=BATCH,
        steps=node.steps,
        join=node.folder / "job/invite",
        main=node.rank == 0,
        out=node.folder / f"node-{node.rank}",
        resume=True,
        callbacks=_Snapshots(node),
    )
    print(result)
