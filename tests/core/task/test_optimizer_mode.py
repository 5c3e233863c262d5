"""Schedule-free optimizers against plain loops that call `train()` and `eval()` themselves."""

import copy

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.checkpoint.dcp import read_model_state
from geartrain.common.errors import StrategyError, TaskError

schedulefree = pytest.importorskip("schedulefree")

INPUTS = torch.randn(48, 4, generator=torch.Generator().manual_seed(0))
BATCHES = INPUTS.split(8)
SIMULATED = {"workers": 2, "batch": 8, "engine": "simulated", "cluster": "ethernet-10g"}


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 2))


def make_optimizer(model):
    optimizer = schedulefree.AdamWScheduleFree(model.parameters(), lr=0.1, betas=(0.5, 0.99))
    optimizer.update_scope = "element"
    return optimizer


def loss(model, batch):
    return (model(batch[0]) - batch[0][:, :2]).square().mean()


def make_task(**parts):
    data = TensorDataset(INPUTS)
    return gt.Task(
        model=make_model,
        train_data=data,
        eval_data=data,
        loss=loss,
        metrics=lambda model, batch: {"error": loss(model, batch)},
        optimizer=make_optimizer,
        shuffle=False,
        **parts,
    )


def mean_weights(models):
    states = [model.state_dict() for model in models]
    return {name: torch.stack([state[name] for state in states]).mean(0) for name in states[0]}


def plain_loop(steps, replicas=1, period=2):
    """Return the mean of the replicas in evaluation mode. They average their weights after each period."""
    models = [make_model() for _ in range(replicas)]
    optimizers = [make_optimizer(model) for model in models]
    for step, batch in enumerate(BATCHES[:steps], start=1):
        for model, optimizer, part in zip(models, optimizers, batch.chunk(replicas), strict=True):
            optimizer.train()
            optimizer.zero_grad()
            loss(model, [part]).backward()
            optimizer.step()
        if step % period == 0:
            mean = mean_weights(models)
            for model in models:
                model.load_state_dict(mean)
    for optimizer in optimizers:
        optimizer.eval()
    result = copy.deepcopy(models[0])
    result.load_state_dict(mean_weights(models))
    return result


@pytest.mark.extended
@pytest.mark.parametrize(
    ("strategy", "replicas"), [("ddp", 1), ("fsdp", 1), ("pipeline", 1), ("local_sgd:period=2", 2)]
)
def test_evaluations_checkpoints_and_result_are_in_eval_mode(strategy, replicas, tmp_path):
    options = {"strategy": strategy, "evaluate_every": 2, "checkpoint_every": 3, **SIMULATED}
    first = gt.train(make_task(), steps=4, out=tmp_path, **options)
    saved = read_model_state(tmp_path / "checkpoints" / "step-00000003")
    torch.testing.assert_close(saved, dict(plain_loop(3, replicas).state_dict()))
    torch.testing.assert_close(first.model.state_dict(), plain_loop(4, replicas).state_dict())

    resumed = gt.train(make_task(), steps=6, out=tmp_path, resume=True, **options)
    torch.testing.assert_close(resumed.model.state_dict(), plain_loop(6, replicas).state_dict())
    assert not resumed.warnings
    for steps in (2, 4, 6):
        expected = loss(plain_loop(steps, replicas), [INPUTS]).item()
        assert resumed.quality.evaluations[steps]["error"] == pytest.approx(expected, rel=1e-5)


@pytest.mark.extended
def test_resumes_with_another_layout(tmp_path):
    gt.train(make_task(), strategy="fsdp", steps=3, out=tmp_path, checkpoint_every=3, **SIMULATED)
    resumed = gt.train(make_task(), strategy="ddp", steps=6, out=tmp_path, resume=True, **SIMULATED)
    assert resumed.resumed_from == 3
    torch.testing.assert_close(resumed.model.state_dict(), plain_loop(6).state_dict())


def test_evaluating_changes_no_bit_of_the_training():
    often = gt.train(make_task(), strategy="ddp", steps=4, evaluate_every=1, **SIMULATED)
    once = gt.train(make_task(), strategy="ddp", steps=4, **SIMULATED)
    torch.testing.assert_close(often.model.state_dict(), once.model.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("strategy", ["parameter_server", "peer_to_peer"])
def test_strategy_that_would_miss_the_mode_refuses(strategy):
    with pytest.raises(StrategyError, match=r"eval\(\)"):
        gt.train(make_task(), strategy=strategy, steps=2, **SIMULATED)


def test_moving_average_is_refused():
    with pytest.raises(TaskError, match="ema_decay"):
        gt.train(make_task(ema_decay=0.9), steps=2, **SIMULATED)
