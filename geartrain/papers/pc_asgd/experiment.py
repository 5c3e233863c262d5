"""PC-ASGD against averaging late models as they are, and each of its two steps alone."""

from __future__ import annotations

from dataclasses import replace
from statistics import fmean

from geartrain.papers.shared.estimates import (
    ratio,
    speedups,
)
from geartrain.papers.shared.findings import Findings
from geartrain.papers.shared.image_task import MNIST_EPOCH, ImageTask
from geartrain.papers.shared.lab import Lab
from geartrain.papers.shared.recipe import Method, PaperRecipe, Sources, run_recipe
from geartrain.papers.shared.setups import changed_cluster

# The abstract gives no setting, so all of these are our choices. Only models from other machines are late.
CLUSTER = changed_cluster("v100x8-25g", nodes=[{"devices_per_node": 2}], topology={"link": {"latency": "100 ms"}})
RECIPE = PaperRecipe(
    title="An MLP on Fashion-MNIST, 3 epochs",
    task=ImageTask(),
    samples=3 * MNIST_EPOCH,
    workers=8,
    batch=8 * 32,
    cluster=CLUSTER,
    is_timed=False,
    methods={
        "PC-ASGD": Method("pc_asgd:delay=20,theta=none"),
        "weight 0.1": Method("pc_asgd:delay=20,theta=0.1"),
        "dropping": Method("pc_asgd:delay=20,theta=0"),
        "predicting": Method("pc_asgd:delay=20,theta=1"),
        "as is": Method("pc_asgd:delay=20,theta=1,compensation=none"),
        "PC-ASGD, delay 4": Method("pc_asgd:delay=4,theta=none"),
        "as is, delay 4": Method("pc_asgd:delay=4,theta=1,compensation=none"),
    },
    sources=Sources(split="the paper", baselines="recalled", figures="none in the abstract"),
)

OUR_FORMULAS = "the formulas are ours, and our automatic rule equals dropping alone"


def run(lab: Lab) -> Findings:
    """Train each variant, and compare the test errors."""
    # The two workers of the short form need a machine each.
    recipe = lab.pick(short=replace(RECIPE, cluster="ethernet-10g"), default=RECIPE)
    outcome = run_recipe(lab, recipe)
    errors = {name: runs.errors for name, runs in outcome.runs.items()}
    alone = min(errors["dropping"], errors["predicting"], key=fmean)
    balanced = min(errors["PC-ASGD"], errors["weight 0.1"], key=fmean)
    advantage = speedups(errors["as is"], errors["PC-ASGD"])
    early_advantage = speedups(errors["as is, delay 4"], errors["PC-ASGD, delay 4"])
    name = "lower test error than by either predicting or dropping alone"
    others = [
        ratio(name, speedups(alone, balanced), note=OUR_FORMULAS),
        ratio("growth of the advantage from a delay of 4 to 20", speedups(advantage, early_advantage)),
        ratio("only predicting against late models as they are", speedups(errors["as is"], errors["predicting"])),
    ]
    return Findings(
        basis="measured",
        headline=ratio("lower test error than with late models as they are", advantage, note=OUR_FORMULAS),
        baseline=ratio("only dropping late models", speedups(errors["as is"], errors["dropping"])),
        others=others,
        tables=outcome.tables(),
        plots=[outcome.plot()],
    )
