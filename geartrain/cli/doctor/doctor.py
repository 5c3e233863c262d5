"""Implements `geartrain.doctor`, which runs the configuration and network checks on all machines of a launch."""

from __future__ import annotations

import json
import statistics
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from datetime import timedelta
from pathlib import Path
from typing import Any

from geartrain.cli.doctor.cluster_file import write_cluster_file
from geartrain.cli.doctor.connectivity import (
    ProbeEndpoint,
    ProbeServer,
    check_reachability,
    measure_bandwidth,
)
from geartrain.cli.doctor.machine_info import MachineInfo, inspect_machine, requested_interface
from geartrain.cli.doctor.report import DoctorReport
from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.runtime.launch.child_processes import temporary_environ
from geartrain.runtime.launch.launcher_env import LaunchEnv, detect_launcher
from geartrain.runtime.launch.loopback import LOOPBACK_ADDRESS
from geartrain.runtime.launch.node_discovery import LaunchTopology, rendezvous_processes
from geartrain.simulator.cluster.round_robin import round_robin_pairs

_RENDEZVOUS_TIMEOUT = 60.0  # seconds (heuristic)
_SECONDS_PER_MACHINE = 10.0  # the longest that a round of bandwidth tests takes, with its timeouts
_STORE_KEY_PREFIX = "geartrain/cli/doctor"
_NUM_CLOCK_OFFSET_SAMPLES = 5  # heuristic


def doctor(
    *,
    cluster_out: str | Path | None = None,
    overwrite: bool = False,
    workers: int | None = None,
    device: str | None = None,
) -> DoctorReport | None:
    """Check the machines of a launch: interfaces, ports, versions, clocks, and the bandwidth between all pairs.

    Start the program with your launcher, once on each machine. Without a launcher, only this machine is checked.

    Args:
        cluster_out: A TOML file in which rank 0 describes the machines, for the `cluster` of `predict` and `compare`.
            Launch one process for each GPU. Nothing is written if a machine is unreachable.
        overwrite: Replace `cluster_out` if it exists.
        workers: The number of devices to describe. Default: as many as the launcher started, else one per GPU, else 1.
        device: The type of device to describe; see `train`.

    Returns:
        The report on rank 0, and None on the other ranks.

    Raises:
        ConfigurationError: If an argument is invalid, or `cluster_out` exists or cannot be written.

    Example:
        >>> doctor().problems  # doctest: +SKIP
        []
    """
    if cluster_out is None:
        for name, value in (("overwrite", overwrite or None), ("workers", workers), ("device", device)):
            if value is not None:
                raise ConfigurationError("{} has no effect without {}", Option(name), Option("cluster_out"))
    elif Path(cluster_out).suffix != ".toml":
        raise ConfigurationError("{}: give a name that ends in .toml", Option("cluster_out", cluster_out))

    launched = detect_launcher()
    if launched is not None:
        report, are_reachable = _check_machines(launched)
    else:
        alone = _single_process_launch()
        with temporary_environ(alone.torchrun_env()):  # later runs must not take these variables for a launcher's
            report, are_reachable = _check_machines(alone)
    if cluster_out is None:
        return report
    if not are_reachable:
        return None if report is None else replace(report, cluster_note="No cluster file was written.")
    cluster = write_cluster_file(Path(cluster_out), overwrite=overwrite, workers=workers, device=device)
    if report is None or cluster is None:
        return None
    return replace(report, cluster_file=Path(cluster_out), cluster_note=f"Wrote {cluster_out}: {cluster.summary}.")


def _check_machines(launched: LaunchEnv) -> tuple[DoctorReport | None, bool]:
    """Return the report on rank 0, and on all ranks whether the machines can reach each other."""
    requested = requested_interface()
    store, launch_info = rendezvous_processes(launched, _RENDEZVOUS_TIMEOUT)
    rank = launched.rank
    machine_by_rank = launch_info.machine_by_rank
    report = None
    if machine_by_rank.index(machine_by_rank[rank]) == rank:  # one process checks each machine
        report = _MachineDiagnostics(store, launch_info, machine_by_rank[rank], requested).run()
    key = f"{_STORE_KEY_PREFIX}/reachable"
    if report is not None:
        store.set(key, json.dumps(not report.unreachable))
    store.wait([key], timedelta(seconds=_RENDEZVOUS_TIMEOUT + _SECONDS_PER_MACHINE * launch_info.num_machines))
    are_reachable = json.loads(store.get(key))
    if rank:
        store.set(f"{_STORE_KEY_PREFIX}/left/{rank}", "")
    for other in range(1, 1 if rank else launched.size):
        store.get(f"{_STORE_KEY_PREFIX}/left/{other}")  # this process may host the store, so it must exit last
    return report, are_reachable


