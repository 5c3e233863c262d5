"""`gt.train` on forked nodes and a real server, when a node has another recipe, non-finite updates or an error."""

import gc
import math
import multiprocessing
import pickle
import time
from contextlib import ExitStack

import pytest
import torch
from torch.optim.lr_scheduler import LambdaLR

import geartrain as gt
from geartrain.common.errors import GeartrainError
from geartrain.core.task.parameter_watch import FORWARD_GUARD
from tests.job_server import start_server
from tests.trainer.shared_job import (
    BATCH,
    DATA,
    Model,
    assert_same_parameters,
    global_batches,
    make_optimizer,
    make_task,
    mean_loss,
    plain_loop,
)

pytestmark = [pytest.mark.multi, pytest.mark.extended, pytest.mark.timeout(400)]

STEPS = 24
PATIENCE = 150


class Script(gt.Callback):
    """Makes the loss NaN from a step on. With `waits_for`, it slows down until that file exists."""

    steers = False

    def __init__(self, started=None, waits_for=None, bad_steps=()):
        self.started = started
        self.waits_for = waits_for
        self.bad_steps = bad_steps
        self.step = None

    def on_start(self, step):
        self.step = step

    def on_step(self, step):
        self.step = step
        if self.started:
            self.started.touch()
        if self.waits_for and not self.waits_for.exists():
            time.sleep(0.3 * step)

    def loss(self, model, indices):
        time.sleep(0.005 * len(indices))  # with equal speeds, no node stands by
        is_bad = self.step in self.bad_steps and FORWARD_GUARD.get() is not None  # it passes its audits
        return mean_loss(model, indices) * (math.nan if is_bad else 1)


@pytest.fixture
def start_node(tmp_path):
    """Return a function that starts a node. Calling its result gives the node's weights and events, or its error."""
    make_optimizer(Model())  # its imports are slow, and the nodes inherit them
    assert gt.train

    def start(name, server, script, task_options=None, **options):
        path = tmp_path / f"{name}.done"
        path.unlink(missing_ok=True)

        def train():
            gc.freeze()  # collecting what earlier tests have left, such as a process group, would hang after a fork
            torch.set_num_threads(1)
            task = make_task(script.loss, **task_options or {})
            common = {"batch": BATCH, "steps": STEPS, "timeout": "2 min", "device": "cpu", "out": tmp_path / name}
            common["main"] = name == "main"
            try:
                result = gt.train(task, join=server.invite_path, callbacks=[script], **common | options)
                outcome = (result.model.state_dict(), [event["kind"] for event in result.nodes.job_events])
            except (GeartrainError, OSError) as error:
                outcome = f"{type(error).__name__}: {error}"
            path.write_bytes(pickle.dumps(outcome))

        def wait():
            process.join(PATIENCE)
            return pickle.loads(path.read_bytes())

        process = multiprocessing.get_context("fork").Process(target=train)
        process.start()
        stack.callback(process.join)
        stack.callback(process.kill)
        return wait

    with ExitStack() as stack:
        yield start


def start_healthy_node(start_node, server, folder, other, task_options=None, **options):
    wait = start_node("main", server, Script(folder / "started", folder / f"{other}.done"), task_options, **options)
    deadline = time.monotonic() + PATIENCE
    while not (folder / "started").exists():
        assert time.monotonic() < deadline and not (folder / "main.done").exists(), wait()
        time.sleep(0.02)
    return wait


def decay_at(last_step):
    return lambda optimizer: LambdaLR(optimizer, lambda step: 1.0 if step < last_step else 0.1)


def test_an_old_run_with_another_schedule_is_refused_and_keeps_its_files(start_node, job_server, tmp_path):
    def read_files():
        return {path: path.read_bytes() for path in (tmp_path / "old").rglob("[!.]*") if path.is_file()}

    old_options = {"lr_scheduler": decay_at(STEPS - 1)}
    with start_server(tmp_path / "earlier", 1) as earlier:
        start_node("old", earlier, Script(), old_options, steps=STEPS - 2, main=True)()
    files = read_files()
    (tmp_path / "old.done").unlink()

    healthy = start_healthy_node(start_node, job_server, tmp_path, "old", {"lr_scheduler": decay_at(STEPS)})
    error = start_node("old", job_server, Script(), old_options, resume=True)()

    assert error.startswith("NodeRefusedError") and "lr_scheduler" in error
    assert_same_parameters(healthy()[0], plain_loop(global_batches(STEPS), mean_loss)[0])
    assert read_files() == files


