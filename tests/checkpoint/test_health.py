"""Tests that weights and optimizer state that are not finite never replace a checkpoint."""

import math
import shutil

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.checkpoint.files import list_checkpoints
from geartrain.checkpoint.health import HealthCheck, has_exploded
from geartrain.common.errors import NonFiniteLossError, RunError


def train(out, strategy, gradient):
    """Train a model whose last embedding row gets `gradient` in step 3, and is never used again."""
    tokens = torch.zeros(32, dtype=torch.long)
    tokens[11] = 3

    def loss(model, batch):
        output = model(batch[0])
        is_rare = batch[0][:, None] == 3
        if output.requires_grad:
            output.register_hook(lambda grad: torch.where(is_rare, gradient, grad))
        return output.square().mean()

    task = gt.Task(
        model=Table,
        train_data=TensorDataset(tokens),
        shuffle=False,
        loss=loss,
        optimizer=lambda model: torch.optim.Adam(model.parameters(), lr=0.01),
    )
    return gt.train(
        task,
        strategy=strategy,
        workers=2,
        steps=8,
        batch=4,
        checkpoint_every=2,
        out=out,
        resume=True,
        engine="simulated",
    )


class Table(nn.Module):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(4, 2)
        self.register_buffer("mask", torch.tensor(-math.inf))

    def forward(self, tokens):
        return self.table(tokens)


# A gradient of 1e30 overflows only Adam's second moment. The weights stay finite.
@pytest.mark.extended
@pytest.mark.parametrize(
    ("strategy", "gradient"), [("ddp", math.nan), ("fsdp", math.nan), ("diloco", math.nan), ("ps", 1e30)]
)
def test_a_diverged_run_keeps_its_healthy_checkpoint_and_resumes(strategy, gradient, tmp_path):
    with pytest.raises(NonFiniteLossError) as caught:
        train(tmp_path, strategy, gradient)
    assert caught.value.step == 3
    assert [path.name for path in list_checkpoints(tmp_path / "checkpoints")] == ["step-00000002"]
    result = train(tmp_path, strategy, 0.0)
    assert result.resumed_from == 2
    assert result.model.table.weight.isfinite().all()


def test_infinity_is_allowed_only_if_the_model_starts_with_it():
    def masked():
        model = nn.Linear(2, 2)
        model.bias.data[0] = -math.inf
        return model

    model = masked()
    state = {"model": model.state_dict()}
    assert HealthCheck(masked).worker_problem(state, model) is None
    assert "bias" in HealthCheck(lambda: nn.Linear(2, 2)).worker_problem(state, model)
    model.weight.data[0] = math.nan
    assert "weight" in HealthCheck(masked).worker_problem(state, model)


def train_regression(model, lr, *, after_step=None, autocast=None, steps=12, **options):
    task = gt.Task(
        model=model,
        train_data=TensorDataset(torch.randn(8, 4, generator=torch.Generator().manual_seed(0))),
        loss=lambda model, batch: (model(batch[0]) - batch[0]).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=lr),
        after_step=after_step,
        autocast=autocast,
    )
    return gt.train(task, workers=2, batch=8, steps=steps, engine="simulated", cluster="ethernet-10g", **options)


def two_layers():
    return nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))


@pytest.mark.extended
def test_checkpoints_with_an_exploded_loss_do_not_replace_the_last_healthy_one(tmp_path):
    options = {"out": tmp_path, "resume": True, "checkpoint_every": 1, "keep_checkpoints": 1}
    with pytest.raises(NonFiniteLossError) as caught:
        train_regression(two_layers, 5.0, **options)
    healthy, exploded = list_checkpoints(tmp_path / "checkpoints")
    assert healthy.name in str(caught.value)
    shutil.rmtree(exploded)
    result = train_regression(two_layers, 0.001, **options)
    assert result.resumed_from and math.isfinite(result.final_loss)


def test_running_statistics_with_nan_are_neither_saved_nor_returned(tmp_path):
    def model():
        return nn.BatchNorm1d(4)

    def spoil(model, step):
        if step == 2:
            model.running_var.fill_(math.nan)

    with pytest.raises(NonFiniteLossError):
        train_regression(model, 0.1, after_step=spoil, out=tmp_path, checkpoint_every=1, keep_checkpoints=1)
    assert [path.name for path in list_checkpoints(tmp_path / "checkpoints")] == ["step-00000002"]
    with pytest.raises(RunError):
        train_regression(model, 0.1, after_step=spoil)


