"""Tests of `log_to`, which read the curves back with each tracker's own library."""

import json
import logging
import sys
import threading
import time

import pytest

import geartrain as gt
from geartrain.common.errors import ConfigurationError, RunError
from geartrain.trainer.trackers import live as live_tracker
from geartrain.trainer.trackers.writers import TRACKER_WRITERS, TrackedRun, TrackerWriter
from tests.trainer.test_callbacks import make_task, train

pytestmark = pytest.mark.filterwarnings("default")


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """On a busy machine, a tracker takes longer than the default to start."""
    monkeypatch.setattr(live_tracker, "PATIENCE_SECONDS", 300)


def read_tensorboard(folder, name="loss"):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    events = EventAccumulator(str(folder)).Reload()
    if name not in events.Tags()["scalars"]:
        return []
    return [(event.step, event.value) for event in events.Scalars(name)]


def assert_curve(points, losses):
    assert [step for step, _ in points] == list(losses)
    assert [value for _, value in points] == pytest.approx(list(losses.values()))


def fail_after_checkpoint(out, log_to):
    """Log at least 4 steps, of which the checkpoint has 3."""

    def fail(model, step):
        if step == 5:
            raise RuntimeError("the machine broke")

    with pytest.raises(RunError):
        train(make_task(after_step=fail), steps=8, out=out, checkpoint_every=3, log_to=log_to, log_every=1)


@pytest.mark.extended
def test_tensorboard_sees_the_curve_while_real_workers_train(tmp_path):
    pytest.importorskip("tensorboard")
    seen = []

    def read_while_workers_wait(metrics):
        deadline = time.monotonic() + 60
        while metrics.step == 4 and len(seen) < 2 and time.monotonic() < deadline:
            seen[:] = read_tensorboard(tmp_path / "tensorboard")
            time.sleep(0.05)

    options = {"engine": "real", "cluster": "local", "out": tmp_path, "evaluate_every": 6, "log_every": 2}
    result = train(**options, log_to="tensorboard", callbacks=read_while_workers_wait)
    assert_curve(seen, {step: result.quality.losses[step] for step in (1, 2)})
    assert_curve(
        read_tensorboard(tmp_path / "tensorboard"), {step: result.quality.losses[step] for step in (1, 2, 4, 6)}
    )
    assert_curve(read_tensorboard(tmp_path / "tensorboard", "eval_loss"), {6: result.quality.metrics["loss"]})


@pytest.mark.extended
def test_tensorboard_drops_the_points_of_repeated_steps(tmp_path):
    pytest.importorskip("tensorboard")
    fail_after_checkpoint(tmp_path, "tensorboard")
    assert len(read_tensorboard(tmp_path / "tensorboard")) >= 4
    options = {"out": tmp_path, "log_to": "tensorboard", "log_every": 1}
    result = train(make_task().with_lr_scale(0.1), steps=4, resume=True, **options)
    assert_curve(read_tensorboard(tmp_path / "tensorboard"), result.quality.losses)
    result = train(steps=2, seed=1, overwrite=True, **options)
    assert_curve(read_tensorboard(tmp_path / "tensorboard"), result.quality.losses)


@pytest.mark.extended
def test_tensorboard_writes_to_a_url(tmp_path):
    pytest.importorskip("tensorboard")
    options = {"out": f"memory://{tmp_path.name}/run", "log_to": "tensorboard", "log_every": 1}
    train(steps=8, seed=1, **options)
    train(steps=2, overwrite=True, **options)
    result = train(steps=4, resume=True, **options)
    files = list((result.out / "tensorboard").glob("events.*"))
    assert len(files) == 2
    for file in files:
        (tmp_path / file.name).write_bytes(file.read_bytes())
    assert_curve(read_tensorboard(tmp_path), result.quality.losses)


@pytest.mark.extended
def test_comparison_logs_each_run_and_keeps_its_times(tmp_path):
    pytest.importorskip("tensorboard")
    options = {"task": make_task(), "cluster": "ethernet-1g", "strategies": ["ddp", "async_sgd"], "workers": 2}
    options |= {"batch": 8, "steps": 4, "jobs": 1}
    logged = gt.compare(**options, out=tmp_path, log_to="tensorboard", log_every=1)
    for result, unlogged in zip(logged.results, gt.compare(**options).results, strict=True):
        assert_curve(read_tensorboard(result.out / "tensorboard"), unlogged.quality.losses)
        assert (result.timing.step_time, result.traffic.bytes_sent_per_rank) == (
            unlogged.timing.step_time,
            unlogged.traffic.bytes_sent_per_rank,
        )


