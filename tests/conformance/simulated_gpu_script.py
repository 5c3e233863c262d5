"""A script for `geartrain simulate` that trains strategies on the CPU and on simulated GPUs, and prints the results.

Usage: simulated_gpu_script.py attach|trainer|resume WORKERS STRATEGY...
"""

import itertools
import json
import os
import sys
from dataclasses import replace
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import geartrain
from geartrain.common.torch_compat import add_group_to_world
from geartrain.engines.launch.rank_log_recorder import RankLogRecorder
from geartrain.engines.real.logging_process_group import RecordingGroup
from geartrain.engines.real.shared_memory import create_shared_tensor
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.trace.rank_log import RankLog
from geartrain.scripts.fake_cuda import rng
from geartrain.scripts.ranks.context import RankProcessContext, _ProcessState
from geartrain.strategies import parse
from geartrain.training.checkpoint.files import latest_checkpoint
from geartrain.training.checkpoint.manager import CheckpointConfig
from geartrain.training.task.rng import fork_rng
from geartrain.training.trainer import Trainer
from tests.conformance.cases import SPECIALIZED_TASKS
from tests.conformance.harness import CLUSTER, with_resolved_strategy
from tests.conformance.tasks import CurveFitTask

STEPS = 4
context_ids = itertools.count()
cpu_rng_states = {}


def wait_for_all_ranks():
    dist.TCPStore("localhost", 1 + next(context_ids), int(os.environ["WORLD_SIZE"]))


def draw_as_on_cpu(generator, kernel):
    """Give a GPU generator the values of a CPU generator with its seed, so that random strategies can be compared."""
    seed, offset = generator.initial_seed(), generator.get_offset()
    with torch.random.fork_rng(devices=[]):
        torch.set_rng_state(cpu_rng_states[seed, offset] if offset else torch.Generator().manual_seed(seed).get_state())
        result = kernel()
        cpu_rng_states[seed, offset + 4] = torch.get_rng_state()
    generator.set_offset(offset + 4)
    return result


def stage_messages_through_host(group, name, ranks):
    recorder = RankLogRecorder(RankLog(ranks[group.rank()], "worker"))
    recorder.recording = False
    return RecordingGroup(group, recorder, name, ranks, through_host=True)


class TrainerContext(RankProcessContext):
    """A context with servers and with the real engine's group wrapper, as `geartrain train` has them on GPUs."""

    def __init__(self, placement, generation, backend):
        super().__init__(replace(_ProcessState.setup, placement=placement), generation, backend)
        self.num_workers, self.role = placement.num_workers, placement.role(self.rank)
        self.workers = self.group(range(self.num_workers))

    def _register_group(self, name, ranks):
        group = stage_messages_through_host(super()._register_group(name, ranks), name, ranks)
        add_group_to_world(group, f"{self.scope}staged-{name}", self._backend, ranks)
        return group

    def tensor_shared_within_node(self, like):
        local_ranks = [rank for rank in range(self.num_workers) if self.nodes[rank] == self.nodes[self.rank]]
        return create_shared_tensor(dist.FileStore(self.scope), self.rank, local_ranks, like)


class EvenWidthTask(CurveFitTask):
    """A task with a hidden layer that two tensor-parallel ranks can split."""

    def build_model(self, seed):
        with fork_rng(seed):
            return nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 2))


def make_task(strategy):
    return SPECIALIZED_TASKS[strategy.name]() if strategy.task_kind else EvenWidthTask(linear=True, rate=0.1)


def run_trainer(strategy, rank, workers, device, steps=STEPS, **options):
    """Return this rank's losses and final metrics."""
    placement, generation = Placement(CLUSTER, workers, strategy.roles(workers).services), next(context_ids)
    if rank >= placement.num_ranks:
        return []
    ctx = TrainerContext(placement, generation, "gloo" if device == "cpu" else "cpu:gloo,cuda:nccl")
    assert ctx.device.type == device
    task = make_task(strategy)
    if strategy.task_kind is not None:  # the others are resolved below, from a trace of the task
        strategy = strategy.resolve_options(None, placement, 24, task=task)
    trainer = Trainer(strategy=strategy, task=task, steps=steps, batch=24, **options)
    result = with_resolved_strategy(trainer, CLUSTER, workers)(ctx)
    return [*result.losses, *result.metrics.values()] if result else []


def run_resumed(strategy, rank, workers, device):
    """Train half of the steps, resume from their checkpoint, and save the final model."""
    folder = Path(f"{strategy}-{device}")
    folder.mkdir(exist_ok=True)
    checkpoints = CheckpointConfig(folder=folder / "checkpoints", every=STEPS // 2)
    run_trainer(strategy, rank, workers, device, STEPS // 2, checkpoints=checkpoints)
    wait_for_all_ranks()
    resuming = replace(checkpoints, every=0, resume=latest_checkpoint(checkpoints.folder))
    return run_trainer(strategy, rank, workers, device, checkpoints=resuming, weights_folder=folder)


def run_attached(strategy, rank, workers, device):
    """Return this rank's final weights."""
    dist.init_process_group("gloo" if device == "cpu" else "nccl")
    ctx, task = geartrain.init(), make_task(strategy)
    assert ctx.device.type == device
    model, batches = task.build_model(0).to(device), task.batches(rank, workers, 24, 0)

    def closure():
        optimizer.zero_grad()
        loss = task.batch_loss(model, batch)
        loss.backward()
        return loss

    with geartrain.attach(strategy, model, task.build_optimizer(model), ctx) as optimizer:
        for _ in range(STEPS):
            batch = batches.take().to(ctx.device)
            optimizer.step(closure)
    dist.destroy_process_group()
    return nn.utils.parameters_to_vector(model.parameters()).tolist()


def main(mode, workers, texts):
    rank = int(os.environ["RANK"])
    run = {"attach": run_attached, "trainer": run_trainer, "resume": run_resumed}[mode]
    rng.Generator.run_random_kernel = draw_as_on_cpu
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    if mode != "attach" and rank < workers:
        dist.init_process_group("cpu:gloo,cuda:nccl", store=dist.FileStore("workers"), rank=rank, world_size=workers)
    for text, device in itertools.product(texts, ("cpu", "cuda")):
        values = run(parse(text), rank, workers, device)
        wait_for_all_ranks()
        print(json.dumps([text, device, rank, values]))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), sys.argv[3:])
