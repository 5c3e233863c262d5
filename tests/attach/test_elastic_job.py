"""Scripts on two nodes and a real server, compared with their single-process runs. The second node joins late."""

import atexit
import os
import signal
import sys
import time
from collections import Counter
from contextlib import suppress
from functools import partial
from unittest import mock

import pytest
import torch
from torch.nn.utils import clip_grad_norm_
from torch.utils.data import DataLoader

import geartrain as gt
from geartrain.attach.data.batch_source import BatchSource
from geartrain.checkpoint.finished_runs import remove_run
from tests.elastic.standby import standby_by_steps
from tests.job_server import start_server
from tests.script_nodes import run_nodes, with_two_workers, with_two_workers_on_second_node
from tests.tiers import slow
from tests.trainer.example_loops import (
    INPUTS,
    SCRIPTS,
    TARGETS,
    Unattached,
    contrastive_loop,
    epoch_loop,
    flat_weights,
    gan,
    make_model,
    scaled_loop,
)

pytestmark = [pytest.mark.multi, pytest.mark.extended, pytest.mark.timeout(300)]
attach_ddp = partial(gt.attach, strategy="ddp")


def assert_all_equal(nodes, expected):
    for node in nodes:
        assert node.rows
        torch.testing.assert_close(node.result, expected)


@pytest.mark.parametrize("name", ["accumulation", slow("stream"), slow("gan"), slow("summed")])
def test_nodes_end_with_the_model_of_a_single_process(name, job_server, tmp_path):
    """CI trains the GAN with a lost node, and a summed loss in test_verification.py."""
    nodes = run_nodes(lambda node: SCRIPTS[name](attach_ddp, node.on_batch), job_server, tmp_path)
    assert_all_equal(nodes, SCRIPTS[name](Unattached))


def test_nodes_take_whole_batches_in_a_loop_that_asks_for_the_end_of_its_step(job_server, tmp_path):
    def script(node):
        with mock.patch("geartrain.elastic.record_shares.may_divide_microbatches", return_value=False):
            return contrastive_loop(attach_ddp, node.on_batch)

    main, other = nodes = run_nodes(script, job_server, tmp_path, join_step=2)
    assert_all_equal(nodes, contrastive_loop(Unattached))
    assert {len(rows) for rows in main.batches + other.batches} == {4}
    assert len(main.batches) < 6 * 15


@pytest.mark.parametrize("name", ["gan", pytest.param("summed", marks=pytest.mark.slow)])
def test_a_main_node_with_two_workers_repeats_the_step_of_a_lost_node(name, job_server, tmp_path):
    def script(node):
        def on_batch(job, rows):
            if node.index == 2 and job.step >= 10:
                job.close()
                raise ValueError("planned")
            node.on_batch(job, rows)

        node.seconds_per_sample = 0.03  # so that the other node joins in time
        return SCRIPTS[name](attach_ddp, on_batch)

    script = with_two_workers(script, first_index=0)
    *workers, other = run_nodes(script, job_server, tmp_path, count=3, join_step=None, may_fail=True)
    assert other.rows and other.error.endswith("planned\n")
    assert_all_equal(workers, SCRIPTS[name](Unattached))


def test_shares_change_without_restarting_the_loaders_processes(job_server, tmp_path):
    def script(node):
        node.seconds_per_sample = [0.004, 0.02][node.index]
        with mock.patch.object(
            BatchSource, "load_indices", autospec=True, side_effect=BatchSource.load_indices
        ) as load:
            fit_mean(node, DataLoader(range(24 * 40 + 10), 24, num_workers=1), epochs=1)
        return load.call_count

    main, other = run_nodes(script, job_server, tmp_path, join_step=0)
    assert sorted(main.rows + other.rows) == list(range(24 * 40 + 10))
    assert len(other.batches[0]) == 12 and len(other.batches[-2]) <= 8
    assert all(len(batch) % 2 == 0 for batch in main.batches + other.batches)  # as mixup needs, also in the last
    assert (main.result, other.result) == (2, 2)  # only a node that was just verified takes samples at once


