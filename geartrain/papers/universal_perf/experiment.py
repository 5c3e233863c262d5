"""Our kernel-by-kernel model of a GPU and its host, against the steps that Lin and others measured."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import geometric_mean

from geartrain.papers.shared.estimates import agreement, amount, ratio, unmeasured
from geartrain.papers.shared.findings import Findings, LinePlot, ResultTable
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.reports.charts import ChartAxis
from geartrain.simulator.compute.device_profile import HostOverheads, ProfiledCompute, load_profile


@dataclass(frozen=True, kw_only=True)
class PublishedSteps:
    """A workload, and the milliseconds that the authors measured for its step, by GPU and batch size."""

    workload: str
    strategy: str
    batches: Sequence[int]
    measured: dict[str, Sequence[float]]
    fitted_on_v100: Sequence[int]


# The authors update only the rows that were looked up. Their script for DLRM_DDP leaves DLRM's default of 10 lookups.
SPARSE = "table_wise:sparse_gradients=true"
DLRM_BATCHES = (512, 1024, 2048, 4096)
DLRMS = {
    "DLRM_default": PublishedSteps(
        workload="dlrm:optimizer=sgd",
        strategy=SPARSE,
        batches=DLRM_BATCHES,
        measured={"v100": (4.6, 5.7, 8.7, 13.9), "p100": (4.7, 7.5, 12.5, 20.9)},
        fitted_on_v100=(512,),
    ),
    "DLRM_DDP": PublishedSteps(
        workload="dlrm-ddp:optimizer=sgd,lookups=10",
        strategy=SPARSE,
        batches=DLRM_BATCHES,
        measured={"v100": (5.0, 5.2, 5.2, 6.5), "p100": (4.5, 4.7, 5.6, 9.5)},
        fitted_on_v100=(512,),
    ),
}
CNNS = {
    "ResNet-50": PublishedSteps(
        workload="resnet50",
        strategy="single",
        batches=(16, 32, 64),
        measured={"v100": (66.6, 114.8, 214.5), "p100": (122.8, 179.2, 333.5)},
        fitted_on_v100=(16, 64),
    ),
    "Inception-V3": PublishedSteps(
        workload="inception-v3",
        strategy="single",
        batches=(16, 32, 64),
        measured={"v100": (92.6, 158.8, 205.7), "p100": (163.0, 259.9, 483.9)},
        fitted_on_v100=(),
    ),
}
PUBLISHED_ERROR = 10.15
"""Geometric mean in percent on one GPU, with the same host overheads for all models, as we have them."""
PUBLISHED_HOST_SHARE = {"DLRM_default": (0.412, 0.245, 0.146, 0.045), "DLRM_DDP": (0.633, 0.527, 0.344, 0.185)}
"""The share of a step on the V100 that the sum of the kernels misses, for each of `DLRM_BATCHES`."""


@dataclass(frozen=True, kw_only=True)
class ComparedStep:
    """The milliseconds of one step: measured, simulated, and simulated without host time."""

    model: str
    gpu: str
    batch: int
    measured: float
    simulated: float
    kernels: float
    is_fitted: bool


def run(lab: Lab) -> Findings:
    """Simulate each measured step with and without host time."""
    gpus = lab.pick(short=("v100",), default=("v100", "p100"))
    dlrm_steps = []
    cnn_steps = []
    for gpu in gpus:
        for name in lab.pick(short=["DLRM_default"], default=list(DLRMS)):
            dlrm_steps += _simulate_steps(lab, name, DLRMS[name], gpu)
        for name in lab.pick(short=["ResNet-50"], default=list(CNNS)):
            cnn_steps += _simulate_steps(lab, name, CNNS[name], gpu)

    dlrms = [step for step in dlrm_steps if not step.is_fitted]
    cnns = [step for step in cnn_steps if not step.is_fitted]
    error = _mean_error([step.simulated / step.measured for step in dlrms])
    kernel_error = _mean_error([step.kernels / step.measured for step in dlrms])
    on_v100 = [step for step in dlrms if step.gpu == "v100"]
    host_shares = [1 - step.kernels / step.simulated for step in on_v100]
    published_shares = [PUBLISHED_HOST_SHARE[step.model][DLRM_BATCHES.index(step.batch)] for step in on_v100]

    share_rows = []
    for step, ours, published in zip(on_v100, host_shares, published_shares, strict=True):
        share_rows.append([step.model, str(step.batch), f"{100 * published:.0f}", f"{100 * ours:.0f}"])
    share_headers = ["model", "batch", "published [%]", "simulated [%]"]
    cnn_times = [step.simulated for step in cnns]
    return Findings(
        basis="predicted",
        others=[
            unmeasured("geometric mean error for DLRM on four GPUs", "5.21 %", "real GPUs"),
            amount("our predictor's geometric mean error for DLRM on one GPU", error, "%", f"{PUBLISHED_ERROR} %"),
            ratio("error of the kernels alone over that with host time", kernel_error / error),
            agreement("our predicted share of DLRM's step outside kernels", host_shares, published_shares, 0.15),
            agreement("our predicted steps of CNNs", cnn_times, [step.measured for step in cnns], 0.15),
        ],
        tables=[
            _step_table(dlrm_steps + cnn_steps),
            ResultTable("Share of a step on the V100 outside kernels", share_headers, share_rows),
        ],
        plots=[_plot(name, dlrm_steps) for name in dict.fromkeys(step.model for step in dlrm_steps)],
    )


def _simulate_steps(lab: Lab, name: str, model: PublishedSteps, gpu: str) -> list[ComparedStep]:
    profile = load_profile(gpu)
    no_host = HostOverheads(between=0.0, before={}, after={}, inside={}, launch=0.0)
    steps = []
    published = list(zip(model.batches, model.measured[gpu], strict=True))
    for batch, measured in lab.pick(short=published[:2], default=published):
        times = []
        for variant in (profile, replace(profile, overheads=no_host)):
            # The profile replaces the cluster's device, and one worker needs no network.
            compute = ProfiledCompute(variant)
            job = FullSizeJob(workload=model.workload, cluster="dgx-v100", workers=1, batch=batch, compute=compute)
            times.append(1e3 * lab.simulate(job, model.strategy).step_time)
        is_fitted = gpu == "v100" and batch in model.fitted_on_v100
        steps.append(
            ComparedStep(
                model=name,
                gpu=gpu,
                batch=batch,
                measured=measured,
                simulated=times[0],
                kernels=times[1],
                is_fitted=is_fitted,
            )
        )
    return steps


def _mean_error(ratios: Sequence[float]) -> float:
    """Return the geometric mean of the relative errors in percent. The small constant is the authors'."""
    return 100 * geometric_mean([abs(ratio - 1) + 4e-4 for ratio in ratios])


