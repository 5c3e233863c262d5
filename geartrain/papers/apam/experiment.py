"""APAM's speedup on the cores of one machine, against one worker and against synchronous AMSGrad."""

from __future__ import annotations

from dataclasses import replace

from geartrain.papers.shared.cpu_clusters import xeon_machines
from geartrain.papers.shared.estimates import (
    agreement,
    ratio,
)
from geartrain.papers.shared.findings import Findings, LinePlot
from geartrain.papers.shared.image_task import CONSTANT, MNIST_EPOCH, ImageClassifier, ImageTask
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.recipe import Method, PaperRecipe, Sources, run_recipe
from geartrain.papers.shared.setups import uniform_workload
from geartrain.reports.charts import ChartAxis
from geartrain.simulator.compute.models import Roofline
from geartrain.simulator.workload.spec import Workload

# The README of the authors' code: 200 epochs of 60,000 images take one worker 1,661.89 s.
LENET = uniform_workload("LeNet-5", parameters=44_426, forward_flop=0.56e6)
LENET_BATCH = 40
LENET_THROUGHPUT = 200 * 60_000 / 1661.89
PUBLISHED_SPEEDUPS = {2: 2.02, 5: 4.49, 10: 7.11, 20: 11.42}
# Their plots: an epoch of CINIC-10, whose training set has 90,000 images, takes one worker 1.80 h. Ten workers take
# 0.24 h, or 0.77 h if they split each batch synchronously.
RESNET = uniform_workload("ResNet-18 for 32x32 images", parameters=11_173_962, forward_flop=1.11e9)
RESNET_BATCH = 80
RESNET_THROUGHPUT = 90_000 / (1.80 * 3600)
PUBLISHED_OVER_SYNCHRONOUS = 3.2
# The README of their shared-memory code: 100 epochs of RCV1's 20,242 documents take one thread 320.99 s. Each of the
# 47,236 weights has double precision, and so counts as two of ours.
RCV1 = uniform_workload("logistic regression on RCV1", parameters=2 * 47_236, forward_flop=2 * 47_236)
RCV1_BATCH = 64
RCV1_THROUGHPUT = 100 * 20_242 / 320.99
PUBLISHED_SHARED_SPEEDUPS = {2: 1.91, 4: 3.63, 8: 6.65, 16: 11.63, 32: 16.29}

LR = 1e-3  # The authors' scripts have 1e-4 and 1e-3.
APAM = f"apam:lr={LR}"
SHARED_APAM = f"{APAM},shared_memory=true"
BANDWIDTH = "5 GB/s"
MACHINE = xeon_machines(cores=32, bandwidth=BANDWIDTH, latency="2 us")
CODE = "the authors' code"
TASK = ImageTask(network=ImageClassifier((120, 84), channels=(6, 16)), lr=LR, schedule=CONSTANT)
RECIPE = PaperRecipe(
    title="LeNet-5 on Fashion-MNIST, 3 epochs",
    task=TASK,
    samples=3 * MNIST_EPOCH,
    workers=10,
    batch=10 * LENET_BATCH,
    cluster="ethernet-10g",  # The mean delay is 9 updates on any cluster.
    methods={
        "APAM": Method(APAM),
        "shared memory": Method(SHARED_APAM, cluster=MACHINE),
        "1 worker": Method(APAM, workers=1, batch=LENET_BATCH),
        # One worker with the global batch has no delay, and so is synchronous AMSGrad.
        "exact": Method(APAM, workers=1),
    },
    num_evaluations=10,
    sources=Sources(model=CODE, optimizer=CODE, baselines=CODE, figures="the README of that code"),
)

TOO_SHORT = "we train for 3 epochs, and the authors for 200"


