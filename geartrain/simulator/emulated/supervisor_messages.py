"""Pickled messages between the network supervisor and its client."""

from __future__ import annotations

import signal
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from geartrain.simulator.cluster.fault_schedule import FaultSchedule
from geartrain.simulator.emulated.counters import CpuUsage
from geartrain.simulator.emulated.network_plan import NetworkPlan


@dataclass(frozen=True)
class ChildProcessSpec:
    """Describes a process to fork inside an emulated network.

    Attributes:
        host: Index of its host in the network plan.
        environ: Additional environment variables.
        pickled_callable: A pickled callable that takes no arguments.
        auxiliary: Whether it is terminated when the others exit, instead of being waited for.
    """

    host: int
    environ: Mapping[str, str]
    pickled_callable: bytes = field(repr=False)
    auxiliary: bool = False


@dataclass(frozen=True)
class PreloadRequest:
    """Request to import modules, so that forked processes inherit them."""

    modules: tuple[str, ...]


@dataclass(frozen=True)
class BuildNetworkRequest:
    """Request to build a network, or to reuse one with an equal plan. The reply is a `NetworkInfo`."""

    plan: NetworkPlan


@dataclass(frozen=True)
class RunChildrenRequest:
    """Request to fork processes in an emulated network. The reply is an `EmulatedRunResult`.

    The file descriptors of stdout and stderr follow the request.

    Attributes:
        preparation_data: The client's modules and paths, for `multiprocessing.spawn.prepare`.
        grace_seconds: Seconds that the other processes get to exit after one fails, before they are killed.
        fault_schedule: The link faults to inject.
        stop_signal: The signal that ends a process at once.
    """

    plan: NetworkPlan
    children: tuple[ChildProcessSpec, ...]
    preparation_data: Mapping[str, Any] = field(repr=False)
    grace_seconds: float = 5.0
    fault_schedule: FaultSchedule | None = None
    stop_signal: signal.Signals = signal.SIGTERM


@dataclass(frozen=True)
class StopChildrenRequest:
    """Request to terminate the processes of the current run."""


@dataclass(frozen=True)
class EmulatedRunResult:
    """Exit statuses and network statistics of an emulated run.

    Attributes:
        failed: Exit status, by index, of the processes that failed first; negative for a signal.
        link_traffic: (bytes, packets) per link since the program started, or since the run started if it never did.
        relay_stats: Statistics of the delay relay, if there is one.
        cpu_usage: Duration of the program, and use of the host's cores in that time.
    """

    failed: Mapping[int, int]
    link_traffic: Mapping[str, tuple[int, int]]
    relay_stats: Mapping[str, float] | None
    cpu_usage: CpuUsage


@dataclass(frozen=True)
class ErrorReply:
    """Reply that carries the exception raised by a request."""

    error: BaseException
