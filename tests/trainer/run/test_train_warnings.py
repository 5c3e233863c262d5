"""The first line of a training has warnings exactly if the model is not what the task describes."""

from functools import partial

import pytest
import torch
from torch import nn

import geartrain as gt
from geartrain.common.errors import StrategyError
from geartrain.compare.conformance.preflight import RESUME_WARNING, UNREPEATABLE_WARNING
from geartrain.trainer.run.learning import loss_warnings
from tests.core.task.parts import cross_entropy, make_task, network

train = partial(gt.train, workers=2, batch=8, steps=4, engine="simulated", cluster="ethernet-10g")


class WarmingUp(nn.Linear):
    def __init__(self):
        super().__init__(4, 2)
        self.calls = 0

    def forward(self, inputs):
        self.calls += 1
        return super().forward(inputs) * self.calls


class WarmingUpWithState(WarmingUp):
    def get_extra_state(self):
        return torch.tensor(self.calls)

    def set_extra_state(self, state):
        self.calls = int(state)


class CountingSGD(torch.optim.SGD):
    update_scope = "element"

    def __init__(self, parameters):
        super().__init__(parameters)
        self.calls = 0

    def step(self):
        self.calls += 1
        self.param_groups[0]["lr"] = 0.1 * self.calls
        super().step()


@pytest.mark.preflight
@pytest.mark.parametrize(
    ("changes", "lost"),
    [
        ({"model": WarmingUp}, ["weight"]),
        ({"model": WarmingUpWithState}, []),
        ({"optimizer": lambda model: CountingSGD(model.parameters())}, ["0.weight"]),
    ],
)
def test_resumed_run_equals_an_uninterrupted_one_or_warns(changes, lost, tmp_path):
    task = make_task(**changes)
    uninterrupted = train(task, strategy="fsdp", workers=1)
    assert uninterrupted.warnings == ()
    for steps in (2, 4):
        resumed = train(task, strategy="fsdp", workers=1, steps=steps, out=tmp_path, resume=True)
    assert resumed.warnings == tuple(RESUME_WARNING.format(name) for name in lost)
    assert (resumed.quality.losses != uninterrupted.quality.losses) == bool(lost)
    assert (resumed.headline() != uninterrupted.headline()) == bool(lost)


@pytest.mark.preflight
@pytest.mark.parametrize("decay", [0.0, 0.5])
def test_teacher_outside_the_model_warns_only_if_it_changes(decay):
    teacher = network()

    def update(model, step):
        teacher[0].bias.data.mul_(1 - decay)

    def loss(model, batch):
        return cross_entropy(model, batch) * teacher[0].bias.detach().square().mean()

    result = train(make_task(loss=loss, after_step=update), strategy="zero1")
    assert result.warnings == (UNREPEATABLE_WARNING,) * (decay > 0)


@pytest.mark.parametrize(("decay_steps", "num_warnings"), [(2, 1), (4, 0)])
def test_steps_after_the_end_of_the_schedule_warn(decay_steps, num_warnings):
    schedule = partial(torch.optim.lr_scheduler.PolynomialLR, total_iters=decay_steps)
    assert len(train(make_task(lr_scheduler=schedule)).warnings) == num_warnings


@pytest.mark.parametrize(("count", "num_warnings"), [(0, 2), (4, 0)])
def test_steps_without_items_warn(count, num_warnings):
    result = train(make_task(loss=lambda model, batch: (cross_entropy(model, batch), count)), workers=1)
    assert len(result.as_json()["warnings"]) == num_warnings


@pytest.mark.parametrize(
    ("losses", "evaluation_loss", "warns"),
    [
        ([1, 50, 4e3, 4e5], None, True),
        ([-5, 80, 4e3, 4e5], None, True),
        ([2.5] + [8] * 20, None, True),
        ([0, 0, 0], None, True),
        ([5, 3, 1], 210, True),
        ([5, 3, 1], float("nan"), True),
        ([5, 3, 1, 600], 4, False),  # an outlier
        ([5, 90, 90, 90, 4], 4, False),  # it has recovered
        ([5, 0.001], 6, False),  # it overfits
        ([-1] + [-50] * 20, -50, False),
    ],
)
def test_loss_warns_if_it_ends_far_above_its_start(losses, evaluation_loss, warns):
    assert bool(loss_warnings(dict(enumerate(losses, 1)), evaluation_loss)) == warns


def test_loss_that_exploded_before_a_resume_warns(tmp_path):
    task = make_task(
        model=lambda: nn.Linear(4, 1),
        loss=lambda model, batch: model(batch[0]).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=5),
    )
    for steps in (4, 5):
        result = train(task, workers=1, steps=steps, out=tmp_path, resume=True)
    assert result.final_loss > 1000 * result.quality.losses[1]
    assert len(result.warnings) == 1


