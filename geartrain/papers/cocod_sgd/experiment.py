"""CoCoD-SGD against S-SGD, Pipe-SGD and local SGD on 16 GPUs, in time to accuracy."""

from __future__ import annotations

from dataclasses import replace

from geartrain.papers.shared.cifar_models import cifar_resnet18, cifar_vgg16
from geartrain.papers.shared.estimates import (
    ratio,
    speedups,
)
from geartrain.papers.shared.findings import Findings, ResultTable
from geartrain.papers.shared.image_task import MNIST_EPOCH
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.recipe import Method, PaperRecipe, Sources, run_recipe
from geartrain.papers.shared.setups import changed_cluster
from geartrain.simulator.cluster.overrides import NodeOverride, Overrides
from geartrain.tasks.fashion_mnist import FashionMNIST

WORKERS = 16
LOCAL_BATCH = 32
OURS = "CoCoD-SGD"
RECIPE = PaperRecipe(
    title="A CNN on Fashion-MNIST, 3 epochs",
    task=FashionMNIST(),
    samples=3 * MNIST_EPOCH,
    workers=WORKERS // 2,  # All of them would take too long to simulate.
    batch=WORKERS * LOCAL_BATCH,
    methods={
        OURS: Method("cocod_sgd:period=5"),
        "S-SGD": Method("ddp:overlap=false,bucket_size=none", one_worker_suffices=True),
        "Pipe-SGD": Method("pipe_sgd", one_worker_suffices=True, stops_at_target=True),
        "local SGD": Method("local_sgd:period=5", stops_at_target=True),
    },
    target=0.85,  # S-SGD reaches 0.857 before its learning rate decays.
    sources=Sources(baselines="the introduction", figures="the abstract"),
)
MODELS = (("ResNet-18", cifar_resnet18), ("VGG-16", cifar_vgg16))
PUBLISHED_SPEEDUPS = (2, 3)
CLUSTER = changed_cluster(
    "pcie3", nodes=[{"device": "gtx-1080ti", "devices_per_node": 3}], topology={"link": {"bandwidth": "56 Gbit/s"}}
)


def run(lab: Lab) -> Findings:
    """Train the four methods, and time them for both models."""
    lab.use_seeds(8)  # With three, the result differed between reruns.
    outcome = run_recipe(lab, RECIPE)
    workers = lab.pick(short=2, default=WORKERS)
    jobs = {}
    times = {}
    rows = []
    for model, workload in lab.pick(short=MODELS[1:], default=MODELS):
        jobs[model] = FullSizeJob(workload=workload(), cluster=CLUSTER, workers=workers, batch=workers * LOCAL_BATCH)
        outcome.time_steps(lab, jobs[model])
        times[model] = dict(outcome.step_times)
        rows.append([model, *(f"{1e3 * seconds:.1f}" for seconds in times[model].values())])
    # The claim says "up to", so the model with the larger gain counts.
    model = max(jobs, key=lambda name: times[name]["S-SGD"] / times[name][OURS])
    outcome.step_times = times[model]
    return Findings(
        basis="simulated",
        headline=outcome.speedup(lab, OURS, "S-SGD", PUBLISHED_SPEEDUPS),
        others=[
            outcome.quality_in_equal_time(lab, OURS, "S-SGD"),
            outcome.speedup(lab, OURS, "Pipe-SGD"),
            outcome.speedup(lab, OURS, "local SGD"),
            ratio("speedup of a step on unequal GPUs by proportional batches", _split_gain(lab, jobs[model])),
        ],
        baseline=ratio("local SGD", speedups(outcome.seconds("S-SGD"), outcome.seconds("local SGD"))),
        tables=[ResultTable(f"Step time [ms]; {model} counts", ["model", *RECIPE.methods], rows), *outcome.tables()],
        plots=[outcome.plot()],
    )


def _split_gain(lab: Lab, job: FullSizeJob) -> float:
    """Return how much faster a step is with batches split by speed, if half of the workers have half the speed."""
    slow = []
    for worker in range(job.workers // 2):
        node, device = divmod(worker, CLUSTER.nodes[0].devices_per_node)
        slow.append(NodeOverride(node=node, device=device, speed=0.5))
    step_times = {}
    for split in ("equal", "speed"):
        cluster = CLUSTER.model_copy(update={"overrides": Overrides(nodes=tuple(slow)), "batch_split": split})
        step_times[split] = lab.simulate(replace(job, cluster=cluster), RECIPE.methods[OURS].strategy).step_time
    return step_times["equal"] / step_times["speed"]
