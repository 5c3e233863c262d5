"""The survey's own method, SHARP, on up to eight GPUs, and the memory that its families of techniques save.

SHARP runs real modules, so a small MLP stands in for the large model. Its machine is slowed down so that compute,
copies and updates take the same shares of the time. Activations are too small in it, so their copies are nearly free.
"""

from __future__ import annotations

import math
from dataclasses import replace

import torch
from torch import Tensor, nn

from geartrain.core.task.definition import Task
from geartrain.papers.dl_systems_survey.train_many import train_many
from geartrain.papers.shared.estimates import amount, ratio
from geartrain.papers.shared.findings import Findings, LinePlot, ResultTable
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.payoff import Payoff, find_payoff
from geartrain.papers.shared.setups import changed_cluster
from geartrain.papers.shared.tuning import Timed, step_time
from geartrain.reports.charts import ChartAxis
from geartrain.simulator.cluster import Cluster
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.cluster.spec import Host, LinkSpec, NodeGroup, Star
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.runs.arguments import resolve_cluster

# Hydra's example trains twelve models, with 8 or 16 sequences of 512 tokens per step.
NUM_MODELS = 12
TOKENS = 12 * 512
GPU_COUNTS = (1, 2, 4, 8)
GPU_FLOPS = 0.7 * 13.4e12
GPU_MEMORY_BANDWIDTH = 616e9
PCIE_BANDWIDTH = 12e9
HOST_UPDATE_BANDWIDTH = 11e9  # the default of `Host`, which was fitted to a run of DeepSpeed

# The stand-in.
WIDTH = 128
LAYERS = 8
LAYER_GROUPS = 4
BATCH = 8
STEPS = 4
SLOWDOWN = 1e4  # makes fixed overheads as negligible as they are for a large model

SHARDED = "fsdp:activation_checkpoint=full"  # like SHARP, it repeats the forward pass

MEMORY_JOBS = {  # the workload, the strategy and the number of GPUs, for one sequence on each
    "none": ("gpt2-xl", "single", 1),
    "FSDP on 8 GPUs": ("gpt2-xl", "fsdp", 8),
    "offloading, recomputation": ("gpt2-xl", "fsdp:cpu_offload=true,activation_checkpoint=full", 1),
    "16-bit weights, 8-bit Adam, recomputation": (
        "gpt2-xl:dtype=fp16,optimizer=adamw8bit",
        "single:activation_checkpoint=full",
        1,
    ),
}


class _TanhLinear(nn.Linear):
    def forward(self, input: Tensor) -> Tensor:
        return super().forward(input).tanh()


def _stand_in_task() -> Task:
    return Task(
        model=lambda: nn.Sequential(*(_TanhLinear(WIDTH, WIDTH) for _ in range(LAYERS))),
        train_data=list(torch.ones(BATCH * STEPS, WIDTH)),
        loss=lambda model, batch: model(batch).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters()),
    )


def _slowed_machine(between_gpus: float | None = None) -> Cluster:
    device = Device(
        name="scaled",
        flops={"fp32": GPU_FLOPS * BATCH / TOKENS / SLOWDOWN},
        memory=2**33,
        memory_bandwidth=GPU_MEMORY_BANDWIDTH / SLOWDOWN,
        source="RTX 2080 Ti",
    )
    link = LinkSpec(bandwidth=(between_gpus or PCIE_BANDWIDTH) / SLOWDOWN, latency=5e-6)
    host = Host(
        link_bandwidth=PCIE_BANDWIDTH / SLOWDOWN, optimizer_bandwidth=HOST_UPDATE_BANDWIDTH / SLOWDOWN, source="chosen"
    )
    return Cluster(
        name="scaled",
        summary="one machine with eight GPUs, slowed down",
        source="chosen",
        nodes=(NodeGroup(count=1, devices_per_node=8, device=device, host=host),),
        topology=Star(link=link, intra_node=link),
    )


def _seconds_to_train_all(lab: Lab, gpus: int, cluster: Cluster, strategy: str | None = None) -> float:
    """Return the simulated time for all models: with SHARP, or in a job queue if each has a `strategy`."""
    task = _stand_in_task()
    with lab.stage(f"timing {strategy or 'SHARP'} on {gpus} GPUs"):
        result = train_many(
            {f"model-{index}": task for index in range(lab.pick(short=2, default=NUM_MODELS))},
            steps=lab.pick(short=1, default=STEPS),
            batch=BATCH,
            workers=gpus,
            strategy=strategy,
            layer_groups=None if strategy else LAYER_GROUPS,
            engine="simulated",
            cluster=cluster,
            progress=False,
        )
    return result.total_time


