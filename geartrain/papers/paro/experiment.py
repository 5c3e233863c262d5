"""PaRO against ZeRO-3 for Llama 7B. All are exact, so only step times are compared."""

from __future__ import annotations

from dataclasses import replace

from geartrain.papers.paro.method import PaRO
from geartrain.papers.shared.estimates import amount, ratio
from geartrain.papers.shared.findings import Findings, LinePlot, ResultTable
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.setups import changed_cluster
from geartrain.reports.charts import ChartAxis
from geartrain.simulator.cluster import Cluster
from geartrain.simulator.prediction.analytical import predict

WORKERS = 32
MICROBATCHES = 10
MICROBATCH_SIZE = 4
NODE_GIGABITS = 800
SLOW_GIGABITS = 100
WORKLOAD = "llama-7b:seq_len=512"
SCALING_WORKERS = (16, 32, 64, 128)

PUBLISHED_GAIN = (1.19, 2.5)
PUBLISHED_HO_RING = 1.365


def _strategies(num_microbatches: int) -> dict[str, PaRO]:
    """Return the layouts of the paper's figure on scaling. Like DeepSpeed, they send gradients in 16 bits."""
    base = PaRO(num_microbatches=num_microbatches, reduce_dtype="bf16", collectives="flat")
    return {
        "ZeRO-3": replace(base, sharding="GGG"),
        "ZeRO-2": replace(base, sharding="NGG"),
        "PaRO IGG": replace(base, sharding="IGG"),
        "PaRO IIG": replace(base, sharding="IIG"),
        "PaRO NIG": replace(base, sharding="NIG"),
    }


def _cluster(gigabits: int = NODE_GIGABITS) -> Cluster:
    return changed_cluster("dgx-a100", topology={"nics": 8, "link": {"bandwidth": f"{gigabits / 8} Gbit/s"}})


def run(lab: Lab) -> Findings:
    """Predict all layouts for several numbers of GPUs and networks, and simulate the main comparison."""
    num_microbatches = lab.pick(short=1, default=MICROBATCHES)
    strategies = _strategies(num_microbatches)
    samples = num_microbatches * MICROBATCH_SIZE
    workers = lab.pick(short=16, default=WORKERS)
    workload = lab.pick(short="gpt2", default=WORKLOAD)
    job = FullSizeJob(workload=workload, cluster=_cluster(), workers=workers, batch=workers * samples)

    counts = lab.pick(short=(workers,), default=SCALING_WORKERS)
    links = lab.pick(short=(NODE_GIGABITS,), default=(SLOW_GIGABITS, 200, 400, 800, 1600))
    by_workers: dict[str, dict[int, float]] = {}
    by_link: dict[str, dict[int, float]] = {}
    for name, strategy in strategies.items():
        with lab.stage(f"predicting {name}"):
            jobs = {count: replace(job, workers=count, batch=count * samples) for count in counts}
            by_workers[name] = {count: predict(other.spec(strategy)).throughput for count, other in jobs.items()}
            jobs = {link: replace(job, cluster=_cluster(link)) for link in links}
            by_link[name] = {link: predict(other.spec(strategy)).throughput for link, other in jobs.items()}

    fastest = max((name for name in strategies if name.startswith("PaRO")), key=lambda name: by_workers[name][workers])
    paro = lab.simulate(job, strategies[fastest])
    zero3 = lab.simulate(job, strategies["ZeRO-3"])
    efficiency = by_workers[fastest][counts[-1]] / by_workers[fastest][counts[0]] * counts[0] / counts[-1]
    ho_ring = _ho_ring_gain(job, strategies["ZeRO-3"])

    rows = [[name, *(f"{rate:.0f}" for rate in rates.values())] for name, rates in by_link.items()]
    rate_axis = ChartAxis(title="samples per second")
    return Findings(
        basis="predicted",
        headline=ratio(f"throughput of {fastest} over ZeRO-3's", paro.throughput / zero3.throughput, PUBLISHED_GAIN),
        baseline=ratio("ZeRO-2", by_workers["ZeRO-2"][workers] / by_workers["ZeRO-3"][workers]),
        others=[
            amount("predicted scaling efficiency from 16 to 128 GPUs", efficiency, published="almost linear"),
            ratio("predicted speedup of ZeRO-3's collectives by HO-Ring", ho_ring, PUBLISHED_HO_RING),
        ],
        tables=[ResultTable("Predicted samples per second", ["Gbit/s per node", *map(str, links)], rows)],
        plots=[
            LinePlot(
                f"Llama 7B at {NODE_GIGABITS} Gbit/s per node, predicted",
                ChartAxis(title="GPUs", ticks=counts),
                rate_axis,
                {name: list(rates.items()) for name, rates in by_workers.items()},
            ),
            LinePlot(
                f"Llama 7B on {workers} GPUs, predicted",
                ChartAxis(title="Gbit/s per node", log=True, include_zero=False, ticks=links),
                rate_axis,
                {name: list(rates.items()) for name, rates in by_link.items()},
            ),
        ],
    )


def _ho_ring_gain(job: FullSizeJob, zero3: PaRO) -> float:
    """Return ZeRO-3's step time with rings over that with HO-Ring, on GPUs so fast that only communication counts."""
    job = job.with_throughput(1e9)
    ring = predict(job.spec(zero3))
    ho_ring = predict(job.spec(replace(zero3, collectives="overlapped")))
    return ring.step_time / ho_ring.step_time
