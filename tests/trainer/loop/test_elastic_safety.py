"""`gt.train` on forked nodes and a real server, when a node has another recipe or non-finite updates."""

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
from tests.job_server import start_server
from tests.trainer.shared_job import (
    BATCH,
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
        return mean_loss(model, indices) * (math.nan if self.step in self.bad_steps else 1)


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
            try:
                result = gt.train(task, join=server.invite_path, callbacks=[script], **common | options)
                outcome = (result.model.state_dict(), [event["kind"] for event in result.nodes.job_events])
            except GeartrainError as error:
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
    wait = start_node("healthy", server, Script(folder / "started", folder / f"{other}.done"), task_options, **options)
    deadline = time.monotonic() + PATIENCE
    while not (folder / "started").exists():
        assert time.monotonic() < deadline and not (folder / "healthy.done").exists(), wait()
        time.sleep(0.02)
    return wait


def decay_at(last_step):
    return lambda optimizer: LambdaLR(optimizer, lambda step: 1.0 if step < last_step else 0.1)


def test_an_old_run_with_another_schedule_is_refused_and_keeps_its_files(start_node, job_server, tmp_path):
    def read_files():
        return {path: path.read_bytes() for path in (tmp_path / "old").rglob("[!.]*") if path.is_file()}

    old_options = {"lr_scheduler": decay_at(STEPS - 1)}
    with start_server(tmp_path / "earlier", 1) as earlier:
        start_node("old", earlier, Script(), old_options, steps=STEPS - 2)()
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


def test_if_all_nodes_fail_the_job_saves_its_last_good_state(start_node, tmp_path):
    with start_server(tmp_path / "server", 2) as server:
        for wait in [start_node(name, server, Script(bad_steps=range(1, STEPS))) for name in "ab"]:
            assert "no node had a finite update" in wait()
        for wait in [start_node(name, server, Script(), resume=True) for name in "ab"]:
            assert_same_parameters(wait()[0], plain_loop(global_batches(STEPS), mean_loss)[0])
