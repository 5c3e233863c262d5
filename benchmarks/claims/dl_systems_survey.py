"""Does SHARP beat other ways to train three offloaded models on two GPUs? Simulated times, relative to SHARP.

A small MLP trains on a slowed-down DGX A100 that spends, per parameter, the same shares of time on compute, copies and
the CPU update as for a large model with the given tokens per step. Activations and NVLink traffic are nearly free.
"""

import torch
from torch import nn

import geartrain as gt
from benchmarks.common.results import Header, Outputs
from geartrain.perf.cluster import Cluster, load_cluster
from geartrain.perf.cluster.device import Device
from geartrain.perf.cluster.spec import Host

STEPS = 6
BATCH = 8
WIDTH = 128
LAYERS = 8
SLOWDOWN = 1e4
OFFLOAD = "fsdp:cpu_offload=true"


class TanhLinear(nn.Linear):
    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return super().forward(inputs).tanh()


TASK = gt.Task(
    model=lambda: nn.Sequential(*(TanhLinear(WIDTH, WIDTH) for _ in range(LAYERS))),
    train_data=list(torch.ones(BATCH * STEPS, WIDTH)),
    loss=lambda model, batch: model(batch).square().mean(),
    optimizer=lambda model: torch.optim.AdamW(model.parameters()),
)


def scaled_cluster(tokens: int) -> Cluster:
    flops = {"fp32": 312e12 * BATCH / tokens / SLOWDOWN}
    device = Device(name="scaled", flops=flops, memory=2**36, memory_bandwidth=2e12 / SLOWDOWN, source="A100")
    host = Host(link_bandwidth=25e9 / SLOWDOWN, optimizer_bandwidth=11e9 / SLOWDOWN, source="DGX A100")
    cluster = load_cluster("dgx-a100")
    return cluster.model_copy(update={"nodes": (cluster.nodes[0].model_copy(update={"device": device, "host": host}),)})


def simulate_schedules(tokens: int, steps: int) -> dict[tuple[str, int], float]:
    """Return the seconds to train three models, by schedule and number of GPUs."""
    tasks = dict.fromkeys("abc", TASK)
    setup = {"steps": steps, "batch": BATCH, "engine": "simulated", "cluster": scaled_cluster(tokens)}
    seconds = {
        ("SHARP, 4 layer groups", gpus): gt.train_many(tasks, workers=gpus, layer_groups=4, **setup).total_time
        for gpus in (2, 1)
    }
    for checkpoint, suffix in (("none", ""), ("full", ", with activation checkpointing")):
        options = {**setup, "workers": 2, "strategy": f"{OFFLOAD},activation_checkpoint={checkpoint}"}
        seconds[f"a job queue{suffix}", 2] = gt.train_many(tasks, **options).total_time
        step_time = gt.train(TASK, **options).step_time
        seconds[f"one model after another with FSDP{suffix}", 2] = len(tasks) * steps * step_time
    return seconds


def schedules(quick: bool) -> Outputs:
    tokens = {"16k": 2**14} if quick else {"16k": 2**14, "1M": 2**20}
    columns = [simulate_schedules(count, 2 if quick else STEPS) for count in tokens.values()]
    yield Header("schedule, all offloaded", "GPUs", *(f"{label} tokens per step" for label in tokens))
    sharp = next(iter(columns[0]))
    for key in columns[0]:
        yield *key, *(f"{column[key] / column[sharp]:.2f}" for column in columns)
