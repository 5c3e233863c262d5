"""SwitchML against a ring all-reduce: training speed, aggregation speed, and accuracy with integer sums."""

from __future__ import annotations

from dataclasses import replace

from geartrain.papers.shared.estimates import agreement, ratio
from geartrain.papers.shared.findings import BarPlot, Findings, ResultTable
from geartrain.papers.shared.image_task import MNIST_EPOCH
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.recipe import EXACT, Method, PaperRecipe, Sources, run_recipe
from geartrain.papers.shared.setups import changed_cluster, uniform_workload
from geartrain.reports.charts import ChartAxis
from geartrain.tasks.fashion_mnist import FashionMNIST

WORKERS = 8
LOCAL_BATCH = 64
TOLERANCE = 0.1
# The workload, and its images per second on eight GPUs: without communication, with SwitchML and with NCCL's ring.
MODELS = {
    "Inception-v3": ("inception-v3", 1132, 1079, 799),
    "ResNet-50": ("resnet50", 1838, 1412, 911),
    "VGG-16": ("vgg16", 1180, 454, 207),
}
PUBLISHED_CNN_SPEEDUP = 2.2  # VGG-16
PUBLISHED_TRAINING_SPEEDUP = 5.5  # over NCCL with TCP, on 16 workers at 100 Gbit/s (figure 5)
# Summed elements per second at 100 Gbit/s by the number of workers, read off a plot in the authors' repository.
PUBLISHED_SUM_RATES = {4: 2.83e9, 8: 2.82e9, 16: 2.81e9}

# The first version has 32 integers in a packet, and the second 256. Simulating single packets would take hours, so
# bursts are large, and there are enough slots to keep the link busy, as in the paper.
SWITCH_10G = "switchml:payload=128B,burst=4096,slots=32768"
SWITCH_100G = "switchml:payload=1KiB,burst=256,slots=2048,overlap=false,bucket_size=none"
RING_100G = "ddp:exchange=ring,overlap=false,bucket_size=none"
# Sizes of an IP packet and its IP and UDP headers. SwitchML's own header has 16 bytes.
PACKETS_10G = {"mtu": "172 B", "header": "28 B"}
PACKETS_100G = {"mtu": "1068 B", "header": "28 B"}
TCP_PACKETS = {"mtu": "1500 B"}

RECIPE = PaperRecipe(
    title="A CNN on Fashion-MNIST, 3 epochs",
    task=FashionMNIST(),
    samples=3 * MNIST_EPOCH,
    workers=4,
    batch=512,
    methods={"integer sums": Method("switchml:burst=128,slots=1024"), "exact sums": EXACT},
    sources=Sources(baselines="the introduction", figures="the abstract"),
)


def run(lab: Lab) -> Findings:
    """Time both strategies for each CNN and for a bare sum, and train with both."""
    workers = lab.pick(short=2, default=WORKERS)
    models = lab.pick(short=["ResNet-50"], default=list(MODELS))
    switch = {}
    for model in models:
        job = _cnn_job(model, workers, PACKETS_10G)
        if lab.length == "short":  # The simulated switch handles every value of every worker.
            job = replace(job, workload=uniform_workload("tensor", parameters=100_000))
        switch[model] = lab.simulate(job, SWITCH_10G)
    ring = {model: lab.simulate(_cnn_job(model, workers, TCP_PACKETS), "ddp") for model in models}
    speedups = {model: ring[model].step_time / switch[model].step_time for model in models}

    worker_counts = lab.pick(short=[4], default=list(PUBLISHED_SUM_RATES))
    sum_rates = [_sum_rate(lab, count, SWITCH_100G, _link(PACKETS_100G)) for count in worker_counts]
    most_workers = worker_counts[-1]
    sum_speedup = sum_rates[-1] / _sum_rate(lab, most_workers, RING_100G, _link(TCP_PACKETS))

    outcome = run_recipe(lab, RECIPE)

    rows = []
    bars = {"100 Gbit/s, simulated": sum_speedup, "100 Gbit/s, published": PUBLISHED_TRAINING_SPEEDUP}
    for model in models:
        _, _, published_switch, published_ring = MODELS[model]
        throughputs = (switch[model].throughput, published_switch, ring[model].throughput, published_ring)
        rows.append([model, *(f"{throughput:,.0f}" for throughput in throughputs)])
        bars[f"{model}, simulated"] = speedups[model]
        bars[f"{model}, published"] = published_switch / published_ring
    name = f"speedup over a ring on {most_workers} workers, for a step without computation"
    note = "we do not model NCCL over TCP"
    images = [switch[model].throughput for model in models]
    published_rates = [PUBLISHED_SUM_RATES[count] for count in worker_counts]
    return Findings(
        basis="predicted",
        headline=ratio(name, sum_speedup, PUBLISHED_TRAINING_SPEEDUP, note),
        baseline=ratio("ring all-reduce", 1.0),
        others=[
            ratio("largest speedup over a ring for three CNNs", max(speedups.values()), PUBLISHED_CNN_SPEEDUP, note),
            agreement("images per second with SwitchML", images, [MODELS[model][2] for model in models], TOLERANCE),
            agreement("summed elements per second", sum_rates, published_rates, TOLERANCE),
            outcome.quality("integer sums", "exact sums"),
        ],
        tables=[
            ResultTable("Images per second", ["model", "SwitchML", "published", "ring", "published ring"], rows),
            *outcome.tables(),
        ],
        plots=[BarPlot("SwitchML against a ring", ChartAxis(title="speedup"), bars)],
    )


def _link(packets: dict[str, str]) -> dict[str, object]:
    transport = {"name": "transport", "efficiency": 1.0, "source": "chosen"}
    return {"latency": "10 us", "transport": transport, **packets}


def _cnn_job(model: str, workers: int, packets: dict[str, str]) -> FullSizeJob:
    workload, ideal_throughput, _, _ = MODELS[model]
    link = _link(packets)
    cluster = changed_cluster("ethernet-10g", nodes=[{"device": "p100-sxm2"}], topology={"link": link})
    job = FullSizeJob(workload=workload, cluster=cluster, workers=workers, batch=workers * LOCAL_BATCH)
    return job.with_throughput(ideal_throughput / WORKERS)


def _sum_rate(lab: Lab, workers: int, strategy: str, link: dict[str, object]) -> float:
    """Return the elements per second that `strategy` sums for one large tensor at 100 Gbit/s."""
    cluster = changed_cluster("ethernet-100g", topology={"link": link})
    num_elements = lab.pick(short=100_000, default=10_000_000)
    workload = uniform_workload("tensor", parameters=num_elements)
    step = lab.simulate(FullSizeJob(workload=workload, cluster=cluster, workers=workers, batch=workers), strategy)
    return num_elements / (step.exposed_communication + step.wait)