def test_nodes_take_equally_many_tokens_and_end_with_the_model_of_a_single_process(job_server, tmp_path):
    lengths = [40, 38, 1, 2, 3, 4, 2, 2] * 20
    dataset = [(row, torch.linspace(0, row, length)) for row, length in enumerate(lengths)]

    def train(attach, on_batch=lambda job, rows: None):
        torch.manual_seed(0)
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), 1e-5)
        job = attach(model, optimizer)
        loader = job.shard(DataLoader(dataset, 8, collate_fn=list))
        for _ in job.epochs(1):
            for batch in loader:
                on_batch(job, torch.tensor([row for row, _ in batch]))
                torch.stack([model(tokens[:, None]).square().mean() for _, tokens in batch]).mean().backward()
                optimizer.step()
                optimizer.zero_grad()
        job.finish()
        return flat_weights(model)

    nodes = run_nodes(lambda node: train(attach_ddp, node.on_batch), job_server, tmp_path, join_step=0)
    assert_all_equal(nodes, train(Unattached))
    assert sorted(nodes[0].rows + nodes[1].rows) == list(range(len(lengths)))
    assert sum(lengths[row] > 30 for row in nodes[1].batches[0]) == 1  # the loader's order has both in the first half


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
        node.seconds_per_sample = 0.25 if node.index else 0.004
        with standby_by_steps(standby_steps):
            return epoch_loop(attach_ddp, node.on_batch)

    assert_all_equal(run_nodes(script, job_server, tmp_path, join_step=1), epoch_loop(Unattached))


def test_nodes_draw_other_noise_than_each_other_and_the_same_in_every_run(tmp_path):
    def script(node):
        torch.manual_seed(0)
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        noise = []
        with gt.attach(model, optimizer, strategy="ddp") as job:
            for _ in job.steps(3):
                noise.append(torch.rand(1))
                model(noise[-1]).sum().backward()
                optimizer.step()
        return torch.cat(noise).tolist()

    def run(folder):
        with start_server(folder / "server", min_nodes=2) as server:
            return [node.result for node in run_nodes(script, server, folder, join_step=None)]

    for name in ("first", "second"):
        (tmp_path / name).mkdir()
    main, other = run(tmp_path / "first")
    assert main != other
    assert run(tmp_path / "second") == [main, other]


@pytest.mark.slow
def test_a_shortfall_is_reported_until_a_node_joins(job_server, tmp_path):
    def script(node):
        if node.index == 1:
            return epoch_loop(attach_ddp, node.on_batch, max_share=8)
        with pytest.warns(RuntimeWarning, match="8 of the 12"):
            epoch_loop(attach_ddp, node.on_batch, max_share=8)
        return gt.init().elastic.record.dropped_samples

    first, second = run_nodes(script, job_server, tmp_path, join_step=2)
    steps_alone = [len(batch) for batch in first.batches].index(6)  # the audit of the other node is one of them
    assert first.result == steps_alone * (12 - 8) > 0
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
                scheduler.step(10 + epoch * [3, -1][node.index])
    return model.bias.item(), job.step, optimizer.param_groups[0]["lr"]


def test_local_data_counts_by_its_size_and_the_main_node_sets_the_learning_rate(tmp_path):
    def script(node):
        data = torch.ones(10) if node.index else torch.zeros(70)
        return fit_mean(node, DataLoader(data, 10), epochs=3, plateau=True, local=True)

    with start_server(tmp_path / "server", min_nodes=2) as server:
        main, other = run_nodes(script, server, tmp_path, join_step=None)
    assert main.result == pytest.approx((0.125, 24, 0.5 / 4))
    assert other.result == pytest.approx((0.125, 24, 0.5 / 2))  # the last reduction came after the last step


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


def stoppable_loop(node, attach, stop, skipped_steps=()):
    """`stop(job)` runs after each backward pass. The script catches Ctrl-C, and ends as if nothing had happened."""
    model = make_model()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    if node is not None:
        signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job ignores it
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})  # and the fork server blocks it
    job = attach(model, optimizer, schedulers=[scheduler])
    with suppress(KeyboardInterrupt):
        for step in job.steps(20, batch_size=12):
            rows = torch.arange(step, step + 12)[job.share]
            if node is not None:
                node.on_batch(job, rows)
            if step in skipped_steps:
                continue
            optimizer.zero_grad()
            (model(INPUTS[rows]) - TARGETS[rows]).square().mean().backward()
            stop(job)
            clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
            scheduler.step()
    job.finish()
    return flat_weights(model)


def never(job):
    pass


def stop_by(how):
    def stop(job):
        if job.step != 10:
            return
        if how == "exception":
            job.close()  # as at the exit of the interpreter, which a node of a test does not reach
            raise ZeroDivisionError
        os.kill(os.getpid(), signal.Signals[how])

    return stop


