"""GossipFL's traffic and communication time until a target accuracy, on the authors' fourteen sites."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace
from statistics import fmean

import numpy as np

from geartrain.papers.shared.estimates import (
    ratio,
    speedups,
)
from geartrain.papers.shared.findings import BarPlot, Findings, ResultTable
from geartrain.papers.shared.image_task import MNIST_EPOCH, Decay, ImageTask
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.recipe import EXACT, Method, PaperRecipe, Sources, run_recipe
from geartrain.papers.shared.setups import uniform_workload
from geartrain.reports.charts import ChartAxis
from geartrain.simulator.cluster import Cluster, load_cluster
from geartrain.simulator.cluster.spec import Matrix
from geartrain.simulator.prediction.prediction import Prediction

# The authors' scripts for MNIST.
CNN = uniform_workload("CNN for MNIST", parameters=1_663_370, forward_flop=24.5e6)
WORKERS = 14
LOCAL_BATCH = 50
EPOCH = 86  # steps
CLIENTS_PER_ROUND = 7
OUR_FEDAVG = "FedAvg, ours"  # with momentum and all clients
TUNED_FEDAVG = "FedAvg, tuned"
CHEAP_METHODS = ("GossipFL", "FedAvg", TUNED_FEDAVG, OUR_FEDAVG)
# The abstract's savings, as ratios.
PUBLISHED_TRAFFIC = 1.63
PUBLISHED_TIME = 1.99

SCRIPTS = "the authors' scripts"
SOURCES = Sources(split=SCRIPTS, optimizer=SCRIPTS, baselines=SCRIPTS, figures="the abstract")
SERVER_SITE = 11  # the site whose slowest links, one in each direction, pass a model fastest


@dataclass(frozen=True)
class _StepCost:
    """The mean step of a method: the bytes that a worker sends, and seconds."""

    traffic: float
    communication: float
    step_time: float


class _SiteImages(ImageTask):
    """Each site owns an equal part of the images."""

    num_clients = WORKERS


def _recipe(title: str, task: ImageTask, epochs: int, target: float, sources: Sources) -> PaperRecipe:
    task = replace(task, lr=0.05, momentum=0.9, weight_decay=1e-4, schedule=Decay(0.992**epochs))
    fedavg = Method(
        f"local_sgd:period={EPOCH}",
        _SiteImages(network=task.network, lr=task.lr, weight_decay=task.weight_decay, schedule=task.schedule),
        samples=epochs * MNIST_EPOCH * CLIENTS_PER_ROUND // WORKERS,  # as many steps as the others
        workers=CLIENTS_PER_ROUND,
        batch=CLIENTS_PER_ROUND * LOCAL_BATCH,
    )
    return PaperRecipe(
        title=f"{title}, {epochs} epochs",
        task=task,
        samples=epochs * MNIST_EPOCH,
        workers=WORKERS,
        batch=WORKERS * LOCAL_BATCH,
        methods={
            # The links decide the pairs, so the small model trains on them too.
            "GossipFL": Method("gossipfl", cluster="sites-14"),
            "FedAvg": replace(fedavg, is_tuned=False),  # at the learning rate of the authors' scripts
            TUNED_FEDAVG: fedavg,
            OUR_FEDAVG: Method(f"local_sgd:period={EPOCH}"),
            "top 0.1 %": Method("top_k:density=0.001,bucket_size=none", stops_at_target=True),
            "D-PSGD": Method("dpsgd", stops_at_target=True),
            "exact": EXACT,
        },
        target=target,
        is_timed=False,
        num_evaluations=4 * epochs,
        sources=sources,
    )


RECIPE = _recipe("An MLP on Fashion-MNIST", ImageTask(), 8, 0.83, SOURCES)


def run(lab: Lab) -> Findings:
    """Train each method, and multiply its steps to the target by their cost on the sites."""
    outcome = run_recipe(lab, RECIPE)
    workers = lab.pick(short=2, default=WORKERS)
    full_size = FullSizeJob(workload=CNN, cluster="sites-14", workers=workers, batch=workers * LOCAL_BATCH)
    timed_steps = lab.pick(short=2, default=60)  # peers change in every step
    gossip_step = lab.simulate(full_size, "gossipfl", timed_steps)
    random_step = lab.simulate(full_size, "gossipfl:fast_fraction=1", timed_steps)
    server_step = _server_round(lab, full_size, range(workers))
    generator = np.random.default_rng(0)
    sampled_rounds = []
    for _ in range(lab.pick(short=1, default=10)):
        clients = generator.choice(workers, workers * CLIENTS_PER_ROUND // WORKERS, replace=False)
        sampled_rounds.append(_server_round(lab, full_size, clients.tolist()))

    costs = {}
    for name, method in RECIPE.methods.items():
        if name == "GossipFL":
            costs[name] = _step_cost(gossip_step)
        elif name in ("FedAvg", TUNED_FEDAVG):
            costs[name] = _step_cost(*sampled_rounds, period=EPOCH)
        elif name == OUR_FEDAVG:
            costs[name] = _step_cost(server_step, period=EPOCH)
        else:
            costs[name] = _step_cost(lab.simulate(full_size, method.strategy))
    baselines = [name for name in costs if name not in ("GossipFL", TUNED_FEDAVG, OUR_FEDAVG)]
    step_traffic = {name: cost.traffic for name, cost in costs.items()}
    step_seconds = {name: cost.communication for name, cost in costs.items()}

    def savings(step_costs: dict[str, float], baselines: list[str]) -> list[float]:
        """Return the cost of the best baseline until the target, over that of GossipFL."""
        outcome.give_equal_time(lab, "GossipFL", *baselines, step_costs=step_costs)
        totals = {name: [steps * cost for steps in outcome.steps(name)] for name, cost in step_costs.items()}
        return speedups(min((totals[name] for name in baselines), key=fmean), totals["GossipFL"])

    less_traffic = savings(step_traffic, baselines)
    less_time = savings(step_seconds, baselines)
    time_over_tuned = savings(step_seconds, [TUNED_FEDAVG])
    others = [
        ratio("less traffic than the best of the paper's baselines", less_traffic, PUBLISHED_TRAFFIC),
        ratio("faster steps with chosen than with random peers", random_step.step_time / gossip_step.step_time),
        ratio("less traffic than tuned FedAvg", savings(step_traffic, [TUNED_FEDAVG])),
        ratio("less communication time than tuned FedAvg", time_over_tuned),
    ]

    outcome.step_times = {name: cost.step_time for name, cost in costs.items()}
    mean_steps = {name: fmean(outcome.steps(name)) for name in costs}
    rows = []
    for name, steps in mean_steps.items():
        values = (steps, steps * step_traffic[name] / 1e6, steps * step_seconds[name])
        rows.append([name, *(f"{value:,.0f}" if math.isfinite(value) else "missed" for value in values)])
    # The other methods would dwarf these.
    traffic = {name: mean_steps[name] * step_traffic[name] for name in CHEAP_METHODS}
    times = {name: mean_steps[name] * step_seconds[name] for name in CHEAP_METHODS}
    return Findings(
        basis="simulated",
        headline=ratio("less communication time than the best of the paper's baselines", less_time, PUBLISHED_TIME),
        baseline=ratio("tuned FedAvg", speedups(less_time, time_over_tuned)),
        others=others,
        tables=[
            ResultTable("Until the target", ["", "steps", "sent [MB]", "communication [s]"], rows),
            *outcome.tables(),
        ],
        plots=[
            BarPlot("Traffic until the target", ChartAxis(title="sent by a worker", quantity="size"), traffic),
            BarPlot("Communication until the target", ChartAxis(title="time", quantity="time"), times),
        ],
    )


def _step_cost(*rounds: Prediction, period: int = 1) -> _StepCost:
    """Return the step of a method that communicates like the mean of `rounds` once per `period` steps."""
    compute = fmean(step.compute for step in rounds)
    communication = (fmean(step.step_time for step in rounds) - compute) / period
    traffic = fmean(step.bytes_per_rank for step in rounds) / period
    return _StepCost(traffic, communication, compute + communication)


def _server_round(lab: Lab, job: FullSizeJob, clients: Iterable[int]) -> Prediction:
    """Simulate a step in which the sites `clients` exchange their models with `SERVER_SITE`."""
    # A colocated server runs on the first site.
    sites = [SERVER_SITE, *(site for site in clients if site != SERVER_SITE)]
    job = replace(job, cluster=_starting_with(sites), workers=len(sites), batch=len(sites) * LOCAL_BATCH)
    return lab.simulate(job, "parameter_server:placement=colocated")


def _starting_with(sites: list[int]) -> Cluster:
    """Return the fourteen sites, renumbered so that `sites` come first."""
    cluster = load_cluster("sites-14")
    topology = cluster.topology
    assert isinstance(topology, Matrix)
    order = [*sites, *(site for site in range(WORKERS) if site not in sites)]
    rows = []
    for sender in order:
        rows.append(tuple(topology.bandwidth[sender][receiver] for receiver in order))
    return cluster.model_copy(update={"topology": topology.model_copy(update={"bandwidth": tuple(rows)})})
