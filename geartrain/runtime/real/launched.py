"""The real engine under a launcher, where each launched process is one rank. Restarts are the launcher's job."""

from __future__ import annotations

import gc
import signal
import textwrap
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist

from geartrain.common.errors import GeartrainError, PreemptedError, RankFailed, RunError
from geartrain.common.options import Option
from geartrain.common.torch_compat import make_prefix_store
from geartrain.core.context import Context
from geartrain.core.services import ServicePlacement, rank_roles
from geartrain.core.sync.requests import saves_on_preemption
from geartrain.core.task.rng import fork_rng
from geartrain.core.trace.rank_log import RankLog, RunRecord
from geartrain.runtime.launch.launch import LaunchedJob
from geartrain.runtime.launch.links import RunLinks
from geartrain.runtime.launch.linux_syscalls import retain_freed_heap_memory
from geartrain.runtime.launch.preemption import save_when_signalled
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder
from geartrain.runtime.launch.signals import SignalReceived
from geartrain.runtime.launch.watchdog.rank_watchdog import RankWatchdog
from geartrain.runtime.real.context import RealContext
from geartrain.runtime.real.rank import RankLayout, open_rank, run_main

_IDLE = "idle"


@dataclass
class RankOutcome:
    """What a rank sends to the first process after a run."""

    log: RankLog
    result: Any = None
    has_received_ctrl_c: bool = False