def run(lab: Lab) -> Findings:
    """Time an epoch on several numbers of workers, and compare the accuracy after equal epochs, as the authors do."""
    workers = lab.pick(short=2, default=RECIPE.workers)
    counts = lab.pick(short=[2], default=list(PUBLISHED_SPEEDUPS))
    step_times = _lenet_step_times(lab, [1, *counts])
    ours = {count: count * step_times[1] / step_times[count] for count in counts}
    published = [PUBLISHED_SPEEDUPS[count] for count in counts]
    over_synchronous = _over_synchronous(lab, workers)
    shared = _shared_memory_speedups(lab, lab.pick(short=[2], default=list(PUBLISHED_SHARED_SPEEDUPS)))
    published_shared = [PUBLISHED_SHARED_SPEEDUPS[count] for count in shared]

    task = lab.pick(short=replace(TASK, test_samples=100), default=TASK)
    outcome = run_recipe(lab, replace(RECIPE, task=task))
    outcome.set_target_below("APAM", "exact")
    outcome.step_times = {"APAM": step_times[workers], "1 worker": step_times[1]}
    shared_job = replace(_full_size(LENET, LENET_BATCH, LENET_THROUGHPUT, workers), cluster=MACHINE)
    outcome.step_times["shared memory"] = _step_time(lab, shared_job, SHARED_APAM)
    lines = {"the authors'": list(PUBLISHED_SPEEDUPS.items()), "ours": list(ours.items())}
    scaling = LinePlot("An epoch of LeNet-5", ChartAxis(title="workers"), ChartAxis(title="speedup"), lines)
    note = "after equal epochs, it is less accurate than one worker"
    return Findings(
        basis="predicted",
        headline=ratio("speedup of an epoch on 10 workers", ours[workers], PUBLISHED_SPEEDUPS[10], note),
        baseline=ratio("DDP", _ddp_speedup(lab, workers)),
        others=[
            outcome.quality("APAM", "1 worker", TOO_SHORT),
            agreement("speedups of an epoch on 2 to 20 workers", list(ours.values()), published, 0.25),
            ratio("speedup of an epoch over synchronous AMSGrad", over_synchronous, PUBLISHED_OVER_SYNCHRONOUS),
            ratio("speedup of an epoch on 32 cores in shared memory", shared[max(shared)], published_shared[-1]),
            outcome.quality("shared memory", "1 worker", TOO_SHORT),
            agreement("speedups on 2 to 32 cores in shared memory", list(shared.values()), published_shared, 0.25),
        ],
        tables=outcome.tables(),
        plots=[scaling, outcome.plot()],
    )


def _full_size(workload: Workload, local_batch: int, throughput: float, workers: int) -> FullSizeJob:
    # Each core is a node, so that the master gets a core and a link of its own.
    cluster = xeon_machines(cores=1, bandwidth=BANDWIDTH, latency="2 us")
    # Only arithmetic is slowed down to the authors' throughput. The master's update is bound by memory.
    flop = sum(layer.forward_flop + layer.backward_flop for layer in workload.layers)
    compute = Roofline(efficiency=flop * throughput / cluster.nodes[0].device.peak_flops_for_dtype("fp32"))
    return FullSizeJob(
        workload=workload, cluster=cluster, workers=workers, batch=workers * local_batch, compute=compute
    )


def _step_time(lab: Lab, job: FullSizeJob, strategy: str) -> float:
    return lab.simulate(job, strategy, steps=lab.pick(short=2, default=12)).step_time


def _ddp_speedup(lab: Lab, workers: int) -> float:
    """Return the speedup of an epoch with synchronous all-reduces, over one worker without a master."""
    job = _full_size(LENET, LENET_BATCH, LENET_THROUGHPUT, workers)
    return workers * lab.simulate(job.alone(), "single").step_time / lab.simulate(job, "ddp").step_time


def _lenet_step_times(lab: Lab, counts: list[int]) -> dict[int, float]:
    """Return the seconds in which each worker contributes one gradient, by the number of workers."""
    times = {}
    for count in counts:
        job = _full_size(LENET, LENET_BATCH, LENET_THROUGHPUT, count)
        times[count] = _step_time(lab, job, APAM)
    return times


def _shared_memory_speedups(lab: Lab, counts: list[int]) -> dict[int, float]:
    """Return the speedup of an epoch of logistic regression, by the number of cores."""
    updates_per_second = {}
    for count in [1, *counts]:
        job = replace(_full_size(RCV1, RCV1_BATCH, RCV1_THROUGHPUT, count), cluster=MACHINE)
        updates_per_second[count] = count / _step_time(lab, job, SHARED_APAM)
    return {count: updates_per_second[count] / updates_per_second[1] for count in counts}


def _over_synchronous(lab: Lab, workers: int) -> float:
    """Return the speedup of ResNet-18's updates over those of workers that split one batch, as the authors' do."""
    job = _full_size(RESNET, RESNET_BATCH, RESNET_THROUGHPUT, workers)
    update_time = _step_time(lab, job, APAM) / workers
    return lab.simulate(replace(job, batch=RESNET_BATCH), "parameter_server").step_time / update_time
