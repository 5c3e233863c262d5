"""Does SHARP beat other ways to train three offloaded models on two GPUs? Simulated times, relative to SHARP.

python -m benchmarks.claims.dl_systems_survey

A small MLP trains on a slowed-down DGX A100 that spends, per parameter, the same shares of time on compute, copies and
the CPU update as for a large model with the given tokens per step. Activations and NVLink traffic are nearly free.
"""

import torch
from torch import nn

import geartrain as gt
from geartrain.perf.cluster import Cluster, load_cluster
from geartrain.perf.cluster.device import Device
from geartrain.perf.cluster.spec import Host

STEPS, BATCH, WIDTH, LAYERS, SLOWDOWN = 6, 8, 128, 8, 1e4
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


def main() -> None:
    tasks = dict.fromkeys("abc", TASK)
    for tokens in (2**14, 2**20):
        setup = {"steps": STEPS, "batch": BATCH, "engine": "simulated", "cluster": scaled_cluster(tokens)}
        sharp = gt.train_many(tasks, workers=2, layer_groups=4, **setup).total_time
        seconds = {"SHARP on one GPU": gt.train_many(tasks, workers=1, layer_groups=4, **setup).total_time}
        for checkpoint in ("none", "full"):
            options = {**setup, "workers": 2, "strategy": f"{OFFLOAD},activation_checkpoint={checkpoint}"}
            seconds[f"job queue ({checkpoint})"] = gt.train_many(tasks, **options).total_time
            seconds[f"each on both GPUs ({checkpoint})"] = len(tasks) * STEPS * gt.train(TASK, **options).step_time
        print(f"{tokens} tokens:", ", ".join(f"{label} {time / sharp:.2f}" for label, time in seconds.items()))
        four = dict.fromkeys("abcd", TASK)  # both ranks then update the same number of models
        one, two = (gt.train_many(four, workers=n, layer_groups=4, **setup).total_time for n in (1, 2))
        print(f"  with four models: SHARP on one GPU {one / two:.2f}")


if __name__ == "__main__":
    main()