@pytest.mark.parametrize("how", ["SIGINT", pytest.param("SIGTERM", marks=pytest.mark.slow)])
def test_another_node_that_stops_only_leaves(how, job_server, tmp_path):
    def script(node):
        stoppable_loop(node, attach_ddp, stop_by(how) if node.index else never)
        return gt.init().elastic.final_step

    main, other = run_nodes(script, job_server, tmp_path, join_step=2, may_fail=True)
    assert (main.result, other.result) == (20, None)
    assert other.error is None if how == "SIGINT" else "SystemExit: 75" in other.error
    assert not (tmp_path / "node-1" / ".geartrain").exists()


def test_another_node_whose_script_dies_of_ctrl_c_has_left(job_server, tmp_path):
    def script(node):
        atexit._clear()  # those of the fork server

        def stop(job):
            if node.index and job.step >= 10:
                sys.last_value = KeyboardInterrupt()
                atexit._run_exitfuncs()
                sys.exit()

        stoppable_loop(node, attach_ddp, stop)
        return [event.kind for event in gt.init().elastic.record.events]

    main, _ = run_nodes(script, job_server, tmp_path, join_step=2, may_fail=True)
    assert main.result == ["joined", "joined", "left"]


@pytest.mark.parametrize(("how", "saved_step"), [slow("SIGINT", 11), ("SIGTERM", 11), ("exception", 10)])
def test_the_main_node_saves_when_it_stops_and_resumes_without_any_code(how, saved_step, job_server, tmp_path):
    def resume(node):
        os.environ["GEARTRAIN_RESUME"] = "1"
        return stoppable_loop(node, attach_ddp, never)

    run_nodes(
        lambda node: stoppable_loop(node, attach_ddp, stop_by(how)),
        job_server,
        tmp_path,
        count=1,
        join_step=None,
        may_fail=True,
    )
    nodes = run_nodes(resume, job_server, tmp_path, join_step=12)
    assert nodes[0].batches[0][0] == saved_step
    assert_all_equal(nodes, stoppable_loop(None, Unattached, never))


def loop_with_one_weight_per_step(node, stop_at=None):
    """Step t moves only weight t, by its learning rate times the clipped gradient. It raises at `stop_at` in step 4."""
    model = torch.nn.Linear(8, 1, bias=False)
    torch.nn.init.zeros_(model.weight)

    def reach(place):
        if place == stop_at and step == 4:
            raise ZeroDivisionError

    class FailingSGD(torch.optim.SGD):
        def step(self):
            super().step()
            if job.step_hooks.is_updating and job.step == 5:
                reach("provisional step")

    optimizer = FailingSGD(model.parameters(), 1.0)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    scaler = torch.amp.GradScaler("cpu")
    with gt.attach(model, optimizer, strategy="ddp:delay=1", schedulers=[scheduler], resume=True) as job:
        for step in job.steps(8, batch_size=12):
            rows = torch.full((12,), step)[job.share]
            node.on_batch(job, rows)
            optimizer.zero_grad()
            loss = model(torch.eye(8)[rows]).mean()
            reach("forward")
            scaler.scale(loss).backward()
            reach("backward")
            scaler.unscale_(optimizer)
            clip_grad_norm_(model.parameters(), 0.5)
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()
            reach("logging")
    return model.weight[0].tolist()


EACH_STEP_ONCE = pytest.approx([-0.5 * 0.9**step for step in range(8)], rel=1e-5)


@pytest.mark.parametrize("stop_at", [slow("backward"), "provisional step"])
def test_an_error_with_a_mean_in_flight_loses_and_repeats_no_update(stop_at, tmp_path):
    def script(node):
        if node.index == 0:
            with pytest.raises(ZeroDivisionError):
                loop_with_one_weight_per_step(node, stop_at)
            node.batches.clear()
        return loop_with_one_weight_per_step(node)

    with start_server(tmp_path / "server", min_nodes=2) as server:
        main, other = run_nodes(script, server, tmp_path, join_step=None)
    assert main.rows[0] >= 4
    assert main.result == EACH_STEP_ONCE
    assert other.result == main.result


@pytest.mark.parametrize(
    ("rank", "stop_at", "saved_step"),
    [
        (0, "logging", 5),
        pytest.param(0, "backward", 4, marks=pytest.mark.slow),
        pytest.param(1, "forward", 4, marks=pytest.mark.slow),
    ],
)
def test_one_worker_of_the_main_node_raises_with_a_mean_in_flight(rank, stop_at, saved_step, job_server, tmp_path):
    def run(place):
        def script(node):
            os.chdir(tmp_path)
            return loop_with_one_weight_per_step(node, place if node.index == rank else None)

        return run_nodes(with_two_workers(script, first_index=0), job_server, tmp_path, join_step=None, may_fail=True)

    assert run(stop_at)[rank].error.endswith("ZeroDivisionError\n")
    for worker in run(None):
        assert worker.rows[0] == saved_step
        assert worker.result == EACH_STEP_ONCE