def _compare_with_usual_ways(lab: Lab, gpus: int, sharp_seconds: float, queue_seconds: float) -> Payoff:
    """Compare SHARP with a job queue and with FSDP. Only FSDP uses the links between GPUs."""
    stand_in = task_workload(_stand_in_task())

    def fsdp_step_time(job: FullSizeJob) -> float:
        link = resolve_cluster(job.cluster).topology.intra_node
        assert link is not None, "the machine has several GPUs"
        return step_time(replace(job, cluster=_slowed_machine(link.bandwidth)), SHARDED)

    sharp = Timed("SHARP", lambda job: sharp_seconds / (NUM_MODELS * STEPS))
    baselines = [
        Timed("a job queue with offloading", lambda job: queue_seconds / (NUM_MODELS * STEPS)),
        Timed("FSDP, one model after another", fsdp_step_time),
    ]
    # The sweep reports the bandwidth of the real machine.
    cluster = changed_cluster("ts4", topology={"intra_node": {"bandwidth": f"{PCIE_BANDWIDTH:.0f} B/s"}})
    job = FullSizeJob(workload=stand_in, cluster=cluster, workers=gpus, batch=BATCH)
    return find_payoff(lab, job, "SHARP", sharp, "bandwidth", measure="time to train all models", baselines=baselines)


def _memory_shares(lab: Lab) -> dict[str, float]:
    """Return the predicted peak memory of GPT-2 XL under each technique, as a share of a GPU's."""
    cluster = changed_cluster("pcie3", nodes=[{"device": "rtx-2080ti"}])
    shares = {}
    for name, (workload, strategy, gpus) in MEMORY_JOBS.items():
        job = FullSizeJob(workload=lab.pick(short="gpt2", default=workload), cluster=cluster, workers=gpus, batch=gpus)
        shares[name] = max(usage.required / (usage.limit or math.inf) for usage in predict(job.spec(strategy)).memory)
    return shares


def run(lab: Lab) -> Findings:
    """Time SHARP on each number of GPUs, and time the alternatives."""
    shares = _memory_shares(lab)
    gpu_counts = lab.pick(short=(1, 2), default=GPU_COUNTS)
    most = gpu_counts[-1]
    seconds = {gpus: _seconds_to_train_all(lab, gpus, _slowed_machine()) for gpus in gpu_counts}
    speedups = {gpus: seconds[1] / seconds[gpus] for gpus in gpu_counts}

    offloaded = lab.pick(short="single", default=f"{SHARDED},cpu_offload=true")
    queue_seconds = _seconds_to_train_all(lab, most, _slowed_machine(), offloaded)
    time_rows = [["SHARP", "1.00"], ["a job queue with offloading", f"{queue_seconds / seconds[most]:.2f}"]]
    _, *shares_with_technique = shares.values()
    today = _compare_with_usual_ways(lab, most, seconds[most], queue_seconds)
    return Findings(
        basis="predicted",
        others=[
            ratio(f"SHARP's speedup on {most} GPUs over one", speedups[most], "almost linear, as recalled"),
            amount("memory of GPT-2 XL with each technique", 100 * max(shares_with_technique), "% of a GPU at most"),
        ],
        tables=[
            ResultTable(f"Time on {most} GPUs", ["schedule", "relative to SHARP"], time_rows),
            ResultTable(
                "Predicted memory of GPT-2 XL",
                ["technique", "share of one GPU [%]"],
                [[name, f"{100 * share:.0f}"] for name, share in shares.items()],
            ),
            today.table,
        ],
        plots=[
            LinePlot(
                "Twelve offloaded models",
                ChartAxis(title="GPUs", ticks=gpu_counts, include_zero=False),
                ChartAxis(title="speedup over one GPU"),
                {
                    "SHARP": list(speedups.items()),
                    "linear": [(gpus, gpus) for gpus in gpu_counts],
                },
            ),
            today.plot,
        ],
    )
