"""Scripts on two nodes and a real server, compared with their single-process runs. The second node joins late."""

import os
import signal
from collections import Counter
from functools import partial

import pytest
import torch
from torch.nn.utils import clip_grad_norm_
from torch.utils.data import DataLoader

import geartrain as gt
from geartrain.elastic import node as node_module
from tests.job_server import start_server
from tests.script_nodes import run_nodes, with_two_workers_on_second_node
from tests.trainer.example_loops import ROWS, SCRIPTS, Unattached, epoch_loop, gan, scaled_loop

pytestmark = [pytest.mark.multi, pytest.mark.extended, pytest.mark.timeout(300)]
attach_ddp = partial(gt.attach, strategy="ddp")


def assert_all_equal(nodes, expected):
    for node in nodes:
        assert node.rows
        torch.testing.assert_close(node.result, expected)


@pytest.mark.parametrize("name", ["accumulation", pytest.param("stream", marks=pytest.mark.slow), "gan", "summed"])
def test_nodes_end_with_the_model_of_a_single_process(name, job_server, tmp_path):
    nodes = run_nodes(lambda node: SCRIPTS[name](attach_ddp, node.on_batch), job_server, tmp_path)
    assert_all_equal(nodes, SCRIPTS[name](Unattached))


@pytest.mark.slow
def test_prefetching_follows_the_shares(job_server, tmp_path):
    nodes = run_nodes(lambda node: epoch_loop(attach_ddp, node.on_batch, loader_workers=1), job_server, tmp_path)
    assert_all_equal(nodes, epoch_loop(Unattached))
    # In the last batch of an epoch, a node without samples repeats one with a weight of zero.
    assert 5 * ROWS <= len(nodes[0].rows + nodes[1].rows) <= 5 * ROWS + 5


def test_only_one_node_scales_its_loss(job_server, tmp_path):
    def script(node):
        return scaled_loop(attach_ddp, node.on_batch, has_scaler=node.index == 0)

    assert_all_equal(run_nodes(script, job_server, tmp_path), scaled_loop(Unattached))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "strategy"), [(gan, "diloco:period=3"), (epoch_loop, "diloco:period=4,delay=1"), (epoch_loop, "auto")]
)
def test_other_strategies_end_with_one_model(script, strategy, job_server, tmp_path):
    def run(node):
        node.seconds_per_sample = 0.02
        return script(partial(gt.attach, strategy=strategy), node.on_batch)

    first, second = run_nodes(run, job_server, tmp_path)
    assert second.rows
    torch.testing.assert_close(first.result, second.result, rtol=0, atol=0)


@pytest.mark.parametrize("standby_steps", [8, pytest.param(100, marks=pytest.mark.slow)])
def test_a_very_slow_node_stands_by_and_gets_the_final_model(standby_steps, job_server, tmp_path):
    def script(node):
        node_module._FIRST_STANDBY_STEPS = standby_steps
        node_module._STANDBY_PER_PAUSE = 0
        node_module._SECONDS_BEFORE_STANDBY = 0
        node.seconds_per_sample = 0.25 if node.index else 0.004
        return epoch_loop(attach_ddp, node.on_batch)

    assert_all_equal(run_nodes(script, job_server, tmp_path, join_step=1), epoch_loop(Unattached))


@pytest.mark.slow
def test_a_shortfall_is_reported_until_a_node_joins(job_server, tmp_path):
    def script(node):
        if node.index == 1:
            return epoch_loop(attach_ddp, node.on_batch, max_share=8)
        with pytest.warns(RuntimeWarning, match="8 of the 12"):
            epoch_loop(attach_ddp, node.on_batch, max_share=8)
        return gt.init().elastic.record.dropped_samples

    first, second = run_nodes(script, job_server, tmp_path, join_step=2)
    assert first.result == 3 * 4
    assert max(map(len, first.batches + second.batches)) == 8


def fit_mean(node, loader, epochs, plateau=False, **options):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
    with gt.attach(model, optimizer, strategy="ddp", schedulers=[scheduler]) as job:
        loader = job.shard(loader, **options)
        for epoch in job.epochs(epochs):
            for values in loader:
                node.on_batch(job, values)
                optimizer.zero_grad()
                (model.bias - values).square().mean().backward()
                optimizer.step()
            if plateau:
                scheduler.step(10 + epoch * [-1, 3][node.index])
    return model.bias.item(), job.step, optimizer.param_groups[0]["lr"]


def test_local_data_counts_by_its_size_and_plateaus_are_the_jobs(tmp_path):
    def script(node):
        data = torch.ones(10) if node.index else torch.zeros(70)
        return fit_mean(node, DataLoader(data, 10), epochs=3, plateau=True, local=True)

    with start_server(tmp_path / "server", min_nodes=2) as server:
        for node in run_nodes(script, server, tmp_path, join_step=None):
            assert node.result == pytest.approx((0.125, 24, 0.5 / 4))


@pytest.mark.slow
def test_unseeded_nodes_agree_on_an_order(tmp_path):
    def script(node):
        torch.seed()
        return fit_mean(node, DataLoader(range(40), 10, shuffle=True), epochs=2)

    with start_server(tmp_path / "server", min_nodes=2) as server:
        first, second = run_nodes(script, server, tmp_path, join_step=None)
    assert Counter(first.rows + second.rows) == Counter(2 * list(range(40)))


