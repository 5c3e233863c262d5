"""Measures the memory that a strategy adds to plain AdamW training on fake GPUs, for tests and for a benchmark."""

import contextlib
import gc
import os
from dataclasses import dataclass

import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.strategies import parse
from tests.fake_cuda import memory
from tests.fake_cuda.processes import init_process_group, launch_with_fake_gpus

NUM_LAYERS = 30


@dataclass(frozen=True)
class Model:
    """30 square matrices: "layers" has them all, and "embedding" has 29 of them in one table."""

    kind: str
    width: int

    @property
    def numel(self):
        return NUM_LAYERS * self.width**2

    def build(self):
        num_linear = 1 if self.kind == "embedding" else NUM_LAYERS - 1
        table = nn.Embedding((NUM_LAYERS - num_linear) * self.width, self.width)
        return nn.Sequential(table, *(nn.Linear(self.width, self.width, bias=False) for _ in range(num_linear)))


@dataclass(frozen=True)
class Usage:
    """Peak bytes per parameter."""

    device: float
    host: float


def build_optimizer(module):
    return torch.optim.AdamW(module.parameters(), fused=True)  # it has no temporaries that could hide a round's


def _peak(model, module, strategy, ctx):
    module.zero_grad()
    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    torch.cuda.reset_peak_host_memory_stats()
    optimizer = build_optimizer(module)
    with gt.attach(module, optimizer, strategy=strategy, ctx=ctx) if strategy else contextlib.nullcontext() as job:
        count = parse(strategy).steps_per_period + 2 if strategy else 2
        for _ in job.steps(count, batch_size=4) if job else range(count):
            module(torch.arange(2, device="cuda")).mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    pinned = torch.cuda.host_memory_stats()["allocated_bytes.peak"]
    return Usage(torch.cuda.max_memory_allocated() / model.numel, pinned / model.numel)


def measure(model, strategies, *, invite=None, shards=1, capacity=memory.CAPACITY):
    """Return each strategy's extra device memory and its pinned memory, on the first of two replicas.

    With an `invite`, the replicas are the nodes of an elastic job, which runs one strategy. It offloads only if the
    `capacity` of a GPU, in bytes, leaves too little room.
    """

    def run_rank():
        memory.CAPACITY = capacity
        if invite is None:
            init_process_group()
        else:
            os.environ["GEARTRAIN_MAIN"] = str(int(os.environ["RANK"] == "0"))
            for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK", "TORCHELASTIC_RUN_ID"):
                del os.environ[name]
        ctx = gt.init(join=invite)
        torch.manual_seed(0)
        module = model.build().cuda()
        if shards > 1:
            mesh = init_device_mesh("cuda", (2, shards), mesh_dim_names=("replica", "shard"))
            for layer in (*module, module):
                fully_shard(layer, mesh=mesh["shard"])
        plain = _peak(model, module, None, ctx)
        peaks = [_peak(model, module, strategy, ctx) for strategy in strategies]
        return [Usage(peak.device - plain.device, peak.host) for peak in peaks]

    return launch_with_fake_gpus(run_rank, 2 * shards)[0]


def predict(model, strategies):
    """Return what the cost models expect of `measure`."""
    task = gt.Task(
        model=model.build,
        train_data=TensorDataset(torch.arange(16)),
        loss=lambda module, batch: module(batch[0]).mean(),
        optimizer=build_optimizer,
    )
    workload = task_workload(task)
    cluster = load_cluster("ethernet-1g")
    plain = CostModel.of(parse("single")).step_cost(workload, Placement(cluster, 1), 2)
    usages = []
    for strategy in strategies:
        cost = CostModel.of(parse(strategy)).step_cost(workload, Placement(cluster, 2), 4)
        extra = sum(cost.memory.values()) - sum(plain.memory.values())
        usages.append(Usage(extra / model.numel, sum(cost.host.values()) / model.numel))
    return usages