@pytest.mark.extended
def test_mlflow_continues_its_run(tmp_path, monkeypatch):
    mlflow = pytest.importorskip("mlflow")
    monkeypatch.chdir(tmp_path)
    mlflow.set_tracking_uri(f"sqlite:///{tmp_path / 'mlflow.db'}")
    fail_after_checkpoint("run", "mlflow:live")
    result = train(out="run", resume=True, log_to="mlflow:live", log_every=1)
    client = mlflow.MlflowClient()
    (run,) = client.search_runs([client.get_experiment_by_name("live").experiment_id])
    assert (run.info.run_name, run.info.status) == ("run", "FINISHED")
    history = client.get_metric_history(run.info.run_id, "loss")
    assert_curve(sorted((metric.step, metric.value) for metric in history), result.quality.losses)


@pytest.mark.extended
def test_wandb_continues_its_run_without_a_network(tmp_path, monkeypatch):
    wandb = pytest.importorskip("wandb")
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_DIR", str(tmp_path))
    wandb.teardown()  # it reads the environment once
    options = {"out": tmp_path / "run", "log_to": "wandb", "log_every": 1}
    logged = []
    train(steps=3, **options, callbacks=logged.append)
    train(resume=True, **options, callbacks=logged.append)
    wandb.teardown()
    files = list(tmp_path.glob("wandb/offline-run-*/*.wandb"))
    assert len({file.name for file in files}) == 1, "the name holds the run's ID"
    content = b"".join(file.read_bytes() for file in files)
    assert json.dumps(logged[-1].loss).encode() in content


@pytest.mark.parametrize("problem", ["fails to open", "fails", "hangs"])
def test_broken_tracker_is_reported_once_and_training_finishes(problem, monkeypatch, caplog):
    release = threading.Event()

    class BrokenWriter(TrackerWriter):
        modules = ()

        def __init__(self, target, run):
            if problem == "fails to open":
                raise ConnectionError

        def _write(self, points):
            if problem == "hangs":
                release.wait()
            raise ConnectionError

        def close(self, results):
            raise ConnectionError

    monkeypatch.setitem(TRACKER_WRITERS, "wandb", BrokenWriter)
    monkeypatch.setattr(live_tracker, "PATIENCE_SECONDS", 0.2)
    with caplog.at_level(logging.WARNING, live_tracker.__name__):
        assert train(log_to="wandb", log_every=1).steps == 6
    release.set()
    assert len([record for record in caplog.records if record.name == live_tracker.__name__]) == 1


def test_run_waits_for_a_local_database_to_be_created(monkeypatch):
    created = threading.Event()

    def create_slowly(writer, target, run):
        time.sleep(0.5)
        created.set()
        raise ConnectionError

    monkeypatch.setattr(TRACKER_WRITERS["mlflow"], "__init__", create_slowly)
    monkeypatch.setattr(TRACKER_WRITERS["mlflow"], "has_local_database", lambda: True)
    monkeypatch.setattr(live_tracker, "PATIENCE_SECONDS", 0)
    tracker = live_tracker.LiveTracker(live_tracker.TrackerChoice("mlflow", ""), TrackedRun("run", "id", {}), None)
    tracker.on_start(0)
    tracker.close(None)
    assert created.is_set()


@pytest.mark.parametrize("log_to", ["tensorbord", "csv:tables", "wandb", 3])
def test_unusable_tracker_raises_before_anything_is_written(log_to, tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "wandb", None)
    with pytest.raises(ConfigurationError):
        train(log_to=log_to, out=tmp_path / "run")
    with pytest.raises(ConfigurationError):
        gt.compare(task=make_task(), log_to=log_to, out=tmp_path / "run")
    assert not list(tmp_path.iterdir())


@pytest.mark.extended
def test_runs_of_one_name_keep_their_own_curves_in_a_shared_folder(tmp_path):
    pytest.importorskip("tensorboard")
    options = {"log_to": f"tensorboard:{tmp_path}/logs", "log_every": 1, "resume": True}
    first = train(steps=3, out=tmp_path / "a" / "run", **options)
    for steps in (1, 2):
        second = train(steps=steps, seed=1, out=tmp_path / "b" / "run", **options)
    (second_folder,) = (tmp_path / "logs").glob("run-*")
    assert_curve(read_tensorboard(tmp_path / "logs" / "run"), first.quality.losses)
    assert_curve(read_tensorboard(second_folder), second.quality.losses)
