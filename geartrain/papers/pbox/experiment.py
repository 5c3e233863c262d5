"""PBox against parameter servers on the workers' machines, for five CNNs. Both are exact."""

from __future__ import annotations

from geartrain.papers.shared.estimates import ratio
from geartrain.papers.shared.findings import BarPlot, Findings, ResultTable
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.payoff import find_payoff
from geartrain.papers.shared.setups import changed_cluster
from geartrain.reports.charts import ChartAxis

WORKERS = 8
LOCAL_BATCH = 32
GPUS = [{"device": "gtx-1080ti"}]
PUBLISHED_GAIN = 3.8
# The workload, and the seconds of a step on one GPU in the paper's table.
MODELS = {
    "AlexNet": ("alexnet", 0.016),
    "ResNet-18": ("resnet18", 0.054),
    "GoogLeNet": ("googlenet", 0.100),
    "ResNet-50": ("resnet50", 0.161),
    "Inception-v3": ("inception-v3", 0.225),
}
# MXNet shards large tensors over the servers, and exchanges the pieces as backward produces them.
COLOCATED = "parameter_server:servers={workers},placement=colocated,overlap=true,chunk_size=4MiB"
PBOX = "pbox:nics={nics},chunk_size={chunk}"


def run(lab: Lab) -> Findings:
    """Time the baseline and PBox for each model. The model that gains most is also timed with one link."""
    workers = lab.pick(short=2, default=WORKERS)
    chunk = lab.pick(short="16MiB", default="1MiB")
    colocated = COLOCATED.format(workers=workers)
    ten_links = PBOX.format(nics=lab.pick(short=2, default=10), chunk=chunk)
    cluster = changed_cluster("ethernet-10g", nodes=GPUS)
    jobs = {}
    baseline = {}
    pbox = {}
    for model in lab.pick(short=["ResNet-18"], default=list(MODELS)):
        workload, seconds = MODELS[model]
        job = FullSizeJob(workload=workload, cluster=cluster, workers=workers, batch=workers * LOCAL_BATCH)
        jobs[model] = job.with_throughput(LOCAL_BATCH / seconds)
        baseline[model] = lab.simulate(jobs[model], colocated).step_time
        pbox[model] = lab.simulate(jobs[model], ten_links).step_time

    speedups = {model: baseline[model] / pbox[model] for model in jobs}
    best = max(speedups, key=speedups.__getitem__)
    one_link = lab.simulate(jobs[best], PBOX.format(nics=1, chunk=chunk)).step_time

    # The leaderboard's clusters have no machine with ten links.
    one_machine = f"{ten_links},racks=1,placement=dedicated"
    today = find_payoff(lab, jobs[best], "PBox", one_machine, "bandwidth", measure=f"{best}'s step time")

    rows = []
    for model, speedup in speedups.items():
        rows.append([model, f"{1e3 * baseline[model]:,.0f}", f"{1e3 * pbox[model]:,.0f}", f"{speedup:.2f}"])
    note = "we do not model MXNet's copies and locks"
    return Findings(
        basis="predicted",
        headline=ratio("largest speedup over colocated servers", speedups[best], PUBLISHED_GAIN, note),
        baseline=ratio(today.baseline, speedups[best] / today.speedup),
        others=[ratio(f"speedup of ten server links over one, {best}", one_link / pbox[best])],
        tables=[ResultTable("Step time", ["model", "colocated [ms]", "PBox [ms]", "speedup"], rows), today.table],
        plots=[BarPlot("PBox against colocated servers", ChartAxis(title="speedup"), speedups), today.plot],
    )
