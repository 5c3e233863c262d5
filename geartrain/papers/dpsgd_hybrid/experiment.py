"""Lock-free cores within asynchronous machines, against serial SGD and against each of the two levels alone."""

from __future__ import annotations

from statistics import fmean

from geartrain.papers.shared.cifar_models import cifar_resnet18
from geartrain.papers.shared.cpu_clusters import xeon_machines
from geartrain.papers.shared.estimates import (
    ratio,
    speedups,
)
from geartrain.papers.shared.findings import Findings
from geartrain.papers.shared.image_task import MNIST_EPOCH, ImageTask
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.recipe import Method, PaperRecipe, Sources, run_recipe

# All of these are our choices. For T updates, the theory allows T^(1/4) cores and T^(1/2) machines.
LOCAL_BATCH = 16
BOTH = "4 x 4 cores"
MULTICORE = xeon_machines(cores=4, bandwidth="10 Gbit/s", latency="50 us")
SINGLE_CORE = xeon_machines(cores=1, bandwidth="10 Gbit/s", latency="50 us")
RECIPE = PaperRecipe(
    title="An MLP on Fashion-MNIST, 3 epochs",
    task=ImageTask(lr=0.05),
    samples=3 * MNIST_EPOCH,
    workers=16,
    batch=16 * LOCAL_BATCH,
    cluster=MULTICORE,
    methods={
        BOTH: Method("dpsgd_hybrid", stops_at_target=True),
        "4 cores": Method("dpsgd_hybrid", workers=4, batch=4 * LOCAL_BATCH, stops_at_target=True),
        "4 machines": Method(
            "dpsgd_hybrid", workers=4, batch=4 * LOCAL_BATCH, cluster=SINGLE_CORE, stops_at_target=True
        ),
        "1 core": Method("dpsgd_hybrid", workers=1, batch=LOCAL_BATCH, cluster=SINGLE_CORE, stops_at_target=True),
    },
    target=0.82,
    num_evaluations=40,
    sources=Sources(figures="none that we could read"),
)


def run(lab: Lab) -> Findings:
    """Train with more cores, more machines, and both, and time each of these settings for ResNet-18."""
    lab.use_seeds(6)
    outcome = run_recipe(lab, RECIPE)
    for name, method in RECIPE.methods.items():
        workers = outcome.runs[name].runs[0].setup.workers
        cluster = method.cluster or MULTICORE
        job = FullSizeJob(workload=cifar_resnet18(), cluster=cluster, workers=workers, batch=workers * LOCAL_BATCH)
        outcome.step_times[name] = lab.simulate(job, method.strategy, lab.pick(short=2, default=12)).step_time
    outcome.give_equal_time(lab, "4 cores", "4 machines")
    one_level = min("4 cores", "4 machines", key=lambda name: fmean(outcome.seconds(name)))
    others = [
        outcome.speedup(lab, BOTH, one_level),
        outcome.speedup(lab, "4 cores", "1 core"),
        outcome.speedup(lab, "4 machines", "1 core"),
    ]
    return Findings(
        basis="simulated",
        headline=outcome.speedup(lab, BOTH, "1 core"),
        baseline=ratio(f"only {one_level}", speedups(outcome.seconds("1 core"), outcome.seconds(one_level))),
        others=others,
        tables=outcome.tables(),
        plots=[outcome.plot()],
    )
