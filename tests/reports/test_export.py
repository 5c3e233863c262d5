"""Tests that exported runs contain the values that the runs recorded."""

import csv
import json
import sys

import pytest

import geartrain
from geartrain.common.errors import ConfigurationError, UnknownNameError

RUNS = ["ddp--ethernet-1g--2", "diloco--ethernet-1g--2"]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    path = tmp_path_factory.mktemp("runs")
    strategies = ["ddp", "diloco"]
    geartrain.compare(task="digits", cluster="ethernet-1g", strategies=strategies, workers=2, steps=3, jobs=1, out=path)
    return path


@pytest.fixture
def losses(folder):
    """The global loss of each step of the first run."""
    rows = [json.loads(line) for line in (folder / RUNS[0] / "steps.jsonl").read_text().splitlines()]
    return [sum(row["loss"] for row in rows if row["step"] == step) / 2 for step in range(3)]


def test_csv(folder, losses, tmp_path):
    assert geartrain.export(folder, to=f"csv:{tmp_path}") == RUNS
    runs, steps = (
        list(csv.DictReader((tmp_path / name).read_text().splitlines())) for name in ("runs.csv", "steps.csv")
    )
    assert [run["strategy"] for run in runs] == ["ddp", "diloco"]
    assert [float(step["loss"]) for step in steps[:3]] == pytest.approx(losses)
    assert len(steps) == 6 and all(float(step["step_time"]) > 0 for step in steps)


def test_invalid_export_target_raises(folder, tmp_path, monkeypatch):
    with pytest.raises(UnknownNameError, match="did you mean 'tensorboard'"):
        geartrain.export(folder, to="tensorbord:x")
    with pytest.raises(ConfigurationError, match="needs a destination: wandb:PROJECT"):
        geartrain.export(folder, to="wandb")
    monkeypatch.setitem(sys.modules, "wandb", None)
    with pytest.raises(ConfigurationError, match="pip install wandb"):
        geartrain.export(folder, to="wandb:x")


def test_parquet(folder, losses, tmp_path):
    parquet = pytest.importorskip("pyarrow.parquet")
    geartrain.export(folder, to=f"parquet:{tmp_path}")
    steps = parquet.read_table(tmp_path / "steps.parquet").to_pylist()
    assert [row["loss"] for row in steps[:3]] == pytest.approx(losses)


@pytest.mark.filterwarnings("default")
@pytest.mark.extended
def test_tensorboard(folder, losses, tmp_path):
    pytest.importorskip("tensorboard")
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    geartrain.export(folder, to=f"tensorboard:{tmp_path}")
    found = EventAccumulator(str(tmp_path / RUNS[0])).Reload()
    assert [event.value for event in found.Scalars("loss")] == pytest.approx(losses)


@pytest.mark.extended
@pytest.mark.filterwarnings("default")
def test_wandb_without_a_network(folder, losses, tmp_path, monkeypatch):
    pytest.importorskip("wandb")
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_DIR", str(tmp_path))
    geartrain.export(folder, to="wandb:project")
    contents = [file.read_bytes() for file in sorted(tmp_path.glob("wandb/offline-run-*/*.wandb"))]
    assert len(contents) == 2
    (first,) = [content for content in contents if RUNS[0].encode() in content]
    assert all(json.dumps(loss).encode() in first for loss in losses)


@pytest.mark.extended
@pytest.mark.filterwarnings("default")
def test_mlflow(folder, losses, tmp_path, monkeypatch):
    mlflow = pytest.importorskip("mlflow")
    monkeypatch.chdir(tmp_path)
    mlflow.set_tracking_uri(f"sqlite:///{tmp_path / 'mlflow.db'}")
    geartrain.export(folder, to="mlflow:experiment")
    client = mlflow.MlflowClient()
    experiment = client.get_experiment_by_name("experiment")
    runs = {run.info.run_name: run for run in client.search_runs([experiment.experiment_id])}
    assert set(runs) == set(RUNS) and runs[RUNS[0]].data.params["strategy"] == "ddp"
    history = client.get_metric_history(runs[RUNS[0]].info.run_id, "loss")
    assert [metric.value for metric in history] == pytest.approx(losses)
