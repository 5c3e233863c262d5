"""Runs a lone worker in the calling process, where debuggers and profilers see it."""

from __future__ import annotations

import gc
import signal
import time
from bdb import BdbQuit
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch

from geartrain.common.errors import GeartrainError, RankFailed, RunError
from geartrain.common.torch_compat import make_local_store
from geartrain.common.usercode.stack_frames import register_entry_point
from geartrain.core.context import Context
from geartrain.core.sync.requests import saves_on_preemption
from geartrain.core.task.rng import fork_rng
from geartrain.core.trace.rank_log import RankLog, RunRecord
from geartrain.runtime.launch.child_processes import temporary_environ
from geartrain.runtime.launch.linux_syscalls import retain_freed_heap_memory
from geartrain.runtime.launch.loopback import LOOPBACK_ENV
from geartrain.runtime.launch.preemption import save_when_signalled
from geartrain.runtime.launch.rank_exits import rank_error
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder
from geartrain.runtime.launch.rank_process import RankFailure
from geartrain.runtime.launch.signals import SignalReceived, raise_on_signals
from geartrain.runtime.launch.watchdog.rank_watchdog import RankWatchdog
from geartrain.runtime.real.rank import RankLayout, open_rank, run_main


def run_in_process(main: Callable[[Context], Any], layout: RankLayout) -> RunRecord:
    """Run `main(ctx)` as the only rank of `layout`. See `Engine.run`.

    The caller gets back its random state, process groups, environment and signal handlers.
    """
    register_entry_point(_run_rank)  # or a rank inside geartrain would be reported at the user's call of `train`
    record = _run_rank(main, layout)
    gc.collect()  # hooks form cycles with the model, whose memory the caller needs back
    return record


def _run_rank(main: Callable[[Context], Any], layout: RankLayout) -> RunRecord:
    recorder = RankLogRecorder(RankLog(0, "worker"))
    store = make_local_store()
    start_time = time.monotonic()
    signals: list[int] = []
    step: int | None = None

    def on_step(index: int) -> None:
        nonlocal step
        step = index

    def make_record(result: Any = None, interrupted: str | None = None) -> RunRecord:
        wall = time.monotonic() - start_time
        logs = [recorder.snapshot(failed=interrupted is not None)]
        return RunRecord(engine="real", logs=logs, results=[result], wall=wall, virtual=False, interrupted=interrupted)

    retain_freed_heap_memory()
    try:
        with _separate_from_caller(layout), raise_on_signals(), ExitStack() as stack:
            watchdog = RankWatchdog(recorder, layout.timeout)
            ctx = stack.enter_context(
                open_rank(layout, 0, lambda: store, recorder, exit_with_error=watchdog.fail, on_step=on_step)
            )
            stack.callback(ctx.end_daemon_tasks)  # they would keep the model in memory
            if saves_on_preemption(main):
                signals = stack.enter_context(save_when_signalled(store, 1, watchdog.fail, lambda: step is not None))
            recorder.set_time_origin(time.monotonic())
            with watchdog:
                result = run_main(main, ctx)
    except KeyboardInterrupt:
        return make_record(interrupted="SIGINT")
    except SignalReceived as received:
        return make_record(interrupted="SIGINT" if signal.SIGINT in signals else str(received))
    except RunError as error:
        error.rank = 0
        if error.step is None:
            error.step = step
        error.record = make_record(interrupted=type(error).__name__)
        raise
    except (GeartrainError, BdbQuit):
        raise
    except (Exception, SystemExit) as error:
        failed = rank_error(RankFailure.from_exception(error), 0, "worker", step)
        assert isinstance(failed, RankFailed)
        failed.record = make_record(interrupted=type(failed).__name__)
        raise failed from error
    return make_record(result, "SIGINT" if signal.SIGINT in signals else None)


@contextmanager
def _separate_from_caller(layout: RankLayout) -> Iterator[None]:
    """Compute gradients and listen on loopback, as a new worker process would, and then restore the caller's state."""
    with ExitStack() as stack:
        if layout.devices[0] is not None:
            stack.enter_context(torch.cuda.device(layout.devices[0]))
        stack.callback(torch.set_num_threads, torch.get_num_threads())
        with fork_rng(), torch.inference_mode(False), torch.enable_grad(), temporary_environ(LOOPBACK_ENV):
            yield