@pytest.mark.slow
def test_a_node_whose_sampler_differs_is_evicted(job_server, tmp_path):
    def script(node):
        return fit_mean(node, DataLoader(range(40), 10, sampler=sorted(range(40), reverse=bool(node.index))), epochs=4)

    first, second = run_nodes(script, job_server, tmp_path, may_fail=True)
    assert first.result == pytest.approx((34.5, 16, 0.5))
    assert "other samples" in second.error


@pytest.mark.slow
def test_the_job_continues_after_its_first_node_gets_sigterm(job_server, tmp_path):
    def script(node):
        def on_batch(job, rows):
            node.on_batch(job, rows)
            if node.index == 0 and job.step == 14:
                os.kill(os.getpid(), signal.SIGTERM)

        return epoch_loop(attach_ddp, on_batch)

    first, second = run_nodes(script, job_server, tmp_path, may_fail=True)
    assert "SystemExit: 75" in first.error
    assert second.result["lr"] == epoch_loop(Unattached)["lr"]


@pytest.mark.slow
def test_a_node_with_two_workers(job_server, tmp_path):
    script = with_two_workers_on_second_node(lambda node: epoch_loop(attach_ddp, node.on_batch, accumulate=2))
    assert_all_equal(run_nodes(script, job_server, tmp_path, count=3), epoch_loop(Unattached, accumulate=2))


@pytest.mark.slow
def test_a_node_that_replays_a_large_state_gets_a_share(job_server, tmp_path):
    def script(node):
        def attach(model, optimizers, **options):
            large = torch.nn.Linear(400, 400)
            return gt.attach([model, large], optimizers, strategy="diloco:period=3", **options)

        node.seconds_per_sample = 0.03
        return epoch_loop(attach, node.on_batch)

    first, second = run_nodes(script, job_server, tmp_path, join_step=1)
    assert max(map(len, second.batches)) > 1
    torch.testing.assert_close(first.result, second.result, rtol=0, atol=0)


def descend(node, decay, overflow_step=None, max_norm=None):
    """Every gradient is 1, so the result is the sum of the learning rates."""
    model = torch.nn.Linear(1, 1)
    torch.nn.init.zeros_(model.bias)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    scaler = torch.amp.GradScaler("cpu", enabled=overflow_step is not None)
    with gt.attach(model, optimizer, strategy="local_sgd:period=2") as job:
        loader = job.shard(DataLoader(range(60), 10))
        for _ in job.epochs(2):
            optimizer.param_groups[0]["lr"] *= 0.5
            for rows in loader:
                node.on_batch(job, rows)
                overflows = job.step == overflow_step
                optimizer.zero_grad()
                scaler.scale(model.bias.sum() * (torch.inf if overflows else 1)).backward()
                if max_norm is not None:
                    clip_grad_norm_(model.parameters(), max_norm)
                scaler.step(optimizer)
                scaler.update()
                if not overflows:
                    optimizer.param_groups[0]["lr"] *= decay
    return -model.bias.item()


@pytest.mark.parametrize("decay", [0.9, 0.8])
def test_only_another_schedule_in_the_loops_body_evicts_a_late_node(decay, job_server, tmp_path):
    def script(node):
        return descend(node, decay if node.index else 0.9, max_norm=5)

    first, second = run_nodes(script, job_server, tmp_path, join_step=1, may_fail=True)
    assert first.result == pytest.approx(sum(0.5 ** (1 + step // 6) * 0.9**step for step in range(12)))
    if decay == 0.9:
        assert second.result == first.result
    else:
        assert "0.324, but 0.3645" in second.error


def test_a_schedule_that_lags_after_an_overflow_evicts_nobody(job_server, tmp_path):
    first, second = run_nodes(lambda node: descend(node, 0.9, [None, 2][node.index]), job_server, tmp_path, join_step=1)
    assert first.result == second.result


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"decay": 0.9, "max_norm": 5}, "clipping is norm 5, but none"),
        pytest.param({"decay": 0.7, "overflow_step": 2}, "learning rate", marks=pytest.mark.slow),
    ],
)
def test_other_clipping_evicts_and_an_overflow_excuses_no_other_schedule(options, named, job_server, tmp_path):
    def script(node):
        return descend(node, **options) if node.index else descend(node, 0.9)

    first, second = run_nodes(script, job_server, tmp_path, join_step=1, may_fail=True)
    assert first.result > 0
    assert named in second.error


def test_a_schedule_that_lags_under_period_seconds_evicts_nobody(job_server, tmp_path):
    def script(node):
        node.seconds_per_sample = 0.2 * node.index
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), 1.0)
        with gt.attach(model, optimizer, strategy="local_sgd:period=4,period_seconds=0.1") as job:
            for _ in job.steps(20):
                node.on_batch(job, torch.zeros(1))
                optimizer.zero_grad()
                model.bias.sum().backward()
                optimizer.step()
                optimizer.param_groups[0]["lr"] *= 0.9
        return model.bias.item()

    first, second = run_nodes(script, job_server, tmp_path, join_step=0)
    assert first.result == second.result
    assert 0 < len(second.rows) < 16
