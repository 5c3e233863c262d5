"""Tests `train --config`, the config file that each run writes, and `--epochs`."""

import json
import tomllib

import pytest
import torch
from torch.utils.data import IterableDataset, TensorDataset
from typer.main import get_command

import geartrain as gt
from geartrain.cli.app import app
from geartrain.cli.config_file import expand_config_file
from geartrain.common.errors import ConfigurationError, TaskError
from tests.cli.calls import named_options, rejection, run_cli

SIMULATED = {"engine": "simulated", "cluster": "ethernet-10g"}
TRAIN = get_command(app).commands["train"]

TASK_FILE = """
import torch
import geartrain as gt

task = gt.Task(
    model=lambda: torch.nn.Linear(2, 1),
    train_data=torch.utils.data.TensorDataset(torch.randn(20, 2)),
    loss=lambda model, batch: model(batch[0]).square().mean(),
    optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
)
"""


def train(capsys, *args):
    code, out, err = run_cli(capsys, "train", *args, "--json")
    assert code == 0, err
    return json.loads(out)


def test_keys_and_strategies_have_any_letter_case(tmp_path):
    path = tmp_path / "job.toml"
    path.write_text('Checkpoint-Every = 5\nOUT = "Runs"\n[Strategy]\nName = "Local_SGD"\nPeriod = 4\n')
    flags = expand_config_file(TRAIN, ["--config", str(path)])[:-2]
    assert flags == ["--checkpoint-every=5", "--out=Runs", "--strategy=local_sgd:period=4"]


def recording_task(data, seen):
    def loss(model, batch):
        seen.extend(batch[0].flatten().tolist())
        return model(batch[0]).square().mean()

    return gt.Task(
        model=lambda: torch.nn.Linear(1, 1),
        train_data=data,
        loss=loss,
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=1e-3),
    )


@pytest.mark.extended
def test_config_file_trains_like_flags_and_the_saved_one_repeats_it(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine.py").write_text(TASK_FILE)
    (tmp_path / "config.toml").write_text(
        'task = "mine.py:task"\nepochs = 2\nworkers = 2\nbatch = 8\nseed = 3\nevaluate = false\nout = "a"\n'
        'engine = "simulated"\ncluster = "ethernet-10g"\nresume = true\ncheckpoint-every = 2\n'
        '[strategy]\nname = "local_sgd"\nperiod = 2\n'
    )
    from_file = train(capsys, "--config", "config.toml")
    flags = "--task mine.py:task --steps 6 --workers 2 --batch 8 --seed 3 --strategy local_sgd:period=2 --out b"
    from_flags = train(capsys, *flags.split(), "--engine=simulated", "--cluster=ethernet-10g")
    assert from_file["quality"]["losses"] == dict(list(from_flags["quality"]["losses"].items())[:4])

    assert train(capsys, "--config=a/run.toml", "--out=c")["quality"]["losses"] == from_file["quality"]["losses"]
    resumed = train(capsys, "--config", "a/run.toml", "--steps", "6", "--resume")
    assert (resumed["resumed_from"], resumed["quality"]["losses"]) == (4, from_flags["quality"]["losses"])

    saved = (tmp_path / "a" / "run.toml").read_text()
    assert run_cli(capsys, "train", "--config", "a/run.toml", "--steps", "2", "--resume")[0] == 2
    assert (tmp_path / "a" / "run.toml").read_text() == saved


@pytest.mark.extended
def test_run_from_python_writes_a_config_for_the_command(tmp_path, capsys):
    result = gt.train("digits", strategy=gt.DiLoCo(period=2), workers=2, steps=2, out=tmp_path / "a", **SIMULATED)
    repeated = train(capsys, "--config", tmp_path / "a" / "run.toml", "--out", tmp_path / "b")
    assert repeated["quality"]["metrics"] == result.quality.metrics

    gt.train(recording_task(TensorDataset(torch.ones(32, 1)), []), steps=1, out=tmp_path / "c", **SIMULATED)
    config = tomllib.loads((tmp_path / "c" / "run.toml").read_text())
    assert "task" not in config and (config["workers"], config["batch"]) == (1, 32)


def test_file_of_the_user_is_not_replaced(tmp_path):
    (tmp_path / "run.toml").write_text("mine")
    with pytest.raises(TaskError):
        gt.train("digits", steps=1, out=tmp_path, overwrite=True, **SIMULATED)
    assert (tmp_path / "run.toml").read_text() == "mine"


@pytest.mark.parametrize(
    ("text", "args", "expected"),
    [
        ("evaluate = true", ["--no-evaluate"], []),
        ("workers = 2", ["--workers", "4"], []),
        ("overwrite = true\nout = 'a'", ["--resume"], ["--out=a"]),
        ("resume = true\nout = 'a'", ["--resume", "b"], []),
        ("task = ['a', {name = 'b', x = ['q', 'v'], y = true}]", [], ["--task=a", "--task=b:x=q+v,y=true"]),
    ],
)
def test_flags_override_the_file(text, args, expected, tmp_path):
    (tmp_path / "config.toml").write_text(text)
    args = [f"--config={tmp_path}/config.toml", *args]
    assert expand_config_file(TRAIN, args) == [*expected, *args]


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("stepz = 1", "stepz"),
        ("steps = 1.5", "--steps"),
        ("steps = [1]", "config.toml: steps"),
        ("evaluate = 'no'", "config.toml: evaluate"),
        ("config = 'other.toml'", "'config'"),
        ("[task]\nlr = 1", "config.toml: task"),
        ("[task]\nname = 'a'\ndata = 'b,c'", "task.data"),
        ("steps 1", "line 1"),
    ],
)
def test_invalid_file_is_rejected(text, named, tmp_path):
    (tmp_path / "config.toml").write_text(text)
    assert named in str(rejection("train", "--config", tmp_path / "config.toml"))


