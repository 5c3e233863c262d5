"""A user's loop under `auto` in an elastic job, compared with the same loop in a single process."""

import logging
import re
from functools import partial

import pytest
import torch
from torch.utils.data import DataLoader

import geartrain as gt
from geartrain.auto import adaptive, rule
from geartrain.auto.review import Proposal
from geartrain.auto.step_timer import StepTimer
from geartrain.elastic import replay
from geartrain.elastic.shares import SpeedMeter
from tests.job_server import start_server
from tests.script_nodes import run_nodes
from tests.trainer.example_loops import Unattached, gan

pytestmark = [pytest.mark.multi, pytest.mark.extended, pytest.mark.timeout(300)]

BATCH = 12
STEPS_PER_EPOCH = 10
STREAM = "local_sgd:period=3,delay=1"


def descend(attach, node=None, epochs=3):
    """Return the job, the final bias, and the epoch, batch, learning rate and bias with which each step began."""
    torch.manual_seed(0)
    model = torch.nn.Linear(1, 1).double()
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.7)
    job = attach(model, optimizer, schedulers=[scheduler])
    loader = job.shard(DataLoader(range(BATCH * STEPS_PER_EPOCH), BATCH))
    steps = []
    for epoch in job.epochs(epochs):
        for rows in loader:
            if node is not None:
                node.on_batch(job, rows)
            steps.append((epoch, rows[0].item() // BATCH, scheduler.get_last_lr()[0], model.bias.item()))
            optimizer.zero_grad()
            (model.bias - rows).square().mean().backward()
            optimizer.step()
        scheduler.step()
    job.finish()
    return job, model.bias.item(), steps


def descend_on_node(node, strategy, epochs=3):
    """The reviews see fixed times, by which two nodes are faster than one, so that none stands by."""
    StepTimer.compute = property(lambda timer: 2e-4 / len(gt.init().elastic.record.members))
    StepTimer.wait = 4e-5
    SpeedMeter.speed = BATCH / 2e-4
    logging.getLogger("geartrain").addHandler(logging.FileHandler("log"))
    job, bias, steps = descend(partial(gt.attach, strategy=strategy), node, epochs)
    return job.step_hooks.forecast, bias, steps


@pytest.mark.parametrize("join_step", [None, 13])
def test_each_step_of_each_node_is_one_of_the_plain_loop(join_step, tmp_path):
    _, expected_bias, expected_steps = descend(Unattached)
    script = partial(descend_on_node, strategy="auto:exact=true")
    with start_server(tmp_path / "server", min_nodes=1 if join_step else 2) as server:
        first, second = run_nodes(script, server, tmp_path, join_step=join_step)
    for node in (first, second):
        forecast, bias, steps = node.result
        assert bias == pytest.approx(expected_bias)
        torch.testing.assert_close(steps, expected_steps[-len(steps) :], rtol=1e-5, atol=0)
        assert (forecast.workers, forecast.loss_increase) == (2, 0)
    if join_step is None:
        assert sorted(first.batches[0] + second.batches[0]) == list(range(BATCH))
    else:
        assert len(second.batches) < len(expected_steps) - join_step


def test_a_node_joins_local_steps_at_the_jobs_batch_and_both_print_the_figures(job_server, tmp_path):
    def script(node):
        replay.MIN_REPLAY_BYTES = 0
        adaptive.PAYBACK = 0
        adaptive.propose = lambda *args: Proposal(exchange=STREAM, reason="the test says so", step_seconds=1e-4)
        node.seconds_per_sample = 0.008
        result = descend_on_node(node, "auto", epochs=8)
        assert node.index == 0 or gt.init().elastic._is_replayable
        return result

    _, _, expected_steps = descend(Unattached, epochs=8)
    first, second = run_nodes(script, job_server, tmp_path, join_step=13)
    forecast, bias, steps = second.result
    assert [step[:3] for step in steps] == [step[:3] for step in expected_steps[-len(steps) :]]
    assert bias == first.result[1]
    assert forecast.loss_increase > 0 and forecast.speedup > 1

    logs = [(tmp_path / f"node-{index}/log").read_text() for index in range(2)]
    assert len({re.search(r"Step (\d+) has 2", log)[1] for log in logs}) == 1
    assert "Baseline" in logs[1].partition("has 2")[0]
    for log in logs:
        _, _, after_change = log.partition(STREAM)
        assert (
            "Baseline" in after_change and f"{rule.loss_increase_range(forecast.loss_increase)[1]:.1%}" in after_change
        )


def test_the_period_of_a_lone_node_ends_three_steps_after_a_join(job_server, tmp_path):
    def script(node):
        adaptive.PAYBACK = 0
        adaptive.exchange_for_lone_node = lambda *args: gt.LocalSGD(period=12)
        adaptive.propose = lambda *args: Proposal(exchange="ddp", reason="the test says so", step_seconds=1e-4)
        return descend_on_node(node, "auto", epochs=5)

    first, second = run_nodes(script, job_server, tmp_path, join_step=8)
    _, bias, steps = second.result
    assert bias == first.result[1]
    assert steps[2] != first.result[2][-len(steps) + 2]
    assert steps[3:] == first.result[2][-len(steps) + 3 :]


def test_a_gan_stays_exact(job_server, tmp_path):
    for node in run_nodes(lambda node: gan(partial(gt.attach, strategy="auto"), node.on_batch), job_server, tmp_path):
        torch.testing.assert_close(node.result, gan(Unattached))
