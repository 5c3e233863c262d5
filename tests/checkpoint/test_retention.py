"""Tests of which checkpoints a training keeps."""

import math

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.checkpoint.files import list_checkpoints
from geartrain.checkpoint.retention import Retention
from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.reports.loader import read_run
from tests.checkpoint.parts import make_checkpoint, saved_steps


class Counter(nn.Module):
    """Under `make_task`, its weight is the number of steps taken."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(1))

    def forward(self):
        return -self.weight.sum()


def make_task(scores, metric="score", **options):
    """Return a task whose metric after step n is `scores[n]`."""
    data = TensorDataset(torch.zeros(8))
    return gt.Task(
        model=Counter,
        train_data=data,
        eval_data=data,
        loss=lambda model, batch: model(),
        metrics=lambda model, batch: {metric: scores[round(model.weight.item())]},
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=1.0),
        **options,
    )


def train(task, out, steps, **options):
    return gt.train(task, steps=steps, workers=2, batch=4, out=out, resume=True, engine="simulated", **options)


def kept_steps(out):
    return [int(path.name.removeprefix("step-")) for path in list_checkpoints(out / "checkpoints")]


@pytest.mark.parametrize(("keep", "expected"), [(1, [5]), (3, [3, 4, 5])])
def test_the_last_checkpoints_are_kept(keep, expected, tmp_path):
    train(make_task([0] * 6), tmp_path, 5, checkpoint_every=1, keep_checkpoints=keep)
    assert kept_steps(tmp_path) == expected


@pytest.mark.extended
@pytest.mark.parametrize(("lower_is_better", "best"), [([], 2), (["score"], 3)])
def test_the_best_checkpoint_outlives_a_resume_and_becomes_a_model(lower_is_better, best, tmp_path):
    task = make_task([0, math.nan, 9, 1, 5, 9, 1, 5], lower_is_better=lower_is_better)
    options = {"keep_best": "score", "evaluate_every": 1, "keep_checkpoints": 1}
    train(task, tmp_path, 4, **options)
    result = train(task, tmp_path, 7, **options)
    assert kept_steps(tmp_path) == [best, 7]
    assert result.quality.best_step == read_run(tmp_path).quality.best_step == best
    assert result.best_model.weight.item() == best and result.model.weight.item() == 7
    assert load_file(result.best_model_folder / "model.safetensors")["weight"].item() == best


def test_the_last_step_competes_even_between_two_evaluations(tmp_path):
    assert train(make_task([0, 1, 2, 3]), tmp_path, 3, keep_best="score", evaluate_every=2).quality.best_step == 3


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"keep_best": "score"}, "evaluate_every"),
        ({"keep_best": "scoer", "evaluate_every": 1}, "keep_best"),
        ({"keep_best": "loss", "evaluate_every": 1, "checkpoint_every": 0}, "checkpoint_every"),
        ({"keep_checkpoints": 0}, "keep_checkpoints"),
    ],
)
def test_invalid_retention_is_rejected_before_training(options, named, tmp_path):
    with pytest.raises(ConfigurationError) as error:
        train(make_task([0, 0]), tmp_path, 1, **options)
    assert named in [option.name for option in error.value.options if isinstance(option, Option)]
    assert not (tmp_path / "checkpoints").exists()


@pytest.mark.extended
def test_a_resume_keeps_the_best_model_without_being_told_again(tmp_path):
    task = make_task([0, 9, 1, 2, 3])
    train(task, tmp_path, 2, keep_best="score", evaluate_every=1)
    for steps in (3, 4):
        assert train(task, tmp_path, steps).best_model.weight.item() == 1


def test_a_better_model_that_was_not_kept_is_noted(tmp_path):
    task = make_task([0, 77, 1, 2])
    train(task, tmp_path, 2, evaluate_every=1)
    result = train(task, tmp_path, 3, keep_best="score", evaluate_every=1)
    assert result.quality.best_step == 3
    assert any(note.endswith("score 77") for note in result.notes)


@pytest.mark.parametrize(("name", "best"), [("test_loss", 1), ("val/MSE", 1), ("neg_mse", 2), ("gloss", 2)])
def test_the_last_word_of_a_metric_gives_its_direction(name, best, tmp_path):
    task = make_task([0, 1, 2], metric=name)
    assert train(task, tmp_path, 2, keep_best=name, evaluate_every=1).quality.best_step == best


@pytest.mark.parametrize(("options", "expected"), [({}, [3, 4]), ({"last": 1}, [4]), ({"last": 5}, [1, 2, 3, 4])])
def test_checkpoints_before_the_last_ones_are_removed(options, expected, tmp_path):
    for step in (1, 2, 3, 4):
        make_checkpoint(tmp_path, step, metrics={"score": -step})
    Retention(**options).remove_others(tmp_path)
    assert saved_steps(tmp_path) == expected


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"best_metric": "score"}, [1, 3, 7]),
        ({"best_metric": "score", "lower_is_better": True}, [1, 4, 7]),
        ({"best_metric": "other"}, [1, 7]),
    ],
)
def test_earliest_of_the_best_is_kept_past_damaged_and_unevaluated_checkpoints(options, expected, tmp_path):
    for step, score in enumerate([99, None, 9, 0, 9, 0, 5], start=1):
        make_checkpoint(tmp_path, step, metrics={} if score is None else {"score": score})
    (tmp_path / "step-00000001" / "checkpoint.json").unlink()
    Retention(last=1, **options).remove_others(tmp_path)
    assert saved_steps(tmp_path) == expected


@pytest.mark.parametrize(
    ("states", "expected"),
    [
        ("ok ok exploded exploded", [2, 4]),
        ("ok exploded ok ok", [4]),
        ("ok exploded ok exploded", [3, 4]),
        ("exploded exploded", [2]),
        ("ok damaged exploded", [1, 2, 3]),
        ("ok damaged", [1, 2]),
    ],
)
def test_last_checkpoint_before_an_explosion_is_kept_until_the_loss_recovers(states, expected, tmp_path):
    for step, state in enumerate(states.split(), start=1):
        path = make_checkpoint(tmp_path, step, **{"loss_exploded": True} if state == "exploded" else {})
        if state == "damaged":
            (path / "checkpoint.json").unlink()
    Retention(last=1).remove_others(tmp_path)
    assert saved_steps(tmp_path) == expected
