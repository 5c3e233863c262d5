"""Six exact ways to exchange gradients, against the survey's throughputs for three models and three networks."""

from __future__ import annotations

import csv
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median

from geartrain.papers.shared.estimates import ratio
from geartrain.papers.shared.findings import Findings, LinePlot, ResultTable
from geartrain.papers.shared.hkbu_cluster import GPUS_PER_NODE, MODELS, NETWORKS, Interconnect, hkbu_job
from geartrain.papers.shared.lab import Lab
from geartrain.reports.charts import ChartAxis
from geartrain.simulator.prediction.analytical import predict

PUBLISHED_FILE = Path(__file__).with_name("published.csv")
GPU_COUNTS = (4, 8, 16, 32)
TOLERANCE = 0.1
FIGURE_CASE = ("ResNet-50", "10GbE")

# As in the authors' scripts. ByteScheduler's partitions have four million parameters.
ALL_REDUCE_METHODS = {
    "BSP-A2A": "ddp:bucket_size=none,overlap=false",
    "WFBP-A2A": "ddp:bucket_size=1B",
    "MG-WFBP": "mg_wfbp",
    "ByteScheduler-A2A": "bytescheduler:partition_size=16MB",
}
SERVER_METHODS = {
    "BSP-PS": "parameter_server:chunk_size=4096000B",
    "WFBP-PS": "parameter_server:chunk_size=4096000B,overlap=true",
}
# Over TCP, BytePS reached other bandwidths than NCCL. Those two are fitted, and the third is nominal.
SERVER_BANDWIDTHS = {"10GbE": "0.8 GB/s", "100GbE": "3 GB/s", "InfiniBand": "100 Gbit/s"}


@dataclass(frozen=True, kw_only=True)
class Throughput:
    """A published throughput in samples per second.

    Attributes:
        one_machine: That of the same method on four GPUs.
        fitted: Whether one of our constants comes from it.
    """

    model: str
    network: str
    method: str
    gpus: int
    published: float
    one_machine: float
    fitted: bool

    @property
    def is_headline(self) -> bool:
        """Whether the claim is about it. Servers are left out, because we predict them from a published throughput."""
        return self.network == "InfiniBand" and self.gpus == 32 and self.method in ALL_REDUCE_METHODS


def run(lab: Lab) -> Findings:
    """Simulate the largest gain, and predict all published throughputs."""
    model, network = FIGURE_CASE
    job = hkbu_job(MODELS[model], NETWORKS[network], lab.pick(short=2, default=32))
    bulk = lab.simulate(job, ALL_REDUCE_METHODS["BSP-A2A"]).step_time
    merged = lab.simulate(job, ALL_REDUCE_METHODS["MG-WFBP"]).step_time

    figures = read_throughputs()
    if lab.length == "short":
        plotted = [figure for figure in figures if (figure.model, figure.network, figure.gpus) == (*FIGURE_CASE, 16)]
        figures = plotted + [figure for figure in figures if figure.is_headline and figure.method == "MG-WFBP"]
    with lab.stage("predicting the published throughputs"):
        predicted = {figure: predict_throughput(figure) for figure in figures}
    held_out = [figure for figure in figures if not figure.fitted]
    published = {figure: figure.published for figure in figures}

    estimates = []
    for bert in ("BERT-Base", "BERT-Large"):
        ours = _best_speedup(predicted, "ResNet-50") / _best_speedup(predicted, bert)
        theirs = _best_speedup(published, "ResNet-50") / _best_speedup(published, bert)
        name = f"ResNet-50's scaling efficiency over {bert}'s on 32 GPUs with InfiniBand"
        estimates.append(ratio(name, ours, round(theirs, 2), "our network is fitted to the paper's own results"))
    estimates.append(ratio("speedup of MG-WFBP over one all-reduce, ResNet-50 at 10 Gbit/s", bulk / merged, 1.4))
    return Findings(
        basis="predicted",
        others=estimates,
        tables=[_error_table(held_out, predicted)],
        plots=[_scaling_plot(predicted)],
    )


def read_throughputs() -> list[Throughput]:
    """Return the authors' results. With parameter servers, those of one machine are only an input."""
    figures = []
    with PUBLISHED_FILE.open(newline="") as file:
        for row in csv.DictReader(file):
            for gpus in GPU_COUNTS[1:] if row["method"] in SERVER_METHODS else GPU_COUNTS:
                figure = Throughput(
                    model=row["model"],
                    network=row["network"],
                    method=row["method"],
                    gpus=gpus,
                    published=float(row[str(gpus)]),
                    one_machine=float(row[str(GPUS_PER_NODE)]),
                    fitted=str(gpus) in row["fitted"].split(),
                )
                figures.append(figure)
    return figures


def predict_throughput(figure: Throughput) -> float:
    """Return our samples per second."""
    model = MODELS[figure.model]
    if figure.method in ALL_REDUCE_METHODS:
        job = hkbu_job(model, NETWORKS[figure.network], figure.gpus)
        return predict(job.spec(ALL_REDUCE_METHODS[figure.method])).throughput

    # BytePS first sums inside a machine, so one worker stands for its four GPUs. Each machine has a server of its own.
    model = replace(model, throughput=figure.one_machine / GPUS_PER_NODE)
    machines = figure.gpus // GPUS_PER_NODE
    network = Interconnect(bandwidth=SERVER_BANDWIDTHS[figure.network], latency="50 us", launch_overhead="0 s")
    job = hkbu_job(model, network, machines, workers_per_node=1)
    return GPUS_PER_NODE * predict(job.spec(f"{SERVER_METHODS[figure.method]},servers={machines}")).throughput


def _best_speedup(throughputs: dict[Throughput, float], model: str) -> float:
    """Return the speedup of the fastest method over one GPU, in the setting of the claim."""
    best = max(value for figure, value in throughputs.items() if figure.is_headline and figure.model == model)
    return best / MODELS[model].throughput


def _error_table(figures: Sequence[Throughput], predicted: dict[Throughput, float]) -> ResultTable:
    rows = []
    for method in (*ALL_REDUCE_METHODS, *SERVER_METHODS):
        row = [method]
        for model in MODELS:
            selected = [figure for figure in figures if (figure.method, figure.model) == (method, model)]
            errors = [predicted[figure] / figure.published - 1 for figure in selected]
            num_close = sum(abs(error) <= TOLERANCE for error in errors)
            row.append(f"{num_close} of {len(errors)}, {median(errors):+.0%}" if errors else "-")
        rows.append(row)
    return ResultTable("Our predictions within 10 % of the paper, and their median error", ["method", *MODELS], rows)


def _scaling_plot(predicted: dict[Throughput, float]) -> LinePlot:
    lines: dict[str, list[tuple[float, float]]] = {}
    for figure, throughput in predicted.items():
        if (figure.model, figure.network) == FIGURE_CASE and figure.method in ALL_REDUCE_METHODS:
            method = figure.method.removesuffix("-A2A")
            lines.setdefault(f"{method}, predicted", []).append((figure.gpus, throughput / figure.gpus))
            lines.setdefault(f"{method}, published", []).append((figure.gpus, figure.published / figure.gpus))
    gpus = ChartAxis(title="GPUs", log=True, include_zero=False, ticks=GPU_COUNTS)
    return LinePlot("ResNet-50 at 10 Gbit/s", gpus, ChartAxis(title="samples per second and GPU"), lines)