class LaunchedEngine:
    """Runs one rank in this process. Workers are the first ranks of the launch, servers follow, and the rest waits.

    Args:
        device: "cpu", "cuda" or "mps".
        timeout: Seconds without progress on any rank before raising `RankFailed`.
    """

    def __init__(self, launch: LaunchedJob, device: str, timeout: float) -> None:
        self._launch = launch
        self._device = device
        self._timeout = timeout

    def run(
        self,
        main: Callable[[Context], Any],
        *,
        workers: int,
        services: Sequence[ServicePlacement] = (),
        seed: int = 0,
        ranks: Sequence[int] | None = None,
    ) -> RunRecord:
        """Run this process's own `main`. All processes must call this; only the first one's record has the logs.

        Args:
            ranks: The processes that are the workers of a run without services, if they are not the first ones.
        """
        launch = self._launch
        topology = launch.topology
        assert topology is not None, "a launched job has a topology"
        launch.check_size(workers, len(services))
        size = workers + len(services)
        if ranks is None:
            ranks = range(size)
        devices: tuple[int | None, ...] = (None,) * launch.size
        if self._device == "cuda":
            count = ranks[-1] + 1
            devices = topology.assign_devices(count - len(services), count)
        layout = RankLayout(
            roles=rank_roles(workers, services),
            nodes=tuple(topology.machine_by_rank[rank] for rank in ranks),
            devices=tuple(devices[rank] for rank in ranks),
            seed=seed,
            timeout=self._timeout,
            uses_mps=self._device == "mps",
        )
        outcome = RankOutcome(RankLog(launch.rank, _IDLE))
        if launch.rank in ranks:
            rank = ranks.index(launch.rank)
            outcome = RankOutcome(RankLog(rank, layout.roles[rank]))
        prefix = launch.new_prefix()
        begin = time.monotonic()
        try:
            with self._open_links(prefix, ranks) as links:
                self._run_rank(main, layout, prefix, outcome, links)
        except GeartrainError as error:
            if not launch.is_broken:  # all ranks have ended, as after a loss of NaN
                record = self._gather_record(outcome, begin)
                if isinstance(error, RunError):
                    error.record = record
            raise
        gc.collect()  # hooks form cycles with the model, whose memory the caller needs back
        return self._gather_record(outcome, begin)

    @contextmanager
    def _open_links(self, name: str, ranks: Sequence[int]) -> Iterator[RunLinks | None]:
        """Yield the launcher's own links, if it has any. As with gloo, the others notice if this rank gives up."""
        launch = self._launch
        if launch.open_links is None or launch.rank not in ranks:
            yield None
            return
        links = launch.open_links(name, ranks)
        try:
            yield links
        except BaseException as error:
            links.close(str(error) or f"rank {launch.rank} was interrupted")
            raise
        links.close(None)

    def _gather_record(self, outcome: RankOutcome, begin: float) -> RunRecord:
        outcomes = self._launch.gather(outcome)
        is_interrupted = self._launch.on_rank_zero(lambda: any(each.has_received_ctrl_c for each in outcomes))
        active = [each for each in outcomes if each.log.role != _IDLE]
        return RunRecord(
            engine="real",
            logs=[each.log for each in active],
            results=[each.result for each in active],
            wall=time.monotonic() - begin,
            virtual=False,
            interrupted="SIGINT" if is_interrupted else None,
        )

    def _run_rank(
        self,
        main: Callable[[Context], Any],
        layout: RankLayout,
        prefix: str,
        outcome: RankOutcome,
        links: RunLinks | None,
    ) -> None:
        """Fill in `outcome`, and return when all ranks have ended."""
        launch = self._launch
        recorder = RankLogRecorder(outcome.log)
        signals: list[int] = []
        retain_freed_heap_memory()

        def connect() -> Any:
            return make_prefix_store(launch.store.clone(), prefix)

        # The groups outlive the inner block, because destroying them would fail a rank that has not finished.
        try:
            with ExitStack() as stack, launch.together(has_deadline=False), self._report_failure(recorder):
                watchdog = stack.enter_context(RankWatchdog(recorder, self._timeout, connect(), launch.find_silence))
                if saves_on_preemption(main):
                    signals = stack.enter_context(save_when_signalled(connect(), layout.num_workers, watchdog.fail))
                if outcome.log.role != _IDLE:
                    rank = open_rank(
                        layout, outcome.log.rank, connect, recorder, exit_with_error=watchdog.fail, links=links
                    )
                    ctx = stack.enter_context(rank)
                    stack.callback(self._close_rank, ctx)
                    # All have just left a barrier, which aligns the machines. The ranks of one share its clock.
                    origin = connect().compare_set(f"origin-{layout.nodes[ctx.rank]}", "", repr(time.monotonic()))
                    recorder.set_time_origin(float(origin))
                    with fork_rng(), torch.inference_mode(False), torch.enable_grad():
                        outcome.result = run_main(main, ctx)
        except SignalReceived:
            raise PreemptedError(
                "the job was pre-empted, and a worker did not finish its step in time for a checkpoint\n"
                "  continue from the previous one with {}",
                Option("resume", True),
            ) from None
        finally:
            if not launch.is_broken:
                outcome.log = recorder.snapshot(failed=recorder.recording)  # it stops recording when `main` returns
        outcome.has_received_ctrl_c = signal.SIGINT in signals

    def _close_rank(self, ctx: RealContext) -> None:
        if not self._launch.is_broken:
            ctx.shutting_down = True
            ctx.end_daemon_tasks()

    @contextmanager
    def _report_failure(self, recorder: RankLogRecorder) -> Iterator[None]:
        """Convert any error of this rank to a `GeartrainError`, which all processes then handle alike."""
        try:
            yield
        except GeartrainError:
            raise
        except (Exception, SystemExit) as error:
            log = recorder.log
            step = log.steps[-1].step if log.steps else None
            during = "" if step is None else f" in step {step}"
            if recorder.comm_error is not None or isinstance(error, dist.DistError):
                self._launch.is_broken = True
                reason = str(error).partition("\n")[0]
                text = f"lost the connection to another rank{during}, whose output may say why\n  {reason}"
            else:
                trace = textwrap.indent("".join(traceback.format_exception(error)), "  ").rstrip()
                text = f"raised {type(error).__name__}{during}: {error}\n{trace}"
            raise RankFailed(f"rank {log.rank} ({log.role}) {text}", rank=log.rank, step=step) from error
