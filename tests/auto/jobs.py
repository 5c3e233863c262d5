"""A small task and clusters on which communication or one slow host decides the step."""

from dataclasses import replace

import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

import geartrain as gt
from benchmarks.common.tasks import CORE, cpu_cluster
from geartrain.auto import review, rule
from geartrain.auto.job import AutoJob
from geartrain.simulator.cluster import Device
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.cluster.spec import LinkSpec
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.models.tracing.tracer import task_workload

FAST = cpu_cluster(1, "1000 Gbit/s", "0 us")
SLOW = cpu_cluster(1, "1 Mbit/s", "1 ms")
UNEQUAL = cpu_cluster(1, "1000 Gbit/s", "0 us", overrides={"nodes": [{"node": "machine-1", "speed": 1 / 3}]})


def with_device(cluster, **fields):
    (group,) = cluster.nodes
    group = group.model_copy(update={"device": Device(**{**CORE, **fields})})
    return cluster.model_copy(update={"nodes": (group,)})


def with_server(cluster):
    """Return the cluster of an elastic job."""
    topology = cluster.topology.model_copy(update={"server": LinkSpec(bandwidth=1e12, latency=0.0)})
    return cluster.model_copy(update={"topology": topology})


def with_memory(cluster, memory):
    return with_device(cluster, memory=memory)


def mlp(width=64):
    return nn.Sequential(nn.Linear(64, width), nn.Tanh(), nn.Linear(width, 4))


def make_task(model=mlp, inputs=None, **options):
    generator = torch.Generator().manual_seed(0)
    if inputs is None:
        inputs = torch.randn(512, 64, generator=generator)
    options.setdefault("optimizer", lambda model: torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9))
    return gt.Task(
        model=model,
        train_data=TensorDataset(inputs, torch.randint(4, (len(inputs),), generator=generator)),
        loss=lambda model, batch: F.cross_entropy(model(batch[0]), batch[1]),
        **options,
    )


def job_of(cluster, task=None, batch=256, workers=2, **options):
    task = task or make_task()
    return AutoJob(
        workload=task_workload(task),
        placement=Placement(cluster, workers),
        batch=batch,
        compute_model=DEFAULT_COMPUTE,
        task=task,
        **options,
    )


def deep_mlp():
    layers = [nn.Sequential(nn.Tanh(), nn.Linear(256, 256)) for _ in range(8)]
    return nn.Sequential(nn.Linear(64, 256), *layers, nn.Linear(256, 4))


def plain_loop(task, batch, steps):
    model = task.build_model(0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    batches = task.batches(0, 1, batch, 0)
    for _ in range(steps):
        inputs, targets = batches.take().data
        optimizer.zero_grad()
        F.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
    return model.state_dict()


def take_last_row(patch):
    """Let an elastic job act as on a thin link from its first step on, but keep all nodes. `patch` is `setattr`."""
    patch(rule, "LOOK_AHEAD", replace(rule.LOOK_AHEAD, delay_after=0))
    patch(review, "_first_row", lambda record, model, rows: rows[-1])
    patch(review, "_best_row", lambda record, model, rows: rows[-1])
    patch(review, "_is_worth_changing", lambda *arguments: True)
    patch(review.JobReview, "_choose_members", lambda *arguments: review.Decision())
