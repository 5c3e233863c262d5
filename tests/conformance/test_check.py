"""Tests that `check` accepts correct tasks and strategies, and locates planted mistakes."""

import itertools
import json
from dataclasses import dataclass, replace

import pytest
import torch
import torch.distributed as dist
from torch import nn

import geartrain as gt
from geartrain.cli.main import main
from geartrain.compare.conformance.checks import ConformanceSuite
from geartrain.compare.conformance.claims import Claims, Equivalence
from geartrain.core.strategy_api import StepHooks, Strategy
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.descriptions import describes
from geartrain.simulator.prediction.simulated_cost import NON_PERIODIC_TRAFFIC_WARNING
from geartrain.simulator.runs.arguments import resolve_cluster
from tests.core.task.parts import INPUTS, LABELS, make_task, network


class ForgetfulHooks(StepHooks):
    """Stops averaging the last gradient in step 4, and does not save its step counter."""

    def __init__(self, ctx, loop):
        self.ctx, self.parameters, self.count = ctx, list(loop.model.parameters()), 0

    def after_backward(self):
        for parameter in self.parameters[: -1 if self.count >= 4 else None]:
            dist.all_reduce(parameter.grad.div_(self.ctx.num_workers), group=self.ctx.workers)
        self.count += 1


@dataclass(frozen=True, kw_only=True)
class Forgetful(Strategy):
    name, paper = "forgetful", gt.DDP.paper

    def attach(self, ctx, loop):
        return ForgetfulHooks(ctx, loop)


@describes(Forgetful)
class ForgetfulCostModel(CostModel):
    def step_cost(self, *args):
        return CostModel.of(gt.DDP()).step_cost(*args)  # one bucket instead of one message per tensor


@describes(Forgetful)
class ForgetfulClaims(Claims):
    def equivalences(self):
        return [Equivalence(self.strategy, "close", gt.DDP())]


@pytest.mark.extended
def test_every_check_finds_its_planted_mistake():
    report = gt.check_strategies(make_task(), strategies=Forgetful())
    assert not report and {o.check: (o.status, o.step, o.parameter) for o in report.outcomes} == {
        "single_process": ("differs", 4, "2.bias"),
        "resume": ("differs", 4, "2.bias"),
        "bytes": ("differs", None, None),
        "equivalence": ("differs", 4, "2.bias"),
    }
    assert "The task passes with ddp" in report.outcomes[0].message


@dataclass(frozen=True, kw_only=True)
class Isolated(Strategy):
    """Communicates, but never applies the result."""

    name = "isolated"
    paper = gt.DDP.paper
    effect = "local"

    def attach(self, ctx, loop):
        hooks = StepHooks()
        hooks.after_step = lambda: dist.all_reduce(next(loop.model.parameters()).detach().clone(), group=ctx.workers)
        return hooks


@describes(Isolated)
class IsolatedClaims(Claims):
    matches_single_process = False


def test_workers_that_train_alone_are_found():
    report = gt.check_strategies(make_task(), strategies=[Isolated(), "local_sgd:period=2"], steps=2)
    assert [o.status for o in report.outcomes if o.check == "communication"] == ["differs", "passed"]


@dataclass(frozen=True, kw_only=True)
class RarelyBroken(Strategy):
    """Raises at the end of its second period, after a warm-up."""

    name = "rarely_broken"
    paper = gt.DDP.paper
    effect = "local"

    period: int = 40
    warmup: int = 0

    @property
    def steps_per_period(self):
        return self.period

    @property
    def profiling_steps(self):
        return self.warmup

    def attach(self, ctx, loop):
        steps = itertools.count(1)

        def after_step():
            assert next(steps) < self.warmup + 2 * self.period

        hooks = StepHooks()
        hooks.after_step = after_step
        return hooks


@pytest.mark.parametrize(
    ("strategy", "workers"),
    [
        (RarelyBroken(), 2),
        (RarelyBroken(period=2, warmup=20), 1),  # the check of communication is skipped
        (RarelyBroken(period=10**6), 2),
    ],
    ids=str,
)
def test_no_strategy_passes_before_two_periods(strategy, workers):
    assert gt.check_strategies(make_task(), strategies=strategy, workers=workers).status == "failed"


