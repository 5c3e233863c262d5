"""DT-FM against Megatron-LM and against random placement, on 64 GPUs in eight regions. All are exact."""

from __future__ import annotations

from dataclasses import replace
from itertools import product
from statistics import fmean

import numpy as np

from geartrain.core.framework import FrameworkSpec
from geartrain.papers.dt_fm.method import DTFM
from geartrain.papers.shared.estimates import ratio
from geartrain.papers.shared.findings import BarPlot, Findings, ResultTable
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.reports.charts import ChartAxis
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.prediction import Prediction
from geartrain.strategies.model_parallel.parallel import Parallel

# The benchmark in the authors' code: 8 stages of 8 replicas, in float16, with micro-batches of one sequence.
WORKLOAD = "gpt3-1.3b:attention=explicit"
WORKERS = 64
BATCH = 1024
STAGES = 8

OTHER_NETWORKS = ("datacenter", "spot", "two-sites", "regional")
MEGATRON_STAGES = (1, 2, 4, 8)
MEGATRON_TENSOR_DEGREES = (1, 2, 4, 8)
"""Searched only in the data center. The paper found tensor parallelism slower everywhere else."""

PUBLISHED_OVER_MEGATRON = (3.8, 4.8)
PUBLISHED_OVER_RANDOM = 2.7
PUBLISHED_SLOWDOWN = (1.7, 3.5)


def run(lab: Lab) -> Findings:
    """Time DT-FM, its layout in random orders, and Megatron-LM's best layout."""
    job = lab.pick(
        short=FullSizeJob(workload="gpt2", cluster="dtfm-worldwide", workers=10, batch=10),
        default=FullSizeJob(workload=WORKLOAD, cluster="dtfm-worldwide", workers=WORKERS, batch=BATCH),
    )
    search = DTFM(pp=lab.pick(short=2, default=STAGES), reduce_dtype="fp16")
    orders = [np.random.default_rng(seed).permutation(job.workers).tolist() for seed in range(3)]

    layouts = {}
    over_random = []
    rows = []
    for network in (*lab.pick(short=(), default=OTHER_NETWORKS), "worldwide"):
        spec = replace(job, cluster=f"dtfm-{network}").spec(search)
        with lab.stage(f"placing the stages on dtfm-{network}"):
            layout = search.choose_options(spec.workload, spec.placement(), spec.batch, spec.framework_compute_model)
            times = []
            for order in (layout.rank_order, None, *orders):
                times.append(predict(replace(spec, strategy=replace(layout, rank_order=order))).step_time)
        scheduled, by_site, *shuffled = times
        layouts[network] = layout
        over_random.append(fmean(shuffled) / scheduled)
        rows.append([network, f"{scheduled:.1f}", f"{fmean(shuffled):.1f}", f"{by_site:.1f}"])

    # Of the random orders, the one with the middle time is simulated.
    shuffled_megatron = sorted((_megatron(lab, job, order) for order in orders), key=lambda step: step.step_time)
    megatron = lab.simulate(job, shuffled_megatron[1].spec.strategy)
    sorted_megatron = _megatron(lab, job, None)
    datacenter = _megatron(lab, replace(job, cluster="dtfm-datacenter"), None)
    ours = lab.simulate(job, layouts["worldwide"])
    # The first nodes share a region. One pipeline on them has the same work, but no gradients to exchange.
    stages = layouts["worldwide"].pp
    one_pipeline = replace(job, workers=stages, batch=job.batch * stages // job.workers)
    without_exchange = predict(one_pipeline.spec(replace(layouts["worldwide"], rank_order=None)))

    bars = {
        "Megatron-LM, random order": megatron.step_time,
        "Megatron-LM, sorted by region": sorted_megatron.step_time,
        "DT-FM": ours.step_time,
        "One pipeline in one region": without_exchange.step_time,
        "Megatron-LM in a data center": datacenter.step_time,
    }
    speedup = megatron.step_time / ours.step_time
    slowdown = ours.step_time / datacenter.step_time
    note = "we lack the authors' sharded parameter server"
    return Findings(
        basis="predicted",
        headline=ratio("speedup over Megatron-LM, worldwide", speedup, PUBLISHED_OVER_MEGATRON, note),
        baseline=ratio("Megatron-LM, sorted by region", megatron.step_time / sorted_megatron.step_time),
        others=[
            ratio("largest predicted speedup over random placement", max(over_random), PUBLISHED_OVER_RANDOM),
            ratio("step time over Megatron-LM's in a data center", slowdown, PUBLISHED_SLOWDOWN, note),
        ],
        tables=[
            ResultTable("Worldwide", ["system", "step [s]"], [[name, f"{time:.1f}"] for name, time in bars.items()]),
            ResultTable(
                "Predicted step of DT-FM's layout",
                ["network", "scheduled [s]", "random [s]", "sorted by site [s]"],
                rows,
            ),
        ],
        plots=[BarPlot("GPT-3 XL on 64 GPUs in eight regions", ChartAxis(title="step time", quantity="time"), bars)],
    )


def _megatron(lab: Lab, job: FullSizeJob, order: list[int] | None) -> Prediction:
    """Predict Megatron-LM's fastest layout that fits, with the GPUs in `order`, or else sorted by site."""
    stages = lab.pick(short=(2,), default=MEGATRON_STAGES)
    tensor_degrees: tuple[int, ...] = (1,)
    if job.cluster == "dtfm-datacenter":
        tensor_degrees = lab.pick(short=(1,), default=MEGATRON_TENSOR_DEGREES)
    steps = []
    with lab.stage(f"searching Megatron-LM's layout on {job.cluster}"):
        for pp, tp in product(stages, tensor_degrees):
            layout = Parallel(
                pp=pp,
                tp=tp,
                vocab_parallel=tp > 1,
                num_microbatches=job.batch * pp * tp // job.workers,
                activation_checkpoint="full",
                rank_order=order,
                framework=FrameworkSpec("megatron-deepspeed"),
            )
            steps.append(predict(job.spec(layout)))
    return min((step for step in steps if step.fits), key=lambda step: step.step_time)