@pytest.mark.parametrize(("dtype", "num_warnings"), [(torch.bfloat16, 1), (torch.float32, 0)])
def test_updates_that_are_rounded_away_warn(dtype, num_warnings):
    task = make_task(
        model=lambda: nn.Linear(4, 256, dtype=dtype),
        loss=lambda model, batch: model(batch[0].to(dtype)).float().square().mean(),
        optimizer=lambda model: torch.optim.Adam(model.parameters(), lr=5e-5),
    )
    assert len(train(task, workers=1).warnings) == num_warnings


@pytest.mark.parametrize(("first_optimized", "num_warnings"), [(0, 1), (1, 0)])
def test_detached_backbone_warns_only_if_the_optimizer_holds_it(first_optimized, num_warnings):
    task = make_task(
        model=lambda: nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 1)),
        loss=lambda model, batch: model[1](model[0](batch[0]).detach()).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model[first_optimized:].parameters(), lr=0.01),
    )
    assert len(train(task, workers=1).warnings) == num_warnings


def test_lbfgs_is_refused_before_its_step_is_timed():
    with pytest.raises(StrategyError):
        train(make_task(optimizer=lambda model: torch.optim.LBFGS(model.parameters())), cluster="local")


@pytest.mark.parametrize(("activation", "num_warnings"), [(torch.round, 1), (torch.tanh, 0)])
def test_weights_that_only_decay_warn(activation, num_warnings):
    task = make_task(
        loss=lambda model, batch: (activation(model(batch[0])) - 3).square().mean(),
        optimizer=lambda model: torch.optim.AdamW(model.parameters(), lr=1e-6, weight_decay=1),
    )
    assert len(train(task, workers=1).warnings) == num_warnings


def test_merged_model_that_cannot_be_judged_warns():
    def loss(model, batch):
        assert model.training
        return model(batch).square().mean()

    task = gt.Task(
        model=lambda: nn.Linear(4, 1),
        train_data=list(torch.linspace(-1, 1, 128).view(32, 4)),
        loss=loss,
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
    )
    result = train(task, strategy="diloco:outer_lr=10")
    assert (result.steps, result.quality.metric, len(result.warnings)) == (4, None, 1)


def test_merged_model_is_judged_without_evaluation_data():
    inputs = torch.linspace(-1, 1, 128).view(32, 4)
    task = gt.Task(
        model=lambda: nn.Linear(4, 1),
        train_data=list(inputs),
        loss=lambda model, batch: model(batch).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
    )
    result = train(task, strategy="diloco:outer_lr=10")
    assert result.final_loss < result.quality.losses[1]
    assert result.quality.metric == pytest.approx(result.model(inputs).square().mean().item())
    assert len(result.warnings) == 1


@pytest.mark.parametrize(("lr", "steps", "num_warnings"), [(1e-3, 20, 0), (1e-7, 20, 1), (5, 2, 1)])
def test_rising_loss_warns_unless_only_the_samples_became_harder(lr, steps, num_warnings):
    inputs = torch.ones(160, 1)
    inputs[-16:] = 5
    task = gt.Task(
        model=lambda: nn.Linear(1, 1),
        train_data=list(inputs),
        shuffle=False,
        loss=lambda model, batch: (model(batch) - 5 * batch).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=lr),
    )
    result = train(task, workers=1, steps=steps)
    assert result.final_loss > 10 * result.quality.losses[1]
    assert len(result.warnings) == num_warnings


@pytest.mark.parametrize(("period", "is_undone"), [(4, False), (8, True)])
def test_constraint_that_the_last_outer_step_undoes_warns(period, is_undone):
    task = make_task(after_step=lambda model, step: model[0].weight[0].zero_())
    result = train(task, strategy=f"diloco:period={period}")
    assert bool(result.model[0].weight[0].any()) == is_undone
    assert bool(result.warnings) == is_undone


@pytest.mark.parametrize(("strategy", "num_warnings"), [("ddp", 0), ("fsdp", 1)])
def test_tie_through_data_warns_if_it_is_lost(strategy, num_warnings):
    def tied():
        model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
        model[1].weight.data = model[0].weight.data
        return model

    assert len(train(make_task(model=tied), strategy=strategy).warnings) == num_warnings


def test_fsdp_refuses_a_parameter_without_elements():
    def with_empty_parameter():
        model = nn.Linear(4, 4)
        model.marker = nn.Parameter(torch.empty(0))
        return model

    with pytest.raises(StrategyError, match="marker"):
        train(make_task(model=with_empty_parameter), strategy="fsdp")


def test_penalty_on_weights_whose_update_is_pending_is_refused():
    task = make_task(loss=lambda model, batch: model[0].weight.square().sum() + cross_entropy(model, batch))
    with pytest.raises(StrategyError):
        train(task, strategy="dear")
