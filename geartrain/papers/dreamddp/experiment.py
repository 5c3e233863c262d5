"""DreamDDP against overlapped all-reduces and local SGD, for GPT-2 on 32 GPUs with slow links."""

from __future__ import annotations

from dataclasses import replace
from statistics import fmean

from geartrain.papers.shared.estimates import (
    ratio,
    speedups,
)
from geartrain.papers.shared.findings import Findings, ResultTable
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.recipe import Method, PaperRecipe, Sources, run_recipe
from geartrain.papers.shared.setups import changed_cluster
from geartrain.tasks.text import TextLM

WORKERS = 32
LINKS = ("10 Gbit/s", "1 Gbit/s")  # DreamDDP can afford more steps on each than on the one before.
WORKLOAD = "gpt2:dtype=fp32"
# In the paper's table, overlapped all-reduces are at most 5.22 / 1.16 = 4.5 times as slow as local SGD.
PERIOD = 5
DREAMDDP = f"dreamddp:period={PERIOD}"
# The paper's figures for GPT-2 on 32 workers.
PUBLISHED_OVER_WFBP = 1.67
PUBLISHED_OVER_LOCAL_SGD = 1.29
PUBLISHED_STEP_OVER_LOCAL_SGD = 1.23
SHORT_BACKWARD = "our backward pass is too short to hide much communication"
RECIPE = PaperRecipe(
    title="A small GPT-2 on text, 400 steps",
    task=TextLM(),
    samples=400 * 32,
    workers=4,
    batch=32,
    methods={
        # A search would time the small model, and fill its idle network with averages that GPT-2 cannot afford.
        "DreamDDP": Method(f"{DREAMDDP},schedule=even"),
        "local SGD": Method(f"local_sgd:period={PERIOD}", stops_at_target=True),
        "ASC-WFBP": Method("mg_wfbp", one_worker_suffices=True),
    },
    target=3.8,  # Exact training reaches 3.75 bits per byte before its learning rate decays.
    sources=Sources(baselines="the authors' code", figures="the paper's table 1 and figure 12"),
)


def run(lab: Lab) -> Findings:
    """Train the three methods, and time them on both networks."""
    outcome = run_recipe(lab, RECIPE)
    to_target = []
    qualities = []
    step_speedups = []
    with_local_sgd = []
    over_local_sgd = []
    rows = []
    times = outcome.step_times
    for link in lab.pick(short=LINKS[:1], default=LINKS):
        job = _job(lab, link)
        for name, method in RECIPE.methods.items():
            times[name] = lab.simulate(job, DREAMDDP if name == "DreamDDP" else method.strategy).step_time
        speedup = outcome.speedup(lab, "DreamDDP", "ASC-WFBP", PUBLISHED_OVER_WFBP)
        to_target.append(replace(speedup, name=f"{speedup.name} at {link}"))
        quality = outcome.quality_in_equal_time(lab, "DreamDDP", "ASC-WFBP")
        qualities.append(replace(quality, name=f"{quality.name} at {link}"))
        name = f"speedup over local SGD in step time at {link}"
        per_step = times["local SGD"] / times["DreamDDP"]
        step_speedups.append(ratio(name, per_step, PUBLISHED_STEP_OVER_LOCAL_SGD, SHORT_BACKWARD))
        outcome.give_equal_time(lab, "DreamDDP", "local SGD")
        over_local_sgd.append(speedups(outcome.seconds("local SGD"), outcome.seconds("DreamDDP")))
        with_local_sgd.append(speedups(outcome.seconds("ASC-WFBP"), outcome.seconds("local SGD")))
        rows.append([link, *(f"{1e3 * seconds:,.0f}" for seconds in times.values())])
    name = "largest speedup over local SGD in time to target"
    largest = ratio(name, max(over_local_sgd, key=fmean), PUBLISHED_OVER_LOCAL_SGD, SHORT_BACKWARD)
    return Findings(
        basis="simulated",
        headline=to_target[0],
        baseline=ratio("local SGD", with_local_sgd[0]),
        others=[*to_target[1:], *qualities, *step_speedups, largest],
        tables=[ResultTable("Step time of GPT-2 [ms]", ["link", *times], rows), *outcome.tables()],
        plots=[outcome.plot()],
    )


def _job(lab: Lab, link: str) -> FullSizeJob:
    cluster = changed_cluster(
        "pcie4", nodes=[{"device": "rtx-a6000"}], topology={"link": {"bandwidth": link, "latency": "50 us"}}
    )
    workers = lab.pick(short=2, default=WORKERS)
    return FullSizeJob(
        workload=lab.pick(short="alexnet", default=WORKLOAD), cluster=cluster, workers=workers, batch=workers
    )