@pytest.mark.parametrize(("before", "after"), [(None, torch.float16), (torch.float16, None)])
def test_a_resume_with_another_precision_is_noted(before, after, tmp_path):
    train_regression(two_layers, 0.1, steps=2, out=tmp_path, autocast=before)
    result = train_regression(two_layers, 0.1, steps=3, out=tmp_path, resume=True, autocast=after)
    assert any("autocast" in note for note in result.notes)


@pytest.mark.parametrize(("strategy", "steps", "is_noted"), [("ddp", 3, True), ("fsdp", 3, True), ("ddp", 30, False)])
def test_result_says_if_float16_skipped_most_updates(strategy, steps, is_noted):
    task = gt.Task(
        model=lambda: torch.nn.Linear(2, 1),
        train_data=torch.utils.data.TensorDataset(torch.ones(2, 2)),
        loss=lambda model, batch: 100 * model(batch[0]).float().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=1e-4),
        autocast=torch.float16,
    )
    options = {"workers": 2, "batch": 2, "engine": "simulated", "cluster": "ethernet-10g"}
    result = gt.train(task, strategy=strategy, steps=steps, **options)
    assert torch.equal(result.model.weight, task.build_model(0).weight) == is_noted
    assert any("float16" in note for note in result.notes) == is_noted


@pytest.mark.parametrize(
    ("losses", "expected"),
    [
        ([], False),
        ([2, 20], False),
        ([2, 1, 20.5], True),
        ([2, 100, 3], False),
        ([None, 0, 2, 21], True),
        ([0, 0], False),
        ([2, 100, None], False),
        ([-2, 19], False),
        ([-2, 21], True),
        ([2, -100], False),
    ],
)
def test_loss_has_exploded_if_it_ends_above_ten_times_its_start(losses, expected):
    assert has_exploded(losses) == expected


NAN = torch.tensor([1, math.nan])
ADAM = {"param_groups": [], "state": {"weight": {"step": 1, "exp_avg": torch.ones(2), "exp_avg_sq": NAN}}}


@pytest.mark.parametrize(
    ("state", "is_healthy"),
    [
        ({"model": {"0.weight": torch.full((2,), 3e38)}}, True),  # only its sum overflows
        ({"model": {"0.weight": torch.ones(2), "0.bias": NAN}}, False),
        ({"model": {"0.weight": torch.tensor([1, -math.inf])}}, False),
        ({"model": {"0.weight": NAN.to_sparse()}}, False),
        ({"model": {"0.weight": NAN.to(torch.float8_e4m3fn)}}, False),
        ({"model": {"0.weight": torch.ones(2).to(torch.float8_e4m3fn)}}, True),
        ({"model": {"0.weight": torch.full((2,), 1e300, dtype=torch.float64)}}, True),
        ({"model": {"0.running_mean": NAN}}, False),
        ({"model": {"0.mask": NAN, "0.same_mask": NAN, "0._extra_state": NAN}}, True),
        ({"hooks": {"residual": NAN, "state": {"a": {"b": NAN}}, "other": {"param_groups": []}}}, True),
        ({"optimizer": ADAM}, False),
        ({"hooks": {"outer": [None, (ADAM,)]}}, False),
    ],
)
def test_weights_statistics_and_optimizers_are_checked_but_not_masks_or_gradients(state, is_healthy):
    model = nn.Sequential(nn.BatchNorm1d(2), nn.Linear(1, 1, device="meta"))
    model[0].register_buffer("mask", torch.ones(2))
    model[0].register_buffer("same_mask", model[0].mask)
    assert (HealthCheck(lambda: model).worker_problem(state, model) is None) == is_healthy


@pytest.mark.parametrize(
    ("state", "is_healthy"),
    [({"steps": 1, "weights": torch.ones(2)}, True), ({"weights": NAN}, False), ({"optimizer": ADAM}, False)],
)
def test_weights_and_optimizer_of_a_server_are_checked(state, is_healthy):
    assert (HealthCheck(two_layers).service_problem(state) is None) == is_healthy