@dataclass(frozen=True, kw_only=True)
class Combines(Strategy):
    """Combines the replicas, or their updates, every few steps. It claims nothing."""

    name = "combines"
    paper = gt.DDP.paper
    effect = "local"

    what: str = "weights"
    divisions: int = 1
    period: int = 2

    @property
    def steps_per_period(self):
        return self.period

    def attach(self, ctx, loop):
        return CombiningHooks(self, ctx, list(loop.model.parameters()))


class CombiningHooks(StepHooks):
    saved = ("count", "anchors")

    def __init__(self, options, ctx, parameters):
        self.options, self.ctx, self.parameters, self.count = options, ctx, parameters, 0
        self.anchors = [parameter.detach().clone() for parameter in parameters]

    @torch.no_grad()
    def after_step(self):
        self.count += 1
        if self.count % self.options.period or self.ctx.num_workers == 1:
            return
        for parameter, anchor in zip(self.parameters, self.anchors, strict=True):
            base = anchor if self.options.what == "updates" else 0
            total = parameter - base
            dist.all_reduce(total, group=self.ctx.workers)
            anchor.copy_(parameter.copy_(base + total / self.ctx.num_workers**self.options.divisions))


@pytest.mark.parametrize(
    ("strategy", "workers", "problem"),
    [
        (Combines(divisions=0), 2, "sums its workers"),
        (Combines(what="updates", divisions=0), 2, "sums its workers"),
        (Combines(what="updates", divisions=0, period=1), 3, "sums its workers"),
        (Combines(what="updates", divisions=0, period=20), 1, "sums its workers"),
        (Combines(what="updates", divisions=2, period=3), 2, "divides by their number twice"),
    ],
    ids=str,
)
@pytest.mark.parametrize("optimizer", [torch.optim.SGD, pytest.param(torch.optim.Adam, marks=pytest.mark.extended)])
def test_sum_in_place_of_the_mean_is_found_without_claims(strategy, workers, problem, optimizer):
    task = make_task(optimizer=lambda model: optimizer(model.parameters(), lr=0.05))
    report = gt.check_strategies(task, strategies=strategy, workers=workers, steps=2)
    (outcome,) = [outcome for outcome in report.outcomes if outcome.status == "differs"]
    assert not report and outcome.check == "averaging" and problem in outcome.message


@dataclass(frozen=True, kw_only=True)
class SumsGradients(Strategy):
    name, paper = "sums_gradients", gt.DDP.paper

    def attach(self, ctx, loop):
        class Hooks(StepHooks):
            def after_backward(self):
                for parameter in loop.model.parameters():
                    dist.all_reduce(parameter.grad, group=ctx.workers)

        return Hooks()


@pytest.mark.parametrize("optimizer", [torch.optim.SGD, torch.optim.AdamW])
def test_sum_of_gradients_is_named_even_if_the_optimizer_hides_it(optimizer):
    task = make_task(optimizer=lambda model: optimizer(model.parameters(), lr=0.05))
    report = gt.check_strategies(task, strategies=SumsGradients(), workers=2, steps=2)
    assert not report and any("sums its workers" in outcome.message for outcome in report.outcomes)
    assert gt.check_strategies(task, strategies="ddp", workers=2, steps=2)


def test_command_fails_for_what_it_has_not_verified(capsys):
    with pytest.raises(SystemExit, match="1"):
        main(["check", "--task", "digits", "--strategies", f"{__file__}:Combines", "--steps", "2"])
    output = capsys.readouterr().out
    assert output.startswith("Not verified") and "differs" not in output


@pytest.mark.extended
def test_report_says_if_no_check_covers_the_update_rule():
    @dataclass(frozen=True, kw_only=True)
    class Unverified(gt.LocalSGD):
        name = "unverified"

    # The claims that it inherits pass, but run only its base class.
    report = gt.check_strategies(make_task(), strategies=[Unverified(period=2), "ddp", "powersgd"], steps=2)
    assert not report and report.status == "unverified"
    assert report.as_json()["unverified"] == ["unverified:period=2"] and "NOT verified" in str(report)


@pytest.mark.extended
def test_dropout_random_data_autocast_and_amplified_rounding_are_not_differences():
    task = make_task(
        model=lambda: network(nn.BatchNorm1d(8), nn.Dropout()),  # the first bias has a gradient of rounding errors
        train_data=range(40),
        collate_fn=lambda indices: (INPUTS[indices] + torch.randn(len(indices), 4), LABELS[indices]),
        optimizer=lambda model: torch.optim.Adam(model.parameters()),
        autocast=torch.bfloat16,
        sync_batch_norm=True,
    )
    report = gt.check_strategies(task)
    assert report and [outcome.status for outcome in report.outcomes[:2]] == ["passed", "passed"]
    assert "dropout off" in report.notes[0]


