"""AMPNet's perceptron on four processor cores, with one minibatch in flight and with several.

This model is small enough to train at its full size, so the same simulated runs give the learning and the times.
"""

from __future__ import annotations

from dataclasses import replace

from geartrain.papers.shared.estimates import amount, ratio
from geartrain.papers.shared.findings import Findings
from geartrain.papers.shared.image_task import MNIST_EPOCH, ImageClassifier, ImageTask
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.recipe import EXACT, Method, PaperRecipe, Sources, run_recipe
from geartrain.papers.shared.tuning import timed_by_training
from geartrain.simulator.cluster import Cluster
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.cluster.spec import LinkSpec, NodeGroup, Star
from geartrain.simulator.models.tracing.tracer import task_workload

WORKERS = 4
PUBLISHED_THROUGHPUT = 3  # in the authors' talk of June 2017, where an epoch learns about as much

# Cores of a 2017 Xeon, which pass messages through shared memory. The figures are our choice.
CORE = Device(name="core", flops={"fp32": 50e9}, memory=2**33, memory_bandwidth=10e9, source="chosen")
CLUSTER = Cluster(
    name="cores",
    summary="the cores of one processor",
    source="chosen",
    nodes=(NodeGroup(count=WORKERS, device=CORE),),
    topology=Star(link=LinkSpec(bandwidth=10e9, latency=5e-6)),
)
SYNCHRONOUS = "ampnet:num_microbatches=1,max_in_flight=1"
TASK = ImageTask(network=ImageClassifier((784, 784, 784)))
RECIPE = PaperRecipe(
    title="A perceptron on Fashion-MNIST, 3 epochs",
    task=TASK,
    samples=3 * MNIST_EPOCH,
    workers=WORKERS,
    batch=100,
    cluster=CLUSTER,
    # With one minibatch in flight, AMPNet takes the steps of exact training.
    methods={"AMPNet": Method("ampnet:num_microbatches=1,max_in_flight=4"), "synchronous": EXACT},
    target=0.85,
    sources=Sources(model="recalled", baselines="the abstract", figures="none in the abstract"),
)


def run(lab: Lab) -> Findings:
    """Train with one minibatch in flight and with four."""
    task = lab.pick(short=ImageTask(network=ImageClassifier((16, 16, 16))), default=TASK)
    outcome = run_recipe(lab, replace(RECIPE, task=task))
    job = FullSizeJob(workload=task_workload(task), cluster=CLUSTER, workers=WORKERS, batch=RECIPE.batch)
    timed_task = replace(task, test_samples=100)
    synchronous = timed_by_training(lab, timed_task, SYNCHRONOUS, steps=40)
    times = {"AMPNet": outcome.runs["AMPNet"].step_time, "synchronous": synchronous.step_time(job)}
    outcome.step_times = times
    relative_steps = outcome.sample_ratios("synchronous", "AMPNet")
    speedup = times["synchronous"] / times["AMPNet"]
    note = "it needs more steps than synchronous training, unlike the authors'"
    return Findings(
        basis="simulated",
        headline=outcome.speedup(lab, "AMPNet", "synchronous", f"{PUBLISHED_THROUGHPUT}x in throughput", note),
        baseline=ratio("one minibatch in flight", 1.0),
        others=[
            amount("steps, relative to synchronous training", relative_steps, published="similar"),
            ratio("throughput, relative to synchronous training", speedup, PUBLISHED_THROUGHPUT),
        ],
        tables=outcome.tables(),
        plots=[outcome.plot()],
    )
