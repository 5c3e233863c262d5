"""One worker trains in the calling process, and leaves it as it was."""

import os
import signal
import sys
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from functools import partialmethod

import psutil
import pytest
import torch
import torch.distributed as dist

import geartrain as gt
from geartrain.common.errors import PreemptedError, RankFailed
from geartrain.common.usercode.stack_frames import user_stack
from geartrain.common.usercode.thread_stacks import thread_stacks
from geartrain.core.task.rng import peek_random_numbers
from geartrain.runtime.real.engine import RealEngine
from tests.raising import raises_with
from tests.runtime.small_task import small_task


def train(action=lambda model: None, steps=12, **options):
    """Train with `action(model)` in step 9, which no trial before the training reaches."""
    task = small_task(after_step=lambda model, step: action(model) if step == 9 else None)
    return gt.train(task, workers=1, steps=steps, **options)


def caller_state():
    handlers = [signal.getsignal(signum) for signum in signal.valid_signals()]
    settings = torch.get_num_threads(), torch.is_grad_enabled()
    return dict(os.environ), handlers, settings, peek_random_numbers(), dist.group.WORLD, sys.excepthook


def test_the_task_and_its_callbacks_run_in_the_calling_thread_under_its_profiler():
    threads = []
    lock = threading.Lock()  # which could not be sent to another process

    def note_thread(_):
        with lock, torch.profiler.record_function("user code"):
            threads.append(threading.current_thread())

    with torch.profiler.profile() as profile:
        train(note_thread, callbacks=note_thread, log_every=12)
    assert len(threads) > 1 and set(threads) == {threading.current_thread()}
    assert [event.name for event in profile.events()].count("user code") == len(threads)


def test_the_caller_keeps_its_state_after_a_success_and_a_failure():
    train()  # some imports set variables
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        before = caller_state()
        train(strategy="fsdp")
        assert caller_state() == before
        with raises_with(RankFailed, match="ZeroDivisionError", rank=0, step=9) as caught:
            train(lambda model: 1 / 0)
        assert isinstance(caught.value.__cause__, ZeroDivisionError)
        assert caller_state() == before
        dist.barrier()
    finally:
        dist.destroy_process_group()


@pytest.mark.parametrize("strategy", ["single", "ddp", "fsdp", "diloco"])
def test_the_model_is_freed(strategy):
    weights = []
    train(lambda model: weights.append(weakref.ref(next(model.parameters()))), strategy=strategy)
    assert weights[0]() is None


def test_it_listens_only_on_loopback(monkeypatch):
    def listening():
        return {item.laddr for item in psutil.Process().net_connections() if item.status == "LISTEN"}

    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "ib0")
    before = listening()
    opened = set()
    train(lambda model: opened.update(listening() - before))
    assert opened and {address.ip for address in opened} <= {"127.0.0.1", "::1"}


@pytest.mark.extended
def test_losses_are_those_of_a_worker_in_its_own_process(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(RealEngine, "__init__", partialmethod(RealEngine.__init__, isolated=True))
        expected = train().quality.losses
    assert train().quality.losses == expected
    assert train(callbacks=lambda metrics: torch.rand(1), log_every=1).quality.losses == expected
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(train).result().quality.losses == expected


@pytest.mark.extended
@pytest.mark.parametrize(
    ("signum", "error"),
    [(signal.SIGTERM, PreemptedError), (signal.SIGUSR1, PreemptedError), (signal.SIGINT, KeyboardInterrupt)],
)
def test_a_signal_loses_no_step(signum, error, tmp_path):
    taken = []

    def after_step(model, step):
        taken.append(step + 1)
        if step == 9:
            signal.raise_signal(signum)
        time.sleep(0.01)

    previous = signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
    try:
        with pytest.raises(error):
            gt.train(small_task(after_step=after_step), workers=1, steps=5000, out=tmp_path)
    finally:
        signal.signal(signal.SIGINT, previous)
    resumed = train(steps=taken[-1] + 2, out=tmp_path, resume=True)
    assert resumed.resumed_from == taken[-1]
    assert resumed.quality.losses == train(steps=taken[-1] + 2).quality.losses


def test_the_reported_stack_of_the_rank_omits_its_caller():
    def main(ctx):
        return [function for _, _, function in user_stack(thread_stacks()[threading.get_ident()])]

    assert RealEngine().run(main, workers=1).results == [["main"]]


def test_an_idle_background_task_ends_with_the_run():
    def main(ctx):
        threads = ctx.queue()
        ctx.spawn(lambda: threads.put(threading.current_thread()) or ctx.queue().get(), "idle", daemon=True)
        return threads.get()

    thread = RealEngine().run(main, workers=1).results[0]
    thread.join(10)
    assert not thread.is_alive()


def test_the_error_of_a_background_task_ends_the_wait_for_it():
    def main(ctx):
        ctx.spawn(lambda: 1 / 0, "divide")
        ctx.queue().get()

    with pytest.raises(RankFailed, match="ZeroDivisionError"):
        RealEngine().run(main, workers=1)
