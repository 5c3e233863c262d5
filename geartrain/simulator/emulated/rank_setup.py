"""Sets up the network interface, traffic counters and accelerator of an emulated rank."""

from __future__ import annotations

import os
import signal
import time
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Any

from geartrain.common.seeding import derive_seed
from geartrain.runtime.launch.cleanup import RUN_ID_ENV
from geartrain.runtime.launch.linux_syscalls import minimize_timer_slack
from geartrain.runtime.launch.loopback import create_server_store
from geartrain.runtime.launch.preemption import PREEMPTION_POLL_SECONDS, PreemptionMonitor, announced_signal
from geartrain.runtime.launch.rank_process import LaunchProgram, RankJob, RankProcess
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.cluster.fault_schedule import FaultSchedule
from geartrain.simulator.cluster.placement import DeviceSpeed
from geartrain.simulator.compute.host_work import HostResourcesPerRank
from geartrain.simulator.compute.models import ComputeModel
from geartrain.simulator.emulated.accelerator import EmulatedAccelerator
from geartrain.simulator.emulated.counters import NicCounter, NicTraffic
from geartrain.simulator.emulated.start_signal import signal_program_start
from geartrain.simulator.simulated.op_timing import ComputeSpeedSampler, OpTimeCache


@dataclass(frozen=True)
class EmulatedRankConfig:
    """Network and device settings of one emulated rank.

    Attributes:
        interface: Name of its outgoing network interface.
        reports_traffic: Whether it is the first rank on its host, which logs the traffic of each step.
        device, device_speed, host_resources_per_rank: The emulated device, if any, its speed and its share of the host.
        node: Node index in the cluster.
    """

    interface: str
    reports_traffic: bool
    device: Device | None = None
    device_speed: DeviceSpeed = field(default_factory=DeviceSpeed)
    node: int = 0
    host_resources_per_rank: HostResourcesPerRank | None = None


@dataclass(frozen=True)
class EmulatedProgram:
    """Wraps a rank's main function so that it runs with an emulated network interface and accelerator.

    Args:
        wrapped_program: The program to run.
        rank_configs: Settings of all ranks.
        run_id: ID of the run, used to find leftover processes.
        compute_model: Estimates device time. With None, computation runs at host speed.
        seed: Seed of the run.
        fault_schedule: The injected faults, of which only slowdowns apply here.
    """

    wrapped_program: LaunchProgram
    rank_configs: tuple[EmulatedRankConfig, ...]
    run_id: str
    compute_model: ComputeModel | None
    seed: int
    fault_schedule: FaultSchedule

    def run(self, rank: RankProcess) -> Any:
        """Set up emulation for `rank` and run the wrapped function."""
        config = self.rank_configs[rank.rank]
        # Subprocesses of a rank must inherit the run ID and use the emulated link.
        os.environ.update(
            {RUN_ID_ENV: self.run_id, "GLOO_SOCKET_IFNAME": config.interface, "TP_SOCKET_IFNAME": config.interface}
        )
        accelerator = None
        if self.compute_model is not None and config.device is not None:
            speed_sampler = ComputeSpeedSampler(
                config.device_speed,
                derive_seed(self.seed, rank.rank, "pace"),
                self.fault_schedule.slowdowns(config.node),
            )
            recorder = rank.recorder
            accelerator = EmulatedAccelerator(
                OpTimeCache(self.compute_model, config.device, config.host_resources_per_rank),
                speed_sampler,
                recorder.log.counts,
                now=lambda: recorder.now() if recorder.recording else 0.0,
            )
        rank.recorder.engine_hooks = EmulationHooks(
            accelerator, NicCounter(config.interface) if config.reports_traffic else None
        )
        minimize_timer_slack()
        with accelerator.time_current_thread() if accelerator is not None else nullcontext():
            return self.wrapped_program.run(rank)


class EmulationHooks:
    """Callbacks that keep an emulated accelerator in sync with its rank and count network traffic per training step."""

    def __init__(self, accelerator: EmulatedAccelerator | None, counter: NicCounter | None) -> None:
        self._accelerator = accelerator
        self._counter = counter
        self._step_start_traffic: NicTraffic | None = None

    def wait_for_device(self) -> None:
        if self._accelerator is not None:
            self._accelerator.wait_for_device()

    def on_thread_unblocked(self) -> None:
        if self._accelerator is not None:
            self._accelerator.on_thread_unblocked()

    def enter_background_task(self) -> None:
        if self._accelerator is not None:
            self._accelerator.enter_background_task()

    def begin_program(self) -> None:
        signal_program_start()

    def begin_step(self) -> None:
        if self._accelerator is not None:
            self._accelerator.new_step()
        if self._counter is not None:
            self._step_start_traffic = self._counter.read()

    def end_step(self) -> dict[str, float]:
        """Return the bytes and packets that the host sent and received during the step."""
        if self._counter is None or self._step_start_traffic is None:
            return {}
        now = self._counter.read()
        return {
            f"wire_{name}": float(n - b)
            for name, n, b in zip(NicTraffic._fields, now, self._step_start_traffic, strict=True)
        }


def serve_rendezvous_store(address: str, port: int, job: RankJob) -> None:
    """Serve the rendezvous store until this process exits, as torchrun's agent would.

    It also passes on a pre-emption, since the calling process cannot reach a store inside the emulated network.
    """
    store = create_server_store(address, port)
    if job.preemptible:
        monitor = PreemptionMonitor(lambda: announced_signal(job.folder), store, job.roles.count("worker"))
        while not monitor.poll():
            time.sleep(PREEMPTION_POLL_SECONDS)
    while True:
        signal.pause()
