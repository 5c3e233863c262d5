"""Runs per-rank functions as real processes and records their communication."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any

import torch
from torch.distributed.rendezvous import rendezvous

from geartrain.common.devices import DeviceType
from geartrain.common.errors import ConfigurationError
from geartrain.common.resource_limits import check_int_range
from geartrain.core.context import Context
from geartrain.core.services import ServicePlacement, default_nodes, rank_roles
from geartrain.core.sync.requests import saves_on_preemption
from geartrain.core.trace.rank_log import RunRecord
from geartrain.runtime.launch.launch import current_launch
from geartrain.runtime.launch.local_launcher import launch
from geartrain.runtime.launch.loopback import patch_tcp_store
from geartrain.runtime.launch.node_discovery import assign_devices
from geartrain.runtime.launch.rank_process import RankProcess
from geartrain.runtime.launch.torch_settings import TorchSettings, threads_per_rank
from geartrain.runtime.launch.watchdog.deadline import DEFAULT_TIMEOUT
from geartrain.runtime.real.in_process import run_in_process
from geartrain.runtime.real.rank import RankLayout, open_rank, run_main


class RealEngine:
    """Runs ranks as processes on this node, with the caller's PyTorch settings and an equal share of its cores.

    A lone rank runs in the calling process, unless `isolated` is set.

    Args:
        device: Device type. Defaults to CUDA if every worker can have a device, and to the CPU otherwise.
        timeout: Seconds without progress on any rank before raising `DeadlockError`.
        isolated: Give every rank a new process and one thread, for measurements that must not depend on the caller.

    Example:
        record = RealEngine().run(main, workers=2)
    """

    def __init__(
        self,
        device: DeviceType | None = None,
        timeout: float = DEFAULT_TIMEOUT,
        isolated: bool = False,
    ) -> None:
        self.isolated = isolated
        self.device = device
        self.timeout = timeout

    def run(
        self,
        main: Callable[[Context], Any],
        *,
        workers: int,
        services: Sequence[ServicePlacement] = (),
        seed: int = 0,
        nodes: Sequence[int] | None = None,
        ranks: Sequence[int] | None = None,
    ) -> RunRecord:
        """Run `main(ctx)` on every worker and service, and return their logs and results.

        After Ctrl-C, the record so far is returned with `interrupted` set.

        Args:
            nodes: The node index that each rank sees, to try a multi-node layout on one machine.
                Default: see `default_nodes`.
            ranks: The workers of a larger run without services, whose devices and nodes these workers take.

        Raises:
            RunError: If a rank fails or hangs, or if the ranks' collectives do not match.
        """
        check_int_range("workers", workers, minimum=1)
        size = workers + len(services)
        devices = assign_devices(workers, (0,) * size, [_visible_devices()] * size)
        own_nodes = default_nodes(workers, services)
        if ranks is not None:
            count = ranks[-1] + 1
            all_devices = assign_devices(count, (0,) * count, [_visible_devices()] * count)
            devices = tuple(all_devices[rank] for rank in ranks)
            own_nodes = tuple(ranks)
        layout = RankLayout(
            roles=rank_roles(workers, services),
            nodes=own_nodes if nodes is None else tuple(nodes),
            devices=self._select_devices(devices, workers),
            seed=seed,
            timeout=self.timeout,
            on_local_cluster=nodes is None,
            uses_mps=self.device == "mps",
        )
        if size == 1 and not self.isolated:
            return run_in_process(main, layout)
        return launch(
            FunctionProgram(main, layout),
            layout.roles,
            timeout=self.timeout,
            # Servers mostly wait. Counting them would change the workers' rounding and speed between strategies.
            num_threads=1 if self.isolated else threads_per_rank(workers),
            settings=TorchSettings.capture(),
            preemptible=saves_on_preemption(main),
        )

    def _select_devices(self, available: tuple[int | None, ...], workers: int) -> tuple[int | None, ...]:
        """Return each rank's CUDA index, or None for the CPU, according to the requested device type."""
        if self.device == "cuda" and None in available[:workers]:
            raise ConfigurationError(
                f"{workers} workers need one CUDA device each, but fewer are available; "
                'use fewer workers, or device="cpu"'
            )
        return (None,) * len(available) if self.device == "cpu" else available


def has_gpu_per_worker(num_workers: int) -> bool:
    """Return whether this node, or the enclosing launch, has a CUDA device for each of `num_workers`."""
    topology = current_launch().topology
    if topology is not None:
        return None not in topology.cuda_index_by_rank[:num_workers]
    return len(_visible_devices()) >= num_workers


def _visible_devices() -> tuple[str, ...]:
    """The CUDA devices of this machine."""
    return tuple(map(str, range(torch.cuda.device_count()))) if torch.cuda.is_available() else ()


def _connect_store(rank: RankProcess) -> Any:
    """Connect to the launcher's rendezvous store."""
    store, _, _ = next(iter(rendezvous("env://", rank.rank, len(rank.job.roles))))
    return store


def _exit_barrier(rank: RankProcess) -> None:
    """Wait for all ranks to finish, since an early exit would look like a failure to the others.

    This uses the store because a group barrier could match, and corrupt, a collective that this rank skipped.
    """
    rank.heartbeat.finish()
    store = _connect_store(rank)
    store.set(f"left {rank.rank}", "")
    store.wait([f"left {other}" for other in range(len(rank.job.roles))], timedelta(days=365))


@dataclass(frozen=True)
class FunctionProgram:
    """Picklable callable that runs `main(ctx)` in each rank's process."""

    main: Callable[[Context], Any]
    layout: RankLayout

    def run(self, rank: RankProcess) -> Any:
        patch_tcp_store()
        connect = partial(_connect_store, rank)
        with open_rank(
            self.layout, rank.rank, connect, rank.recorder, exit_with_error=rank.fail, on_step=rank.on_step
        ) as ctx:
            try:
                _start_clock(rank, connect())
                result = run_main(self.main, ctx)
            except BaseException as error:
                rank.fail(error)  # before the groups are destroyed, so that this rank is seen to fail first
            _exit_barrier(rank)
        return result


def _start_clock(rank: RankProcess, store: Any) -> None:
    """Give all ranks the same time origin."""
    recorder = rank.recorder
    if rank.rank == 0:
        if recorder.engine_hooks is not None:
            recorder.engine_hooks.begin_program()
        store.set("origin", repr(time.monotonic()))
    recorder.set_time_origin(float(store.get("origin")))
