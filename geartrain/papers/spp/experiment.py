"""SPP's plans against data parallelism, GPipe and PipeDream's plans. All are exact, so only step times are compared."""

from __future__ import annotations

from geartrain.papers.shared.estimates import ratio
from geartrain.papers.shared.findings import BarPlot, Findings, ResultTable
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.setups import changed_cluster
from geartrain.papers.shared.uneven_pipeline.cost import Ranks, WorkloadStageCostModel
from geartrain.papers.shared.uneven_pipeline.stage_plan import StagePlan
from geartrain.papers.spp.partitioner import partition_stages
from geartrain.reports.charts import ChartAxis
from geartrain.simulator.workload.pipeline_chunks import with_sequential_blocks

PUBLISHED_SPEEDUP = 2.57

# The testbed and the batches are recalled. Within a machine, the GPUs share PCIe 3.0.
WORKERS = 8
CLUSTER = changed_cluster(
    "pcie3", nodes=[{"device": "gtx-1080ti", "devices_per_node": 2}], topology={"link": {"bandwidth": "50 Gbit/s"}}
)
JOBS = {
    "VGG-16": FullSizeJob(workload="vgg16", cluster=CLUSTER, workers=WORKERS, batch=256),
    "Inception-v3": FullSizeJob(workload="inception-v3", cluster=CLUSTER, workers=WORKERS, batch=256),
    "BERT-large": FullSizeJob(workload="bert-large", cluster=CLUSTER, workers=WORKERS, batch=32),
}
SHORT_JOBS = {"AlexNet": FullSizeJob(workload="alexnet", cluster=CLUSTER, workers=2, batch=8)}
PIPEDREAM_MICROBATCHES = 4  # for its planner only
BASELINES = ("DDP", "GPipe", "PipeDream")


class _PipeDreamCosts(WorkloadStageCostModel):
    """The costs with which PipeDream plans (Narayanan and others, 2019, section 3.1), which assume no flush.

    Its r replicas take whole micro-batches in turn, and hide one all-reduce behind each round of r. The planner then
    minimizes the slowest stage or link alone.
    """

    def compute_times(self, blocks: range, ranks: Ranks) -> tuple[float, float]:
        compute = sum(super().compute_times(blocks, ranks))
        return max(compute, super().all_reduce_time(blocks, ranks) / len(ranks)), 0.0

    def all_reduce_time(self, blocks: range, ranks: Ranks) -> float:
        return 0.0


def _pipedream_plan(job: FullSizeJob) -> StagePlan:
    spec = job.spec("ddp")
    workload = with_sequential_blocks(spec.workload)
    costs = _PipeDreamCosts(workload, spec.placement(), job.batch, PIPEDREAM_MICROBATCHES, job.compute)
    candidates = []
    for stages in range(1, min(job.workers, costs.num_blocks) + 1):
        candidates.append(partition_stages(costs, range(job.workers), stages, PIPEDREAM_MICROBATCHES))
    plan, _ = min(candidates, key=lambda candidate: candidate[1])
    return plan


def _step_times(lab: Lab, job: FullSizeJob) -> dict[str, float]:
    with lab.stage("planning as PipeDream does"):
        pipedream_plan = _pipedream_plan(job)
    strategies = {
        "DDP": "ddp",
        "GPipe": f"spp:pp={job.workers},replicate=false,schedule=gpipe,device_order=given",
        "PipeDream": f"spp:plan={pipedream_plan},schedule=1f1b",
        "SPP": "spp",
    }
    return {name: lab.simulate(job, strategy).step_time for name, strategy in strategies.items()}


def run(lab: Lab) -> Findings:
    """Time the four designs for each model."""
    jobs = lab.pick(short=SHORT_JOBS, default=JOBS)
    seconds = {model: _step_times(lab, job) for model, job in jobs.items()}
    speedups = {}
    over_best = {}
    rows = []
    for model, times in seconds.items():
        over_best[model] = min(times[baseline] for baseline in BASELINES) / times["SPP"]
        rows.append([model, *(f"{1e3 * time:,.0f}" for time in times.values()), f"{over_best[model]:.2f}x"])
        for baseline in BASELINES:
            speedups[f"{model}, over {baseline}"] = times[baseline] / times["SPP"]

    best = max(seconds.values(), key=lambda times: max(times.values()) / times["SPP"])
    return Findings(
        basis="predicted",
        headline=ratio("largest speedup over the slowest other design", max(speedups.values()), PUBLISHED_SPEEDUP),
        baseline=ratio("DDP", max(best.values()) / best["DDP"]),
        others=[
            ratio("smallest speedup over the best other design", min(over_best.values())),
            ratio("largest speedup over the best other design", max(over_best.values())),
        ],
        tables=[ResultTable("Step time [ms]", ["model", *BASELINES, "SPP", "speedup over the best other"], rows)],
        plots=[BarPlot("SPP against other designs", ChartAxis(title="speedup"), speedups)],
    )
