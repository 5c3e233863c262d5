"""Data-parallel training on the paper's four kinds of machine. Only its qualitative findings are known."""

from __future__ import annotations

from geartrain.papers.shared.estimates import ratio
from geartrain.papers.shared.findings import Findings, LinePlot, ResultTable
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.reports.charts import ChartAxis

LOCAL_BATCH = 64
# The preset of each machine, and its numbers of GPUs. Sixteen GPUs of the P3 are two machines.
MACHINES = {
    "DGX-2": ("dgx-2", (2, 4, 8, 16)),
    "P3": ("p3", (2, 4, 8, 16)),
    "AC922": ("ac922", (2, 4)),
    "TS4": ("ts4", (2, 4, 8)),
}
MODELS = {"AlexNet": "alexnet", "ResNet-50": "resnet50"}
PRECISION_BATCH = 128  # As in the paper, for ResNet-50 on the DGX-2.


def run(lab: Lab) -> Findings:
    """Simulate weak scaling on each machine, then mixed precision and DataParallel on the DGX-2."""

    def step_time(workload: str, machine: str, gpus: int, batch: int = LOCAL_BATCH, strategy: str = "ddp") -> float:
        gpus = lab.pick(short=1, default=gpus)
        workload = lab.pick(short="alexnet", default=workload)
        job = FullSizeJob(workload=workload, cluster=MACHINES[machine][0], workers=gpus, batch=gpus * batch)
        return lab.simulate(job, strategy).step_time

    efficiency: dict[str, dict[str, dict[int, float]]] = {model: {} for model in MODELS}
    for model, workload in MODELS.items():
        for machine, (_, counts) in MACHINES.items():
            alone = step_time(workload, machine, 1)
            efficiency[model][machine] = {gpus: 100 * alone / step_time(workload, machine, gpus) for gpus in counts}
    alexnet = efficiency["AlexNet"]
    resnet = efficiency["ResNet-50"]
    alexnet_gain = alexnet["DGX-2"][8] / alexnet["TS4"][8]
    resnet_gain = resnet["DGX-2"][8] / resnet["TS4"][8]

    full_precision = step_time("resnet50", "DGX-2", 16, PRECISION_BATCH)
    mixed_precision = step_time("resnet50:dtype=fp16", "DGX-2", 16, PRECISION_BATCH)
    overlapped = step_time("alexnet", "DGX-2", 16)
    one_exchange = step_time("alexnet", "DGX-2", 16, strategy="ddp:bucket_size=none,overlap=false")

    rows = []
    for machine, (_, counts) in MACHINES.items():
        for gpus in counts[2:] or counts[-1:]:
            rows.append([f"{machine}, {gpus} GPUs", f"{alexnet[machine][gpus]:.0f}", f"{resnet[machine][gpus]:.0f}"])
    gpu_axis = ChartAxis(title="GPUs", log=True, include_zero=False, ticks=(2, 4, 8, 16))
    plots = []
    for model, by_machine in efficiency.items():
        lines = {machine: list(by_gpus.items()) for machine, by_gpus in by_machine.items()}
        plots.append(LinePlot(model, gpu_axis, ChartAxis(title="efficiency (%)"), lines))
    note = "we do not model DataParallel's threads"
    return Findings(
        basis="predicted",
        others=[
            ratio("AlexNet's efficiency on NVSwitch over PCI Express", alexnet_gain),
            ratio("that gain over ResNet-50's", alexnet_gain / resnet_gain),
            ratio("AlexNet's efficiency on a DGX-2 over two P3", alexnet["DGX-2"][16] / alexnet["P3"][16]),
            ratio("speedup of DDP over DataParallel, AlexNet", one_exchange / overlapped, note=note),
            ratio("speedup of mixed precision, ResNet-50", full_precision / mixed_precision),
        ],
        tables=[ResultTable("Efficiency [%]", ["machine", *MODELS], rows)],
        plots=plots,
    )
