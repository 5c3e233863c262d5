"""torchrun's agent: it starts the ranks of a run on this host, and all of them again when one has failed."""

from __future__ import annotations

import signal
from collections.abc import Callable
from typing import Any

from torch.distributed.elastic.agent.server.api import RunResult, WorkerGroup, WorkerSpec
from torch.distributed.elastic.agent.server.local_elastic_agent import LocalElasticAgent

from geartrain.common.torch_compat import kill_after
from geartrain.engines.launch.loopback import HOST, Rendezvous
from geartrain.engines.launch.rank_process import end_group

BeginsAgain = Callable[[dict[int, int]], None]
"""Is given the exit status of the ranks that failed, when all have ended and none has begun again."""


class Agent(LocalElasticAgent):
    """An agent of one run.

    Args:
        run_id: of the run.
        entry, job: `entry(job)` is what each rank does.
        num_ranks, max_restarts: as torchrun's options.
        begins_again: see `BeginsAgain`.
        grace: seconds for ranks that are asked to end; PyTorch gives them half a minute.
        options: of PyTorch's class.

    Attributes:
        failed: exit status of the ranks that were seen to fail, which PyTorch's agent forgets when it begins again.
    """

    def __init__(
        self,
        run_id: str,
        entry: Callable[[Any], None],
        job: Any,
        *,
        num_ranks: int,
        max_restarts: int,
        begins_again: BeginsAgain,
        grace: int,
        **options: Any,
    ) -> None:
        spec = WorkerSpec(
            role="default",
            local_world_size=num_ranks,
            entrypoint=entry,
            args=(job,),
            rdzv_handler=Rendezvous(run_id, self._meet),
            max_restarts=max_restarts,
            monitor_interval=0.05,
            local_addr=HOST,
        )
        super().__init__(spec, start_method="forkserver", **options)
        self.failed: dict[int, int] = {}
        self._grace = grace
        self._started: dict[int, int] = {}
        self._begins_again = begins_again

    def _meet(self) -> None:
        if self.failed:
            self._begins_again(self.failed)

    def _start_workers(self, worker_group: WorkerGroup) -> dict[int, Any]:
        self.clean()
        self._started = super()._start_workers(worker_group)
        kill_after(self._grace, self._pcontext)
        return self._started

    def clean(self) -> None:
        """End what the ranks, which have ended, have left behind."""
        for process in self._started.values():
            end_group(process)

    def _shutdown(self, death_sig: signal.Signals = signal.SIGTERM, timeout: int = 30) -> None:
        if self._pcontext:
            self._pcontext.close(death_sig, timeout=self._grace)
        super()._shutdown(death_sig)

    def _monitor_workers(self, worker_group: WorkerGroup) -> RunResult:
        result: RunResult = super()._monitor_workers(worker_group)
        self.failed = {rank: failure.exitcode for rank, failure in result.failures.items()}
        return result