@pytest.mark.parametrize(
    ("epochs", "batch", "steps", "is_noted"), [(2, 4, 10, False), (1.1, 2, 11, False), (1, 8, 2, True)]
)
def test_epochs_are_passes_over_the_data(epochs, batch, steps, is_noted):
    seen = []
    task = recording_task(TensorDataset(torch.arange(20.0).view(20, 1)), seen)
    result = gt.train(task, epochs=epochs, batch=batch, **SIMULATED)
    assert (result.steps, bool(result.notes)) == (steps, is_noted)
    if epochs == 2:
        assert sorted(seen[-40:]) == sorted([*range(20)] * 2)


@pytest.mark.extended
def test_each_of_several_tasks_has_its_own_epochs():
    tasks = {f"n{size}": recording_task(TensorDataset(torch.ones(size, 1)), []) for size in (4, 12)}
    results = gt.train_many(tasks, epochs=1, batch=4, **SIMULATED).results
    assert {name: list(result.quality.losses) for name, result in results.items()} == {"n4": [1], "n12": [1, 2, 3]}


class Stream(IterableDataset):
    def __iter__(self):
        yield from TensorDataset(torch.ones(64, 1))


@pytest.mark.parametrize(
    ("length", "named"),
    [
        ({}, ["steps", "epochs"]),
        ({"steps": 1, "epochs": 1}, ["steps", "epochs"]),
        ({"epochs": float("nan")}, ["epochs"]),
        ({"epochs": 1}, ["epochs", "steps"]),
    ],
)
def test_unknown_length_is_rejected(length, named):
    with pytest.raises(ConfigurationError) as caught:
        gt.train(recording_task(Stream(), []), **length, **SIMULATED)
    assert named_options(caught.value) == named


def test_two_spellings_of_one_option_are_rejected(tmp_path):
    (tmp_path / "run.toml").write_text("log_every = 1\nlog-every = 2")
    with pytest.raises(ConfigurationError):
        expand_config_file(TRAIN, ["--config", str(tmp_path / "run.toml")])
