"""DeAR against three ways of fusing all-reduces, on 64 GPUs. All are exact, so only step times are compared."""

from __future__ import annotations

from dataclasses import replace

from geartrain.papers.shared.estimates import ratio
from geartrain.papers.shared.findings import BarPlot, Findings, ResultTable
from geartrain.papers.shared.hkbu_cluster import MODELS, NETWORKS, hkbu_job
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.reports.charts import ChartAxis
from geartrain.simulator.prediction.analytical import predict

WORKERS = 64
PAPER_MODELS = ("ResNet-50", "BERT-Base", "BERT-Large")
# The authors' code gives the startup time of an all-reduce on 64 GPUs: 7.04 and 0.81 ms. A ring has 126 hops.
RING_NETWORKS = {
    "10GbE": replace(NETWORKS["10GbE"], latency="56 us", all_reduce="ring"),
    "InfiniBand": replace(NETWORKS["InfiniBand"], latency="6.4 us", launch_overhead="0 s", all_reduce="ring"),
}
PUBLISHED_GAINS = {"10GbE": 1.83, "InfiniBand": 1.15}
BASELINES = {"Horovod": "ddp:bucket_size=64MiB", "DDP": "ddp", "MG-WFBP": "mg_wfbp"}
# The range in which the authors tune the bucket size.
DEAR_CANDIDATES = [f"dear:bucket_size={size}MB" for size in (5, 10, 25, 50, 100)]


def run(lab: Lab) -> Findings:
    """Time DeAR and the baselines for each model and network."""
    workers = lab.pick(short=2, default=WORKERS)
    models = lab.pick(short=PAPER_MODELS[:1], default=PAPER_MODELS)
    times = {}
    for network in RING_NETWORKS:
        for model in models:
            job = hkbu_job(MODELS[model], RING_NETWORKS[network], workers)
            strategies = {**BASELINES, "DeAR": _tuned_dear(job)}
            times[network, model] = {name: lab.simulate(job, text).step_time for name, text in strategies.items()}

    largest = {}
    with_ddp = {}
    for network, published in PUBLISHED_GAINS.items():
        best = max((times[network, model] for model in models), key=lambda case: _slowest(case) / case["DeAR"])
        name = f"largest speedup over a baseline with {len(models)} of the 5 models, {network}"
        largest[network] = ratio(name, _slowest(best) / best["DeAR"], published)
        with_ddp[network] = _slowest(best) / min(best["DDP"], best["Horovod"])
    rows = []
    bars = {}
    for (network, model), by_method in times.items():
        rows.append([f"{model}, {network}", *(f"{1e3 * seconds:,.0f}" for seconds in by_method.values())])
        if network == "10GbE":
            bars.update({f"{model}, {name}": seconds for name, seconds in by_method.items()})
    return Findings(
        basis="predicted",
        headline=replace(largest["10GbE"], note="the largest gain may be that of a model that we lack"),
        baseline=ratio("DDP with its better bucket size", with_ddp["10GbE"]),
        others=[largest["InfiniBand"]],
        tables=[ResultTable("Step time [ms]", ["model, network", *BASELINES, "DeAR"], rows)],
        plots=[BarPlot("Step time on 64 GPUs at 10 Gbit/s", ChartAxis(title="step time", quantity="time"), bars)],
    )


def _slowest(step_times: dict[str, float]) -> float:
    return max(step_times[name] for name in BASELINES)


def _tuned_dear(job: FullSizeJob) -> str:
    return min(DEAR_CANDIDATES, key=lambda strategy: predict(job.spec(strategy)).step_time)
