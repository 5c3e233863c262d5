"""DASO against overlapped all-reduces like Horovod's, for ResNet-50 and HRNet-OCR on machines with four A100."""

from __future__ import annotations

from dataclasses import dataclass, replace

from geartrain.papers.shared.estimates import ratio
from geartrain.papers.shared.findings import BarPlot, Findings, LinePlot, ResultTable
from geartrain.papers.shared.image_task import MNIST_EPOCH
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.recipe import EXACT, Method, PaperRecipe, Sources, run_recipe
from geartrain.papers.shared.setups import changed_cluster, uniform_workload
from geartrain.papers.shared.tuning import step_time
from geartrain.reports.charts import ChartAxis
from geartrain.tasks.fashion_mnist import FashionMNIST

# The authors' ImageNet example.
LOCAL_BATCH = 256
DASO = "daso:period=4,delay=1"
BLOCKING_DASO = "daso:period=1,delay=0"
BLOCKING_SHARE = 8 / 90  # the first and the last four epochs
PUBLISHED_SPEEDUP = 1.33  # 25 % less time

# HRNetV2-W48 with OCR has 70.3 million parameters, and 1,206 billion multiply-adds for 1024 x 2048 pixels (arXiv
# 1908.07919). NVIDIA's multi-scale attention gives each GPU one such image, and runs it also at half the resolution.
SEGMENTATION = uniform_workload("hrnet-ocr", parameters=70_300_000, tensors=32, forward_flop=1.25 * 2 * 1206.3e9)
PUBLISHED_SEGMENTATION_SPEEDUP = 1.52  # 34 % less time

HOROVOD = "ddp:bucket_size=64MB"

# The paper's network leaves nothing to hide, so we also predict machines with a single, slower link.
SLOW_GIGABITS = (1, 2.5, 10, 25, 100)
LOCAL_SGD = "local_sgd:period=4"

NODES = [{"device": "a100-sxm4-40gb", "devices_per_node": 4}]
CLUSTER = changed_cluster("dgx-a100", nodes=NODES, topology={"nics": 4, "link": {"bandwidth": "200 Gbit/s"}})
RECIPE = PaperRecipe(
    title="A CNN on Fashion-MNIST, 3 epochs",
    task=FashionMNIST(),
    samples=3 * MNIST_EPOCH,
    workers=16,
    batch=16 * 32,
    cluster=CLUSTER,
    is_timed=False,
    # Of the 352 steps, `BLOCKING_SHARE` are blocking.
    methods={"DASO": Method(f"{DASO},warmup=16,cooldown=336"), "S-SGD": EXACT},
    sources=Sources(optimizer="the authors' code", baselines="recalled", figures="the abstract"),
)


@dataclass(frozen=True)
class _StepTimes:
    """Seconds per step of the baseline, and of DASO in its blocking and its other epochs."""

    baseline: float
    blocking: float
    cycling: float

    @property
    def daso(self) -> float:
        return BLOCKING_SHARE * self.blocking + (1 - BLOCKING_SHARE) * self.cycling

    @property
    def speedup(self) -> float:
        return self.baseline / self.daso


def run(lab: Lab) -> Findings:
    """Time and train both methods."""
    counts = lab.pick(short=(2,), default=(16, 64))
    times = {f"{workers} GPUs": _simulate(lab, _job(workers)) for workers in counts}
    first_job = _job(counts[0])
    first = times[f"{counts[0]} GPUs"]
    alone = lab.simulate(first_job.alone(), "single").step_time
    with lab.stage("predicting slower links"):
        slow_table, slow_plot = _slower_links(first_job)
    speedup = max(step.speedup for step in times.values())

    segmentation = _simulate(lab, replace(first_job, workload=SEGMENTATION, batch=counts[0]))

    outcome = run_recipe(lab, RECIPE)
    outcome.set_target_below("S-SGD")
    outcome.step_times = {"DASO": first.daso, "S-SGD": first.baseline}

    bars = {"1 GPU": alone}
    for label, step in times.items():
        bars[f"{label}, baseline"] = step.baseline
        bars[f"{label}, DASO"] = step.daso
    name = "speedup over overlapped all-reduces"
    note = "we do not model Horovod's overheads"
    return Findings(
        basis="predicted",
        headline=ratio(f"{name} for HRNet-OCR", segmentation.speedup, PUBLISHED_SEGMENTATION_SPEEDUP, note),
        baseline=ratio("DDP", 1.0),
        others=[
            ratio(f"{name} for ResNet-50", speedup, PUBLISHED_SPEEDUP, note),
            outcome.quality("DASO", "S-SGD"),
        ],
        tables=[
            _table("Step time of ResNet-50", times),
            _table("Step time of HRNet-OCR", {f"{counts[0]} GPUs": segmentation}),
            slow_table,
            *outcome.tables(),
        ],
        plots=[
            slow_plot,
            BarPlot("Step time on the paper's links", ChartAxis(title="step time", quantity="time"), bars),
            outcome.plot(),
        ],
    )


def _job(workers: int) -> FullSizeJob:
    return FullSizeJob(workload="resnet50", cluster=CLUSTER, workers=workers, batch=workers * LOCAL_BATCH)


def _simulate(lab: Lab, job: FullSizeJob) -> _StepTimes:
    return _StepTimes(*(lab.simulate(job, strategy).step_time for strategy in (HOROVOD, BLOCKING_DASO, DASO)))


def _slower_links(job: FullSizeJob) -> tuple[ResultTable, LinePlot]:
    """Predict DASO, DDP and local SGD of the same period, with one slower link for each machine."""
    rows = []
    lines: dict[str, list[tuple[float, float]]] = {"DASO": [], "local SGD": []}
    for gigabits in SLOW_GIGABITS:
        link = f"{gigabits:g} Gbit/s"
        cluster = changed_cluster("dgx-a100", nodes=NODES, topology={"nics": 1, "link": {"bandwidth": link}})
        slow = replace(job, cluster=cluster)
        ddp = min(step_time(slow, "ddp"), step_time(slow, HOROVOD))
        daso = _StepTimes(ddp, step_time(slow, BLOCKING_DASO), step_time(slow, DASO))
        local = step_time(slow, LOCAL_SGD)
        lines["DASO"].append((gigabits, daso.speedup))
        lines["local SGD"].append((gigabits, ddp / local))
        rows.append([link, f"{1e3 * ddp:,.0f}", f"{daso.speedup:.2f}x", f"{ddp / local:.2f}x"])
    title = f"ResNet-50 on {job.workers} GPUs with slower links"
    links = ChartAxis(title="Gbit/s per machine", log=True, include_zero=False, ticks=SLOW_GIGABITS)
    table = ResultTable(title, ["link", "DDP [ms]", "DASO's speedup", "local SGD's speedup"], rows)
    return table, LinePlot(title, links, ChartAxis(title="predicted speedup over DDP"), lines)


def _table(title: str, times: dict[str, _StepTimes]) -> ResultTable:
    rows = []
    for label, step in times.items():
        rows.append([label, f"{1e3 * step.baseline:.1f}", f"{1e3 * step.daso:.1f}", f"{step.speedup:.2f}x"])
    return ResultTable(title, ["job", "baseline [ms]", "DASO [ms]", "speedup"], rows)
