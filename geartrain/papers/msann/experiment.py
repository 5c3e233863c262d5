"""Multigrid training of the paper's autoencoder against ordinary training, in weight updates to the same error."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import replace
from itertools import pairwise
from statistics import fmean
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from geartrain.core.task.definition import Task
from geartrain.papers.msann.method import MsANN
from geartrain.papers.shared.estimates import (
    ratio,
    speedups,
)
from geartrain.papers.shared.findings import Findings, LinePlot
from geartrain.papers.shared.lab import Lab
from geartrain.papers.shared.payoff import against_today
from geartrain.papers.shared.recipe import Method, PaperRecipe, Sources, run_recipe
from geartrain.reports.charts import ChartAxis

# From the authors' code.
LAYER_SIZES = (1024, 256, 128, 256, 1024)
BATCH = 128
LR = 0.0005
BUDGET = 2000  # updates of all weights, or 256,000 examples

PUBLISHED_SAVING = 10  # the abstract's order of magnitude

MULTIGRID = MsANN(depth=3, coarse_visits=3, prolongation="grid", coarse_init="random")
CODE = "the authors' code"


class TensorFlowRMSProp(torch.optim.Optimizer):
    """The RMSProp of TensorFlow 1, which the authors use.

    Unlike in PyTorch, the mean square starts at 1 and epsilon is inside the root. Both shorten the steps for small
    gradients, so that ordinary training rests on a plateau for about 500 updates.
    """

    update_scope = "element"

    def __init__(self, parameters: Iterable[Tensor], lr: float) -> None:
        super().__init__(parameters, {"lr": lr, "decay": 0.9, "eps": 1e-10})

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        assert closure is None, "the experiment computes its gradients before the step"
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is None:
                    continue
                state = self.state[parameter]
                if not state:
                    state["mean_square"] = torch.ones_like(parameter)
                mean_square = state["mean_square"].mul_(group["decay"])
                mean_square.addcmul_(parameter.grad, parameter.grad, value=1 - group["decay"])
                parameter.addcdiv_(parameter.grad, (mean_square + group["eps"]).sqrt_(), value=-group["lr"])


def signals(size: int, count: int, seed: int) -> TensorDataset:
    """Return binary vectors with one run of ones, an eighth of their length, at a random position."""
    starts = torch.randint(size - size // 8 + 1, (count, 1), generator=torch.Generator().manual_seed(seed))
    offsets = torch.arange(size) - starts
    return TensorDataset(((offsets >= 0) & (offsets < size // 8)).float())


def autoencoder(sizes: tuple[int, ...]) -> nn.Module:
    """Return the authors' network: sigmoid layers with Glorot's initialization."""
    layers: list[nn.Module] = []
    for inputs, outputs in pairwise(sizes):
        linear = nn.Linear(inputs, outputs)
        nn.init.xavier_normal_(linear.weight)
        nn.init.zeros_(linear.bias)
        layers += [linear, nn.Sigmoid()]
    return nn.Sequential(*layers)


def reconstruction_error(model: nn.Module, batch: list[Tensor]) -> Tensor:
    """Return the mean squared error."""
    return nn.functional.mse_loss(model(batch[0]), batch[0])


def count_variables(level: int) -> int:
    """Return the weights and biases of a level, which halves every width `level` times."""
    return sum(((inputs >> level) + 1) * (outputs >> level) for inputs, outputs in pairwise(LAYER_SIZES))


def cumulative_updates(strategy: MsANN, budget: float) -> list[float]:
    """Return the weight updates after 0, 1, ... steps, in ordinary steps, until `budget` is spent."""
    totals = [0.0]
    while totals[-1] < budget:
        level = strategy.resolution_level_at_step(len(totals) - 1)
        totals.append(totals[-1] + count_variables(level) / count_variables(0))
    return totals


def run(lab: Lab) -> Findings:
    """Train MsANN for a tenth of the budget, and ordinarily for all of it, with and without tuning."""
    sizes = lab.pick(short=(32, 16, 32), default=LAYER_SIZES)
    task = Task(
        model=lambda: autoencoder(sizes),
        train_data=signals(sizes[0], 8192, seed=0),
        eval_data=signals(sizes[0], 1000, seed=1),
        eval_batch_size=500,
        loss=reconstruction_error,
        optimizer=lambda model: TensorFlowRMSProp(model.parameters(), LR),
    )
    updates = cumulative_updates(MULTIGRID, lab.pick(short=1, default=BUDGET / 10))
    multigrid = Method(str(MULTIGRID), samples=(len(updates) - 1) * BATCH)
    recipe = PaperRecipe(
        title="Autoencoder on signals with one object",
        task=task,
        samples=BUDGET * BATCH,
        workers=1,
        batch=BATCH,
        cluster="ethernet-10g",
        methods={
            "MsANN, untuned": replace(multigrid, is_tuned=False),
            "ordinary, untuned": Method("single", is_tuned=False),
        },
        num_evaluations=40,
        sources=Sources(model=CODE, data=CODE, optimizer=CODE, schedule=CODE, baselines=CODE, figures="the abstract"),
    )
    outcome = run_recipe(lab, recipe)
    # Every seed of MsANN reaches this error.
    outcome.target = math.ceil(1e4 * max(outcome.runs["MsANN, untuned"].metrics)) / 1e4
    outcome.add(lab, "MsANN, tuned", multigrid)
    outcome.add(lab, "ordinary, tuned", Method("single"))
    outcome.step_times = {name: runs.step_time for name, runs in outcome.runs.items()}

    def to_updates(steps: float) -> float:
        return updates[min(math.ceil(steps), len(updates) - 1)] if math.isfinite(steps) else math.inf

    saved = {}
    lines = {}
    for tuning in ("untuned", "tuned"):
        ours = f"MsANN, {tuning}"
        ordinary = f"ordinary, {tuning}"
        savings = speedups(outcome.steps(ordinary), [to_updates(steps) for steps in outcome.steps(ours)])
        saved[tuning] = ratio(f"saving in weight updates to the same error, {tuning}", savings, PUBLISHED_SAVING)
        lines[ordinary] = outcome.runs[ordinary].curve()
        lines[ours] = [(to_updates(step), error) for step, error in outcome.runs[ours].curve()]
    ratios = speedups(outcome.seconds("ordinary, tuned"), outcome.seconds("MsANN, tuned"))
    axes = (ChartAxis(title="weight updates, in ordinary steps", log=True), ChartAxis(title="test error", log=True))
    by_tuning = fmean(outcome.steps("ordinary, untuned")) / fmean(outcome.steps("ordinary, tuned"))
    return Findings(
        basis="measured",
        headline=replace(saved["untuned"], note="in time, it is slower than ordinary training"),
        baseline=ratio("ordinary training with a tuned learning rate", by_tuning),
        others=[saved["tuned"]],
        tables=[*outcome.tables(), against_today("single", "time to the same error, both tuned", ratios)],
        plots=[LinePlot(recipe.title, *axes, lines, outcome.target)],
    )