def test_asynchronous_gear_keeps_its_equivalence_with_a_schedule():
    task = make_task(lr_scheduler=lambda optimizer: torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5))
    assert gt.check_strategies(task, strategies="gear", steps=2)


def test_comparison_without_updates_is_skipped():
    task = make_task(optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.0))
    report = gt.check_strategies(task, steps=2)
    assert (report.outcomes[0].status, report.status) == ("skipped", "unverified")


@pytest.mark.parametrize(
    ("changes", "code", "status", "step"),
    [
        ("", 0, "passed", None),
        ("loss=lambda model, batch: model(batch[0]).square().sum().sqrt()", 1, "differs", 0),
        ("loss=lambda model, batch: cross_entropy(model, batch) + 0 // (len(batch[0]) - 8)", 1, "failed", None),
    ],
)
def test_command_distinguishes_a_difference_from_a_failed_run(changes, code, status, step, workdir, capsys):
    (workdir / "mine.py").write_text(f"from tests.core.task.parts import *\ntask = make_task({changes})")
    with pytest.raises(SystemExit) as ended:
        main(["check", "--task", "mine.py:task", "--steps", "2", "--json"])
    printed = json.loads(capsys.readouterr().out)
    assert (ended.value.code or 0, printed["status"], printed["checks"][0]["step"]) == (code, status, step)


class StaggeredHooks(StepHooks):
    """Sends 1,000 bytes every fourth step, from the eighth on, as if two fragments took turns."""

    def __init__(self, ctx):
        self.ctx, self.count = ctx, 0

    def after_step(self):
        self.count += 1
        if self.count >= 8 and self.count % 4 == 0:
            dist.all_reduce(torch.zeros(250, device=self.ctx.device), group=self.ctx.workers)


@dataclass(frozen=True, kw_only=True)
class Staggered(Strategy):
    name, paper, effect = "staggered", gt.DDP.paper, "local"
    period: int = 8

    @property
    def steps_per_period(self):
        return self.period

    def attach(self, ctx, loop):
        return StaggeredHooks(ctx)


@pytest.mark.parametrize("simulate", [False, True])
def test_prediction_skips_the_first_cycle_and_warns_if_cycles_differ(simulate):
    run = gt.Run(task=make_task(), cluster="ethernet-1g", strategy=Staggered(), workers=2)
    prediction = run.predict(simulate=simulate)
    assert prediction.bytes_per_rank == 250 and NON_PERIODIC_TRAFFIC_WARNING not in prediction.notes
    assert NON_PERIODIC_TRAFFIC_WARNING in replace(run, strategy=Staggered(period=3)).predict(simulate=simulate).notes


class ShiftedLogits(nn.Module):
    """Adds a scalar before a softmax, as additive attention does. Its gradient is nothing but rounding errors."""

    def __init__(self):
        super().__init__()
        self.network = network()
        self.shift = nn.Parameter(torch.zeros(1))

    def forward(self, inputs):
        return self.network(inputs) + self.shift


@pytest.mark.extended
def test_rounding_noise_that_adam_amplifies_in_a_scalar_is_no_difference():
    task = make_task(model=ShiftedLogits, optimizer=lambda model: torch.optim.Adam(model.parameters(), lr=0.003))
    statuses = []
    for seed in range(50):
        suite = ConformanceSuite(
            task=task, cluster=resolve_cluster("ethernet-10g"), workers=2, batch=16, steps=4, seed=seed
        )
        statuses.append(suite.check_matches_single_process(gt.DDP()).status)
    assert statuses == ["passed"] * 50


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(3))
def test_a_mistake_in_a_scalar_is_not_taken_for_noise(seed):
    def model():
        return nn.Sequential(network(), nn.PReLU())  # The last parameter has one element.

    task = make_task(model=model, optimizer=lambda model: torch.optim.Adam(model.parameters(), lr=0.003))
    cluster = resolve_cluster("ethernet-10g")
    # Adam hardly reacts to a single wrong gradient, so the mistake lasts for four steps.
    suite = ConformanceSuite(task=task, cluster=cluster, workers=2, batch=16, steps=8, seed=seed)
    outcome = suite.check_matches_single_process(Forgetful())
    assert (outcome.status, outcome.parameter) == ("differs", "1.weight")