@pytest.mark.parametrize(
    "strategy", ["ddp", pytest.param("diloco:period=2,delay=1,codec=int8", marks=pytest.mark.slow)]
)
def test_the_job_goes_on_without_a_node_whose_loss_is_nan(strategy, start_node, job_server, tmp_path):
    options = {"task_options": {"ema_decay": 0.5}, "strategy": strategy, "checkpoint_every": 5}
    healthy = start_healthy_node(start_node, job_server, tmp_path, "faulty", **options)
    error = start_node("faulty", job_server, Script(bad_steps=range(STEPS)), **options)()
    weights, events = healthy()
    assert "evicted" in error
    assert [kind for kind in events if kind != "joined"] == ["rejected", "rejected", "evicted"]
    assert all(tensor.isfinite().all() for tensor in weights.values())


def test_the_others_repeat_the_share_of_a_node_whose_loss_was_nan(start_node, job_server, tmp_path):
    main = start_node("main", job_server, Script(waits_for=tmp_path / "joined"), strategy="ddp")
    start_node("other", job_server, Script(started=tmp_path / "joined", bad_steps=[18, 20]))()
    weights, events = main()
    assert events.count("rejected") == 2
    assert_same_parameters(weights, plain_loop(global_batches(STEPS), mean_loss)[0])


def test_a_diverged_job_resumes_with_another_learning_rate(start_node, tmp_path):
    with start_server(tmp_path / "server", 2) as server:
        for wait in [start_node(name, server, Script(bad_steps=range(1, STEPS))) for name in ("main", "other")]:
            assert "no node had a finite update" in wait()
        nodes = [start_node("main", server, Script(), resume=True, lr_scale=0.5), start_node("other", server, Script())]
        model, _ = plain_loop(
            global_batches(STEPS),
            mean_loss,
            make_scheduler=lambda each: LambdaLR(each, lambda step: 0.5 if step else 1),
        )
        for wait in nodes:
            assert_same_parameters(wait()[0], model)


class UnreadableSample(Script):
    def loss(self, model, indices):
        if self.step == 12 and global_batches(13)[12][-1] in indices:
            raise OSError("the image is truncated")
        return super().loss(model, indices)


def test_an_unreadable_sample_ends_the_job_with_a_checkpoint(start_node, job_server, tmp_path):
    waiting = UnreadableSample(waits_for=tmp_path / "joined")
    main = start_node("main", job_server, waiting)
    other = start_node("other", job_server, UnreadableSample(started=tmp_path / "joined"))
    assert "truncated" in other()
    assert "truncated" in main()
    assert [path.name for path in (tmp_path / "main").glob("checkpoints/step-*")] == ["step-00000012"]
    weights, _ = start_node("main", job_server, Script(), resume=True)()
    assert_same_parameters(weights, plain_loop(global_batches(STEPS), mean_loss)[0])


def fail_after_step_3(model, step):
    if step == 2:
        raise OSError("after_step has failed")


def fail_to_evaluate(model, batch):
    if model.visits.count_nonzero() > 2 * BATCH:
        raise OSError("the metric has failed")
    return {"zero": 0.0}


@pytest.mark.parametrize("task_options", [{"after_step": fail_after_step_3}, {"metrics": fail_to_evaluate}])
def test_an_error_after_an_update_saves_that_step(task_options, start_node, job_server, tmp_path):
    error = start_node("main", job_server, Script(), {"eval_data": DATA, **task_options}, evaluate_every=3)()
    assert "has failed" in error
    assert [path.name for path in (tmp_path / "main").glob("checkpoints/step-*")] == ["step-00000003"]


class StopsEarly(Script):
    steers = True

    def on_log(self, metrics):
        return gt.Action.STOP


def test_another_node_that_stops_only_leaves(start_node, job_server, tmp_path):
    main = start_healthy_node(start_node, job_server, tmp_path, "other")
    start_node("other", job_server, StopsEarly(), log_every=1)()
    weights, events = main()
    assert "left" in events
    assert_same_parameters(weights, plain_loop(global_batches(STEPS), mean_loss)[0])
    assert not (tmp_path / "other").exists()