@pytest.mark.parametrize("strategy", ["ddp", pytest.param("auto:exact=true", marks=pytest.mark.slow)])
def test_a_batch_that_the_main_node_skips_is_skipped_by_all(strategy, job_server, tmp_path):
    def script(node):
        return stoppable_loop(node, partial(gt.attach, strategy=strategy), never, [[5, 9, 19], [9]][node.index])

    nodes = run_nodes(script, job_server, tmp_path, join_step=2)
    assert_all_equal(nodes, stoppable_loop(None, Unattached, never, [5, 9, 19]))


@pytest.mark.parametrize("strategy", ["ddp", "local_sgd:period=3"])
def test_a_batch_that_another_node_skips_is_dropped_only_with_local_steps(strategy, job_server, tmp_path):
    def script(node):
        node.seconds_per_sample = 0.01
        weights = stoppable_loop(node, partial(gt.attach, strategy=strategy), never, [[], [5, 9]][node.index])
        return weights, gt.init().elastic.record.dropped_samples

    main, other = run_nodes(script, job_server, tmp_path, join_step=2)
    torch.testing.assert_close(main.result[0], other.result[0], rtol=0, atol=0)
    if strategy == "ddp":
        torch.testing.assert_close(main.result, (stoppable_loop(None, Unattached, never), 0))
    else:
        assert main.result[1] == sum(len(rows) for rows in other.batches if rows[-1] - 11 in (5, 9)) > 0


@pytest.mark.parametrize(("strategy", "skipping_node"), [("ddp", 1), ("ddp:delay=1", 0)])
def test_updates_that_one_node_skips_after_backward_evict_nobody(strategy, skipping_node, tmp_path):
    def script(node):
        model = torch.nn.Linear(1, 1)
        torch.nn.init.zeros_(model.weight)
        torch.nn.init.zeros_(model.bias)
        optimizer = torch.optim.SGD(model.parameters(), 1.0)
        with gt.attach(model, optimizer, strategy=strategy) as job:
            for step in job.steps(16, batch_size=4):
                optimizer.zero_grad()
                model(torch.zeros(len(job.share), 1)).mean().backward()
                if node.index == skipping_node and step in (3, 9):
                    continue
                optimizer.step()
        return model.bias.item(), [event.kind for event in gt.init().elastic.record.events if event.kind != "joined"]

    with start_server(tmp_path / "server", min_nodes=2) as server:
        main, other = run_nodes(script, server, tmp_path, join_step=None)
    assert main.result == other.result == (pytest.approx([-14, -16][skipping_node]), ["repaired", "repaired"])


@pytest.mark.parametrize("clears_gradients", [True, False])
def test_a_skipped_update_is_told_from_an_unannounced_accumulation(clears_gradients, job_server, tmp_path):
    def script(node):
        model = torch.nn.Linear(1, 1)
        torch.nn.init.zeros_(model.bias)
        optimizer = torch.optim.SGD(model.parameters(), 1.0)
        with attach_ddp(model, optimizer, checkpoint_every=0) as job:
            for step in job.steps(4):
                if clears_gradients:
                    optimizer.zero_grad()
                model.bias.sum().backward()
                if step % 2:
                    optimizer.step()
                    optimizer.zero_grad()
        return model.bias.item()

    [main] = run_nodes(script, job_server, tmp_path, count=1, join_step=None, may_fail=True)
    assert main.result == -2 if clears_gradients else "num_microbatches" in main.error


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


@pytest.mark.parametrize("is_adaptive", [False, True])
def test_a_node_that_overwrites_the_main_nodes_rate_is_evicted_unless_its_optimizer_adapts_it(
    is_adaptive, job_server, tmp_path
):
    def script(node):
        class Adaptive(torch.optim.SGD):
            def step(self):
                self.param_groups[0]["lr"] *= 0.9 - 0.1 * node.index
                super().step()

        model = torch.nn.Linear(1, 1)
        optimizer = (Adaptive if is_adaptive else torch.optim.SGD)(model.parameters(), 1.0)
        with gt.attach(model, optimizer, strategy="local_sgd:period=2") as job:
            for step in job.steps(8):
                node.on_batch(job, torch.zeros(1))
                if not is_adaptive:
                    optimizer.param_groups[0]["lr"] = (1 + node.index) / (1 + step)
                optimizer.zero_grad()
                model.bias.sum().backward()
                optimizer.step()
        return model.bias.item()

    first, second = run_nodes(script, job_server, tmp_path, join_step=0, may_fail=True)
    if is_adaptive:
        assert second.result == first.result
    else:
        assert "evicted: its learning rate" in second.error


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