def _single_process_launch() -> LaunchEnv:
    """The system chooses the port, since a running job may hold the usual one."""
    return LaunchEnv(launcher="you", rank=0, size=1, local_rank=0, local_size=1, address=LOOPBACK_ADDRESS, port=0)


class _MachineDiagnostics:
    """Runs one machine's configuration and network checks.

    Results go through the rendezvous store, which works when little else does.
    """

    def __init__(self, store: Any, launch_info: LaunchTopology, index: int, requested: str) -> None:
        self._store = store
        self._launch_info = launch_info
        self._index = index
        self._requested_interface = requested
        self._num_machines = launch_info.num_machines

    def run(self) -> DoctorReport | None:
        machine = replace(
            inspect_machine(self._launch_info, self._requested_interface), clock_offset=self._clock_offset()
        )
        with ProbeServer(machine.address) as listener:
            endpoints = [
                ProbeEndpoint(*endpoint)
                for endpoint in self._all_gather("endpoint", [listener.endpoint.address, listener.endpoint.port])
            ]
            others = [index for index in range(self._num_machines) if index != self._index]
            errors = dict(zip(others, check_reachability([endpoints[index] for index in others]), strict=True))
            all_errors = self._all_gather("answers", errors)
            unreachable = {
                (source, int(target)): reason
                for source, entry in enumerate(all_errors)
                for target, reason in entry.items()
                if reason
            }
            measured = self._measure_pairwise_bandwidth(endpoints, unreachable)
            machines = tuple(_machine_from_json(entry) for entry in self._all_gather("machine", asdict(machine)))
        return None if self._index else DoctorReport(self._launch_info, machines, unreachable, measured)

    def _measure_pairwise_bandwidth(
        self, endpoints: Sequence[ProbeEndpoint], unreachable: Mapping[tuple[int, int], str]
    ) -> dict[tuple[int, int], float]:
        """Measure the bandwidth in bytes/s between all pairs of machines, testing disjoint pairs concurrently."""
        bandwidths: dict[tuple[int, int], float] = {}
        for round_index, pairs in enumerate(round_robin_pairs(self._num_machines)):
            local: list[Any] = []
            for pair in pairs:
                # The machine that can connect initiates; data flows both ways over its connections.
                a, b = pair if pair not in unreachable else pair[::-1]
                if a == self._index and (a, b) not in unreachable:
                    upload, download = measure_bandwidth(endpoints[b])
                    local += [[a, b, upload], [b, a, download]]
            for entry in self._all_gather(f"rates/{round_index}", local):
                bandwidths.update({(a, b): bandwidth for a, b, bandwidth in entry})
        return dict(sorted(bandwidths.items()))

    def _all_gather(self, key: str, local: Any) -> list[Any]:
        """Gather one JSON value from every machine through the store."""
        self._store.set(f"{_STORE_KEY_PREFIX}/{key}/{self._index}", json.dumps(local))
        return [
            json.loads(self._store.get(f"{_STORE_KEY_PREFIX}/{key}/{index}")) for index in range(self._num_machines)
        ]

    def _clock_offset(self) -> float:
        """Return this clock's median offset from machine 0 in seconds, corrected by half a round trip."""
        if self._index == 0:
            for index in range(1, self._num_machines):
                for sample in range(_NUM_CLOCK_OFFSET_SAMPLES):
                    self._store.get(f"{_STORE_KEY_PREFIX}/ask/{index}/{sample}")
                    self._store.set(f"{_STORE_KEY_PREFIX}/time/{index}/{sample}", repr(time.time()))
            return 0.0
        offsets = []
        for sample in range(_NUM_CLOCK_OFFSET_SAMPLES):
            begin = time.time()
            self._store.set(f"{_STORE_KEY_PREFIX}/ask/{self._index}/{sample}", "")
            remote_time = float(self._store.get(f"{_STORE_KEY_PREFIX}/time/{self._index}/{sample}"))
            offsets.append((begin + time.time()) / 2 - remote_time)
        return statistics.median(offsets)


def _machine_from_json(entry: dict[str, Any]) -> MachineInfo:
    return MachineInfo(**{**entry, "ports": tuple(entry["ports"]), "devices": tuple(entry["devices"])})
