"""Stanza against a parameter server on as many machines. Both are exact, so only step times are compared."""

from __future__ import annotations

from geartrain.papers.shared.estimates import ratio
from geartrain.papers.shared.findings import Findings, LinePlot, ResultTable
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.reports.charts import ChartAxis

# The abstract's range, on EC2 instances with V100s at 10 Gbit/s.
LARGEST_SPEEDUP = 13.9
SMALLEST_SPEEDUP = 1.34
CLUSTER = "ethernet-10g"

MACHINES = 8
FEWER_MACHINES = (2, 3, 5)
MODELS = {  # the preset, and the images on each machine
    "AlexNet": ("alexnet", 128),
    "VGG-16": ("vgg16", 64),
    "Inception-v3": ("inception-v3", 64),
    "ResNet-50": ("resnet50", 64),
}


def _job(model: str, machines: int, workers: int) -> FullSizeJob:
    workload, images = MODELS[model]
    return FullSizeJob(workload=workload, cluster=CLUSTER, workers=workers, batch=(machines - 1) * images)


def _step_times(lab: Lab, model: str, machines: int) -> tuple[float, float]:
    """Return the seconds per step with one machine as the server, and with one for the dense layers."""
    server = lab.simulate(_job(model, machines, workers=machines - 1), "parameter_server")
    stanza = lab.simulate(_job(model, machines, workers=machines), "stanza:dense_workers=1")
    return server.step_time, stanza.step_time


def run(lab: Lab) -> Findings:
    """Time both systems for each model and number of machines."""
    models = lab.pick(short=["AlexNet"], default=list(MODELS))
    machine_counts = lab.pick(short=(2, 3), default=(*FEWER_MACHINES, MACHINES))
    most = machine_counts[-1]
    seconds = {}
    speedups: dict[str, dict[int, float]] = {model: {} for model in models}
    for model in models:
        for machines in machine_counts:
            server, stanza = _step_times(lab, model, machines)
            seconds[model, machines] = (server, stanza)
            speedups[model][machines] = server / stanza
    smallest = min(speedups[model][most] for model in models)

    rows = []
    for model in models:
        server, stanza = seconds[model, most]
        rows.append([model, f"{1e3 * server:,.0f}", f"{1e3 * stanza:,.0f}", f"{server / stanza:.1f}x"])
    lines = {model: list(speedups[model].items()) for model in models}
    lines["paper, largest"] = [(machine_counts[0], LARGEST_SPEEDUP), (most, LARGEST_SPEEDUP)]
    lines["paper, smallest"] = [(machine_counts[0], SMALLEST_SPEEDUP), (most, SMALLEST_SPEEDUP)]
    best = max(models, key=lambda model: speedups[model][most])
    ddp = lab.simulate(_job(best, most, workers=most), "ddp").step_time
    note = "it depends strongly on our choice of one server for eight machines"
    return Findings(
        basis="predicted",
        headline=ratio("largest speedup over a parameter server", speedups[best][most], LARGEST_SPEEDUP, note),
        baseline=ratio("DDP", seconds[best, most][0] / ddp),
        others=[ratio("smallest speedup over a parameter server", smallest, SMALLEST_SPEEDUP)],
        tables=[ResultTable(f"Step time on {most} machines", ["model", "server [ms]", "Stanza [ms]", "speedup"], rows)],
        plots=[
            LinePlot(
                "Stanza against one parameter server",
                ChartAxis(title="machines", ticks=machine_counts, include_zero=False),
                ChartAxis(title="speedup"),
                lines,
            )
        ],
    )
