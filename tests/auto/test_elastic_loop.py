"""A user's loop under `auto` in an elastic job, compared with the same loop in a single process."""

import logging
import time
from functools import cache, partial

import pytest
import torch
from torch.utils.data import DataLoader

import geartrain as gt
from geartrain.auto import review
from geartrain.auto.table import TableRow
from geartrain.elastic.participant import Participant
from tests.auto.jobs import take_last_row
from tests.job_server import start_server
from tests.script_nodes import is_extra_step, run_nodes
from tests.trainer.example_loops import Unattached, gan

pytestmark = [pytest.mark.multi, pytest.mark.extended, pytest.mark.timeout(300)]

BATCH = 12
STEPS_PER_EPOCH = 10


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
            if not is_extra_step():
                steps.append((epoch, rows[0].item() // BATCH, scheduler.get_last_lr()[0], model.bias.item()))
            optimizer.zero_grad()
            (model.bias - rows).square().mean().backward()
            optimizer.step()
        scheduler.step()
    job.finish()
    return job, model.bias.item(), steps


def descend_on_node(node, strategy):
    review.JobReview._choose_members = lambda *arguments: review.Decision()  # the machine may be busy
    return descend(partial(gt.attach, strategy=strategy), node)[1:]


@pytest.mark.parametrize("join_step", [None, 13])
def test_each_step_of_each_node_is_one_of_the_plain_loop(join_step, tmp_path):
    _, expected_bias, expected_steps = descend(Unattached)
    script = partial(descend_on_node, strategy="auto:exact=true")
    with start_server(tmp_path / "server", min_nodes=1 if join_step else 2) as server:
        first, second = run_nodes(script, server, tmp_path, join_step=join_step)
    for node in (first, second):
        bias, steps = node.result
        assert bias == pytest.approx(expected_bias)
        torch.testing.assert_close(steps, expected_steps[-len(steps) :], rtol=1e-5, atol=0)
    if join_step is None:
        assert sorted(first.batches[1] + second.batches[0]) == list(range(BATCH, 2 * BATCH))  # after the audit
    else:
        assert len(second.batches) < len(expected_steps) - join_step


def wide_loop(attach, node=None, start=0):
    """Train a model of over 1 MiB. Return the job, the weights and the loss."""
    torch.manual_seed(0)
    model = torch.nn.Linear(600, 512)
    data = torch.randn(BATCH * STEPS_PER_EPOCH, 600)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    job = attach(model, optimizer)
    loader = job.shard(DataLoader(range(len(data)), BATCH))
    for _ in job.epochs(start, start + 2) if start else job.epochs(2):
        for rows in loader:
            if node is not None:
                node.on_batch(job, rows)
            optimizer.zero_grad()
            model(data[rows]).square().mean().backward()
            optimizer.step()
    job.finish()
    return job, model.weight.detach(), model(data).square().mean().item()


def test_a_lone_node_trains_exactly_and_says_nothing(job_server, tmp_path):
    def script(node):
        logging.getLogger("geartrain.auto").addHandler(logging.FileHandler("log"))
        job, weights, _ = wide_loop(gt.attach)
        return job.step_hooks.changes, weights

    (node,) = run_nodes(script, job_server, tmp_path, count=1)
    assert node.result[0] == [] and not (tmp_path / "node-0/log").read_text()
    torch.testing.assert_close(node.result[1], wide_loop(Unattached)[1])


def test_a_second_node_looks_ahead_from_the_step_of_a_resumed_script(job_server, tmp_path):
    def script(node):
        take_last_row(setattr)
        job, weights, loss = wide_loop(gt.attach, node, start=3)
        return job.step_hooks.changes, weights, loss

    first, second = run_nodes(script, job_server, tmp_path, join_step=33)
    changes, weights, loss = first.result
    assert changes[-1].strategy == str(TableRow.LOOK_AHEAD.exchange(0)) and changes[0].step > 33
    assert torch.equal(weights, second.result[1])
    assert loss == pytest.approx(wide_loop(Unattached)[2], rel=0.03)


def delay_rounds(seconds):
    """Let this node acknowledge each step late, as over a distant link."""
    poll_commit = Participant.poll_commit
    wait_once = cache(lambda step: time.sleep(seconds))

    def poll_late(self, report, step, **options):
        wait_once(step)
        return poll_commit(self, report, step, **options)

    Participant.poll_commit = poll_late


def test_a_node_that_does_not_help_stands_by_and_gets_the_final_model(tmp_path):
    def script(node):
        node.seconds_per_sample = 0.0
        if node.index == 1:
            delay_rounds(0.2)  # on a busy machine, a step can take as long as a round over loopback
        return descend(gt.attach, node, epochs=10)[1]

    with start_server(tmp_path / "server", min_nodes=2) as server:
        first, second = run_nodes(script, server, tmp_path, join_step=None)
    assert len(second.batches) < 70 < len(first.batches)
    assert first.result == second.result


def test_muon_and_adamw_look_ahead(job_server, tmp_path):
    def script(node):
        take_last_row(setattr)
        model = torch.nn.Linear(8, 8)
        optimizers = [torch.optim.Muon([model.weight]), torch.optim.AdamW([model.bias])]
        with gt.attach(model, optimizers) as job:
            for rows in job.shard(DataLoader(range(BATCH * 20), BATCH)):
                node.on_batch(job, rows)
                model.zero_grad()
                model(torch.eye(8)[rows % 8]).square().mean().backward()
                for optimizer in optimizers:
                    optimizer.step()
        return job.step_hooks.changes[-1].strategy, model.weight.tolist()

    first, second = run_nodes(script, job_server, tmp_path)
    assert first.result[0] == str(TableRow.LOOK_AHEAD.exchange(0))
    assert first.result[1] == second.result[1]


def test_a_gan_never_looks_ahead(job_server, tmp_path):
    def script(node):
        take_last_row(setattr)
        return gan(partial(gt.attach, strategy="auto"), node.on_batch)

    first, second = run_nodes(script, job_server, tmp_path)
    torch.testing.assert_close(first.result, second.result, rtol=0, atol=0)