def _step_table(steps: Sequence[ComparedStep]) -> ResultTable:
    cells: dict[str, list[str]] = {}
    for step in steps:
        digits = 1 if step.model in DLRMS else 0
        text = f"{step.simulated:.{digits}f} / {step.measured:.{digits}f}"
        cells.setdefault(f"{step.model}, {step.gpu.upper()}", []).append("fitted" if step.is_fitted else text)
    headers = ["model, GPU", "batch B", "2 B", "4 B", "8 B"]
    rows = [[name, *row, *["-"] * (len(DLRM_BATCHES) - len(row))] for name, row in cells.items()]
    return ResultTable("Simulated / measured step [ms]; B is 512 for DLRM, else 16", headers, rows)


def _plot(model: str, steps: Sequence[ComparedStep]) -> LinePlot:
    shown = [step for step in steps if step.model == model and step.gpu == "v100"]
    lines = {
        "measured": [(step.batch, step.measured / 1e3) for step in shown],
        "simulated": [(step.batch, step.simulated / 1e3) for step in shown],
        "kernels alone": [(step.batch, step.kernels / 1e3) for step in shown],
    }
    batch_axis = ChartAxis(title="batch", log=True, include_zero=False, ticks=DLRM_BATCHES)
    return LinePlot(f"{model} on a V100", batch_axis, ChartAxis(title="step time", quantity="time"), lines)
