"""SymSGD on 16 cores against sequential SGD, on one dense and one sparse task with many classes."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from geartrain.papers.shared.cpu_clusters import CPU_CORE, SHARED_MEMORY, cpu_cluster
from geartrain.papers.shared.estimates import ratio, unmeasured
from geartrain.papers.shared.findings import Findings
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.payoff import Payoff, find_payoff
from geartrain.papers.shared.recipe import Method, Outcome, PaperRecipe, Sources, is_as_accurate, run_recipe
from geartrain.papers.shared.sparse_linear.libsvm import load_package_word_counts
from geartrain.papers.shared.sparse_linear.task import SparseLinearTask
from geartrain.papers.shared.tuning import Timed, timed_by_training
from geartrain.tasks import fashion_mnist

CORES = 16
MACHINE = cpu_cluster("16-cores", CPU_CORE, CORES, SHARED_MEMORY, SHARED_MEMORY)
BATCH = 8192  # only the interval between evaluations: the weights are updated after every sample
PERIODS = (32, 128)  # besides the default; the paper searches them too


def load_images(count: int, *, test: bool = False) -> tuple[Any, Any]:
    """Return images as a sparse matrix of pixels between 0 and 1, like LIBSVM's MNIST, and their labels."""
    from scipy.sparse import csr_array  # slow to import

    pixels, labels = fashion_mnist.load_raw_split("t10k" if test else "train")
    return csr_array(pixels[:count]) / 255, labels[:count]


def load_words(count: int, *, test: bool = False) -> tuple[Any, Any]:
    """Return the word counts and sections of packages that are spread evenly over the set."""
    words, sections = load_package_word_counts(test=test)
    available = len(sections)
    count = min(count, available)
    rows = [index * available // count for index in range(count)]
    return words[rows], sections[rows]


DATASETS: dict[str, tuple[Callable[..., tuple[Any, Any]], int]] = {
    "packages": (load_words, 32768),
    "Fashion-MNIST": (load_images, 16384),
}


def run(lab: Lab) -> Findings:
    """Train each task sequentially, with three periods and asynchronously, and time s-step SGD on the same cores."""
    cores = lab.pick(short=2, default=CORES)
    epochs = lab.pick(short=1, default=5)
    speedups = {}
    outcomes = {}
    accuracies = []
    tables = []
    plots = []
    for name in lab.pick(short=["packages"], default=["packages", "Fashion-MNIST"]):
        load, count = DATASETS[name]
        count = lab.pick(short=256, default=count)
        task = SparseLinearTask(load(count), eval_data=load(count, test=True), loss="squared_margin")
        batch = min(BATCH, count)
        methods = {"sequential": Method("symsgd", workers=1), "default period": Method("symsgd")}
        methods["asynchronous"] = Method("symsgd:asynchronous=true")
        for period in lab.pick(short=(), default=PERIODS):
            methods[f"period {period}"] = Method(f"symsgd:period={period}")
        recipe = PaperRecipe(
            title=f"{name}, {epochs} epochs",
            task=task.with_lr_scale(0.25),
            samples=epochs * count,
            workers=cores,
            batch=batch,
            cluster=MACHINE,
            methods=methods,
            sources=Sources(model="the paper", optimizer="the paper", baselines="the paper", figures="the abstract"),
        )
        outcome = run_recipe(lab, recipe)
        outcome.step_times = {label: runs.step_time for label, runs in outcome.runs.items()}
        outcomes[name] = outcome
        for label in list(methods)[1:]:
            is_accurate = is_as_accurate(outcome.runs[label], outcome.runs["sequential"])
            speedups[name, label] = outcome.step_times["sequential"] / outcome.step_times[label] if is_accurate else 0.0
        for label, setting in (("default period", "the default period"), ("asynchronous", "asynchronous updates")):
            accuracy = outcome.quality(label, "sequential")
            accuracies.append(replace(accuracy, name=f"accuracy with {setting}, {name}"))
        tables += outcome.tables()
        plots.append(outcome.plot())

    best_task, best_period = max(speedups, key=speedups.__getitem__)
    best_asynchronous = max(speedups[name, "asynchronous"] for name in outcomes)
    today = _find_payoff(lab, outcomes[best_task], best_period)
    return Findings(
        basis="simulated",
        headline=ratio("best speedup of an epoch, at the final accuracy of sequential SGD", max(speedups.values()), 11),
        baseline=ratio(today.baseline, max(speedups.values()) / today.speedup),
        others=[
            outcomes[best_task].quality(best_period, "sequential"),
            ratio("best speedup of the asynchronous algorithm, at that accuracy", best_asynchronous, 11),
            *accuracies,
            unmeasured("speedup over HOGWILD!", "2.2x", "16 real cores"),
        ],
        tables=[*tables, today.table],
        plots=[*plots, today.plot],
    )


def _find_payoff(lab: Lab, outcome: Outcome, name: str) -> Payoff:
    """Compare the method `name` with s-step SGD, which has the iterates of sequential SGD, and with that itself."""
    recipe = outcome.recipe
    task = recipe.task.with_lr_scale(outcome.runs[name].lr_scale)  # the default period depends on the learning rate
    job = FullSizeJob(workload=None, cluster=MACHINE, workers=recipe.workers, batch=recipe.batch)
    ours = timed_by_training(lab, task, recipe.methods[name].strategy, steps=2)
    s_step = timed_by_training(lab, recipe.task, "hybridsgd:replicas=1", steps=2)
    few = min(recipe.batch, 512)  # they suffice to time s-step SGD, which is slow to simulate
    baselines = [
        Timed("s-step SGD", lambda job: s_step.step_time(replace(job, batch=few)) * job.batch / few),
        Timed("sequential SGD on one of them", lambda job: outcome.step_times["sequential"]),
    ]
    return find_payoff(lab, job, "SymSGD", ours, "bandwidth", measure=f"time for {recipe.title}", baselines=baselines)
