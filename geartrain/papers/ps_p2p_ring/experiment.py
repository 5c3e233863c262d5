"""A parameter server, peer-to-peer exchange and ring all-reduce, against the number of workers.

All three are exact, so only step times are compared: between real processes on an emulated network, and in simulation.
"""

from __future__ import annotations

from dataclasses import replace
from statistics import fmean

from geartrain.common.errors import ConfigurationError, RunError
from geartrain.compare.compare import compare
from geartrain.papers.ps_p2p_ring.task import LOCAL_BATCH, mlp_task
from geartrain.papers.shared.estimates import (
    PaperEstimate,
    ratio,
    speedups,
    unmeasured,
)
from geartrain.papers.shared.findings import Findings, LinePlot, ResultTable
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.setups import changed_cluster
from geartrain.reports.charts import ChartAxis
from geartrain.simulator.models.tracing.tracer import task_workload

SERVER = "one server"
PEERS = "P2P"
BALANCED_PEERS = "P2P with equal shards"
RING = "ring"
# As in the paper, only the ring overlaps communication with backward.
STRATEGIES = {
    SERVER: "parameter_server",
    PEERS: "parameter_server:servers={workers},placement=colocated,partition=tensors",
    BALANCED_PEERS: "parameter_server:servers={workers},placement=colocated",
    RING: "ddp:exchange=ring",
}

# A gradient takes 0.46 s on a link, far longer than computing it, so it matters little that the workers share cores.
CLUSTER = changed_cluster("ethernet-100m", topology={"link": {"bandwidth": "40 Mbit/s", "mtu": "1500 B"}})
STEPS = 3
REPEATS = 3

StepTimes = dict[str, dict[int, float]]
"""Seconds per step, by architecture and number of workers."""


def run(lab: Lab) -> Findings:
    """Time the architectures for the authors' model. Without an emulated network, it gives simulated times."""
    worker_counts = lab.pick(short=[2], default=[2, 4, 8])
    most = worker_counts[-1]
    workload = task_workload(mlp_task())
    simulated: StepTimes = {name: {} for name in STRATEGIES}
    for workers in worker_counts:
        job = FullSizeJob(workload=workload, cluster=CLUSTER, workers=workers, batch=LOCAL_BATCH * workers)
        for name, strategy in STRATEGIES.items():
            simulated[name][workers] = lab.simulate(job, strategy.format(workers=workers)).step_time

    # The MLP has almost no computation to overlap.
    resnet = FullSizeJob(workload="resnet50", cluster="ethernet-10g", workers=most, batch=32 * most)
    overlapped = lab.simulate(resnet, STRATEGIES[RING]).step_time
    sequential = lab.simulate(resnet, f"{STRATEGIES[RING]},overlap=false").step_time
    others = [ratio("simulated speedup of the ring by overlap, ResNet-50", sequential / overlapped)]

    times = {"Simulated": simulated}
    runs = {}
    if lab.length != "short":
        try:
            runs = {workers: _emulate(lab, workers, REPEATS if workers == most else 1) for workers in worker_counts}
        except (ConfigurationError, RunError) as error:
            reason = str(error).partition("\n")[0]
            others.append(unmeasured("order on real processes", "as above", f"an emulated network: {reason}"))
        else:
            measured = {name: {workers: fmean(runs[workers][name]) for workers in runs} for name in STRATEGIES}
            times = {"Real processes": measured, **times}

    def speedup(faster: str, slower: str, note: str = "") -> PaperEstimate:
        name = f"speedup of {faster} over {slower} on {most} workers"
        if runs:
            return ratio(f"measured {name}", speedups(runs[most][slower], runs[most][faster]), note=note)
        return ratio(f"simulated {name}", simulated[slower][most] / simulated[faster][most], note=note)

    return Findings(
        basis="measured" if runs else "predicted",
        headline=speedup(RING, SERVER),
        baseline=replace(speedup(BALANCED_PEERS, SERVER), name=BALANCED_PEERS),
        others=[
            speedup(RING, PEERS, "it comes from our choice of unequal shards"),
            speedup(PEERS, SERVER),
            speedup(RING, BALANCED_PEERS, "this is our control"),
            *others,
        ],
        tables=[_table(title, step_times) for title, step_times in times.items()],
        plots=[_plot(title, step_times) for title, step_times in times.items()],
    )


def _emulate(lab: Lab, workers: int, repeats: int) -> dict[str, list[float]]:
    """Return the seconds per step of each run on real processes, by architecture.

    Raises:
        ConfigurationError, RunError: If this machine cannot emulate the network.
    """
    names = {strategy.format(workers=workers): name for name, strategy in STRATEGIES.items()}
    with lab.stage(f"training on {workers} workers on the emulated network"):
        comparison = compare(
            task=mlp_task(),
            strategies=list(names),
            cluster=CLUSTER,
            workers=workers,
            batch=LOCAL_BATCH * workers,
            engine="emulated",
            steps=STEPS,
            seeds=repeats,
            timeout="60 s",
            progress=False,
        )
    if comparison.interrupted:
        raise KeyboardInterrupt
    times: dict[str, list[float]] = {name: [] for name in STRATEGIES}
    for result in comparison.results:
        if result.error or result.timing.step_time is None:
            raise RunError(result.error or f"{result.setup.description} timed no step")
        times[names[result.setup.strategy]].append(result.timing.step_time)
    return times


def _table(title: str, times: StepTimes) -> ResultTable:
    rows = [[name, *(f"{seconds:.2f}" for seconds in times[name].values())] for name in times]
    return ResultTable(f"{title}: step time [s]", ["workers", *map(str, times[RING])], rows)


def _plot(title: str, times: StepTimes) -> LinePlot:
    lines = {name: list(by_workers.items()) for name, by_workers in times.items()}
    workers = ChartAxis(title="workers", include_zero=False, ticks=list(times[RING]))
    return LinePlot(f"{title}: an MLP at 40 Mbit/s", workers, ChartAxis(title="step time", quantity="time"), lines)
