"""The paper's rules for the number of servers and GPUs against simulated training, and its rule for the batch size."""

from __future__ import annotations

from dataclasses import replace

from geartrain.papers.shared.conv_algorithms import applicable_algorithms, iter_convolutions, select_algorithms
from geartrain.papers.shared.estimates import agreement, amount, ratio
from geartrain.papers.shared.findings import Findings, LinePlot, ResultTable
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.payoff import find_payoff
from geartrain.papers.shared.scaling_bounds import amdahl_efficiency, min_parameter_servers
from geartrain.papers.shared.setups import changed_cluster
from geartrain.reports.charts import ChartAxis
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.models.workloads import get_workload

# One of the two GPUs of a K80.
K80 = {"name": "K80", "flops": {"fp32": "2.8 TFLOP/s"}, "memory": "12 GiB", "memory_bandwidth": "240 GB/s"}
LINK_BANDWIDTH = 1.25e9
# The workload, the workers, and a local batch size with about a second of compute.
SERVER_CASES = {"AlexNet": ("alexnet", 4, 512), "VGG-16": ("vgg16", 8, 32)}
GPU_COUNTS = (2, 4, 8)
BATCH_SIZES = (4, 8, 16, 32, 48, 64, 96, 128)


def run(lab: Lab) -> Findings:
    """Simulate each number of servers and GPUs, and choose convolution algorithms for each batch size."""
    device = Device.model_validate({**K80, "source": "recalled"})
    cases = lab.pick(short={"AlexNet": ("alexnet", 2, 512)}, default=SERVER_CASES)
    chunk = lab.pick(short="64MiB", default="4MiB")
    cluster = changed_cluster("ethernet-10g")
    cluster = cluster.model_copy(update={"nodes": (cluster.nodes[0].model_copy(update={"device": device}),)})

    estimates = []
    rows = []
    lines = {}
    for model, (workload, workers, local_batch) in cases.items():
        job = FullSizeJob(workload=workload, cluster=cluster, workers=workers, batch=workers * local_batch)
        compute = lab.simulate(job.alone(), "single").step_time
        needed = min_parameter_servers(get_workload(workload).gradient_bytes, workers, LINK_BANDWIDTH, compute)
        assert needed is not None
        step_times = {}
        for servers in sorted({1, max(1, needed // 2), needed, 2 * needed}):
            strategy = f"parameter_server:servers={servers},chunk_size={chunk},overlap=true"
            step_times[servers] = lab.simulate(job, strategy).step_time
        efficiency = {servers: 100 * compute / seconds for servers, seconds in step_times.items()}
        estimates.append(amount(f"efficiency with the formula's number of servers, {model}", efficiency[needed], "%"))
        rows.append([model, str(needed), *(f"{efficiency[n]:.0f}" for n in (max(1, needed // 2), needed, 2 * needed))])
        lines[model] = list(efficiency.items())
    sized = f"parameter_server:servers={needed},placement=dedicated"
    today = find_payoff(lab, job, f"{needed} servers", sized, "bandwidth", measure=f"{model}'s step time")

    # One machine divides a fixed batch. The formula's serial share comes from the first of its runs.
    machine = changed_cluster("ts4")
    machine = machine.model_copy(update={"nodes": (machine.nodes[0].model_copy(update={"device": device}),)})
    one_gpu = FullSizeJob(workload="alexnet", cluster=machine, workers=1, batch=512)
    single_time = lab.simulate(one_gpu, "single").step_time
    efficiencies = {}
    for gpus in lab.pick(short=GPU_COUNTS[:2], default=GPU_COUNTS):
        step_time = lab.simulate(replace(one_gpu, workers=gpus), "ddp:overlap=false").step_time
        efficiencies[gpus] = single_time / (gpus * step_time)
    two_gpus = efficiencies.pop(2)
    serial_ratio = (1 - two_gpus) / (2 * two_gpus - 1)
    by_formula = [amdahl_efficiency(gpus, serial_ratio) for gpus in efficiencies]
    formula = agreement("efficiency of 4 and 8 GPUs, from that of 2", by_formula, list(efficiencies.values()), 0.1)
    estimates.append(replace(formula, published="the formula holds"))

    with lab.stage("choosing convolution algorithms"):
        batch_sizes = lab.pick(short=(32, 128), default=BATCH_SIZES)
        throughputs = {batch: _convolution_throughput(device, batch) for batch in batch_sizes}
    best_over_largest = max(throughputs.values()) / throughputs[batch_sizes[-1]]
    estimates.append(ratio("estimated speed of the best batch size over the largest", best_over_largest))

    headers = ["model", "servers by formula", "half as many", "that many", "twice as many"]
    return Findings(
        basis="predicted",
        others=estimates,
        tables=[ResultTable("Efficiency [%] by the number of servers", headers, rows), today.table],
        plots=[
            LinePlot("Parameter servers", ChartAxis(title="servers"), ChartAxis(title="efficiency (%)"), lines),
            LinePlot(
                "Forward convolutions with the best algorithms that fit",
                ChartAxis(title="batch size"),
                ChartAxis(title="samples per second"),
                {"VGG-16": list(throughputs.items())},
            ),
            today.plot,
        ],
    )


def _convolution_throughput(device: Device, batch: int) -> float:
    """Return the samples per second of VGG-16's forward convolutions, with workspaces in the memory that is left."""
    workload = get_workload("vgg16")
    activations = batch * sum(layer.activation for layer in workload.layers)
    # Weights, gradients and momentum.
    free_bytes = device.memory - round(activations) - 3 * workload.gradient_bytes
    layers = [applicable_algorithms(conv, device, DEFAULT_COMPUTE) for conv in iter_convolutions(workload, batch)]
    return batch / select_algorithms(layers, free_bytes).seconds