def test_another_node_follows_the_main_nodes_batch_and_epochs_and_saves_nothing(job_server, tmp_path):
    """The second node is much slower between epochs, so the job begins some of them without it."""

    def script(node):
        model = make_model()
        optimizer = torch.optim.Adam(model.parameters(), 0.01)
        job = attach_ddp(model, optimizer) if node else Unattached()
        is_other = node is not None and node.index > 0
        order = torch.Generator().manual_seed(0)
        loader = job.shard(DataLoader(range(60), 4 if is_other else 10, shuffle=True, generator=order))
        saved = []
        for epoch in job.epochs(1, 2 if is_other else 5):
            for rows in loader:
                if node:
                    node.on_batch(job, rows)
                optimizer.zero_grad()
                (model(INPUTS[rows]) - TARGETS[rows]).square().mean().backward()
                optimizer.step()
            if job.is_main:
                saved.append(epoch)
            elif epoch < 4:
                time.sleep(1.5)
        job.finish()
        return flat_weights(model), saved

    main, other = run_nodes(script, job_server, tmp_path, join_step=0)
    torch.testing.assert_close(main.result, script(None))
    torch.testing.assert_close(other.result, (main.result[0], []))
    assert Counter(main.rows + other.rows) == dict.fromkeys(range(60), 4)
    assert max(len(rows) for rows in other.batches) <= 4


def evaluating_loop(node, *, strategy="ddp", epochs=50, last_epoch=None, crash_step=None):
    """Five steps per epoch, in the order of the global generator. Only the main node evaluates, and stops early."""
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    job = gt.attach(model, optimizer, strategy=strategy, checkpoint_every=1) if node else Unattached()
    loader = job.shard(DataLoader(range(60), 12, shuffle=True, num_workers=1, persistent_workers=True))
    for epoch in job.epochs(epochs):
        for rows in loader:
            if node:
                node.on_batch(job, rows)
                if job.step == crash_step:
                    job.close()
                    return None
            optimizer.zero_grad()
            (model(INPUTS[rows]) - TARGETS[rows]).square().mean().backward()
            optimizer.step()
        job.mean(epoch)
        if job.is_main:
            list(DataLoader(range(60), 30))
            if epoch == last_epoch:
                break
    job.finish()
    return flat_weights(model)


def test_an_early_stop_has_the_plain_order_and_leaves_no_checkpoint(job_server, tmp_path):
    def script(node):
        with mock.patch("geartrain.attach.checkpoints.periodic._remove_after_success") as remove_later:
            weights = evaluating_loop(node, last_epoch=3)
        if node.index == 0:
            [run] = remove_later.call_args.args
            assert list(run.glob("stopped-early-*"))
            remove_run(run)
        return weights

    nodes = run_nodes(script, job_server, tmp_path, join_step=2)
    assert_all_equal(nodes, evaluating_loop(None, last_epoch=3))
    assert not list(tmp_path.rglob(".geartrain"))


def test_an_early_stop_keeps_the_local_steps_of_all_nodes(tmp_path):
    def script(node, **options):
        node.seconds_per_sample = 0.01
        weights = evaluating_loop(node, strategy="local_sgd:period=4", **options)
        return weights, gt.init().elastic.record.samples

    with start_server(tmp_path / "server", min_nodes=2) as server:
        main, other = run_nodes(partial(script, last_epoch=1), server, tmp_path, join_step=None)
    assert len(main.rows + other.rows) == main.result[1] == 120
    torch.testing.assert_close(main.result, other.result)


def test_a_node_follows_a_main_node_that_restarts_with_more_epochs(job_server, tmp_path):
    def script(node):
        if node.index == 0:
            evaluating_loop(node, epochs=2, crash_step=8)
            os.environ["GEARTRAIN_RESUME"] = "1"
            node.join_step = 8
            node.may_join.clear()
        weights = evaluating_loop(node, epochs=2 if node.index else 5)
        return weights, [event.kind for event in gt.init().elastic.record.events]

    main, other = run_nodes(script, job_server, tmp_path, join_step=2)
    for node in (main, other):
        torch.testing.assert_close(node.result[0], evaluating_loop(None, epochs=5))
    assert main.result[1] == ["joined", "joined"]
    assert len(other.batches) > 15
