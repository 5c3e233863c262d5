"""Advances each rank's virtual clock by the estimated device time of every operator it runs.

Time is added during the forward and backward passes, so computation that a program overlaps with communication is
overlapped in the simulation too.

On a device with asynchronous launches (`ComputeModel.is_async`), the host runs ahead: a thread's `host_time` is the
host clock and its `now` is the device clock. Waiting for communication blocks only the device. Reading a scalar or
ending a step blocks the host until the device is done.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from itertools import chain
from math import inf
from typing import Any

from torch import Tensor

from geartrain.common import compute_accounting
from geartrain.common.compute_accounting import COLLECTIVE_LAUNCH, HOST_SYNC, OpCostSequence
from geartrain.common.op_cost import OpCost
from geartrain.common.torch_compat import TENSOR_ITEM_OP, DispatchMode, FakeTensor, OpOverload
from geartrain.common.torch_compat.data_attribute import count_foreach_write
from geartrain.common.torch_compat.introspection import has_own_dispatch
from geartrain.simulator.capture.copy_cost import add_copy_cost
from geartrain.simulator.capture.forward_trace import ForwardOpTrace
from geartrain.simulator.capture.op_cost import ZERO_COST, OpCostCache
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.cluster.fault_schedule import FaultOccurrence
from geartrain.simulator.cluster.placement import DeviceSpeed
from geartrain.simulator.compute.async_launch import HostAndDeviceClocks, KernelLaunch
from geartrain.simulator.compute.host_work import HOST_OPS, HostResourcesPerRank
from geartrain.simulator.compute.models import ComputeModel
from geartrain.simulator.graph.framework_overhead import framework_comm_overheads
from geartrain.simulator.simulated.discrete_event.scheduler import SimThread, SimulationStopped
from geartrain.simulator.simulated.op_cost_cache import OpLog, RepeatedOpCostCache
from geartrain.simulator.simulated.state import SimulationState


class ComputeSpeedSampler:
    """Samples a rank's compute speed for every step from device speed, jitter and straggling.

    If the program marks no steps, the speed is resampled each time the rank has blocked on other ranks.

    Args:
        device_speed: Speed settings of the device, from the cluster.
        seed: Seed of this rank's random stream.
        slowdowns: Injected slowdowns, in time order.

    Attributes:
        slowdown: Multiplier on operator times, valid until `next_change_time`.
    """

    def __init__(self, device_speed: DeviceSpeed, seed: int, slowdowns: Iterable[FaultOccurrence] = ()) -> None:
        self._device_speed = device_speed
        self._random = random.Random(seed)
        self.varies = device_speed.jitter > 0.0 or device_speed.straggler is not None
        self._sampled_slowdown = self.slowdown = 1.0 / device_speed.speed
        self._scheduled = iter(slowdowns)
        self._active = list[FaultOccurrence]()
        self._next_fault = next(self._scheduled, None)
        self.next_change_time = self._next_fault.time if self._next_fault else inf

    def apply_due_slowdowns(self, now: float) -> None:
        """Start and end the injected slowdowns due by `now`. If several overlap, the strongest applies."""
        while self._next_fault is not None and self._next_fault.time <= now:
            self._active.append(self._next_fault)
            self._next_fault = next(self._scheduled, None)
        self._active = [fault for fault in self._active if fault.until > now]
        ends = [fault.until for fault in self._active]
        self.next_change_time = min([*ends, self._next_fault.time if self._next_fault else inf])
        self._update_slowdown()

    def _update_slowdown(self) -> None:
        self.slowdown = self._sampled_slowdown / min((fault.action.value for fault in self._active), default=1.0)

    def resample(self) -> None:
        """Sample the compute speed for a new step."""
        if not self.varies:
            return
        device_speed = self._device_speed
        factor = max(0.1, 1.0 + device_speed.jitter * self._random.gauss(0.0, 1.0)) if device_speed.jitter else 1.0
        if device_speed.straggler is not None and self._random.random() < device_speed.straggler.probability:
            factor *= device_speed.straggler.factor
        self._sampled_slowdown = factor / device_speed.speed
        self._update_slowdown()

    def state(self) -> tuple[Any, float]:
        """Return the RNG state and the last sampled slowdown."""
        return self._random.getstate(), self._sampled_slowdown

    def load_state(self, state: tuple[Any, float]) -> None:
        """Restore the RNG state and slowdown returned by `state`."""
        random_state, self._sampled_slowdown = state
        self._random.setstate(random_state)
        self._update_slowdown()


class OpTimeCache:
    """Caches estimated operator times for one device type, shared by all ranks that use it.

    Args:
        compute_model: Estimates the time of operators on the device.
        device: The rank's device.
        host: The rank's share of the host, for operators that run there.
    """

    def __init__(self, compute_model: ComputeModel, device: Device, host: HostResourcesPerRank | None = None) -> None:
        self._compute_model = compute_model
        self._device = device
        self._host = host
        self.simulated_device = (device, compute_model)
        self.queued = compute_model.is_async
        self._launches: dict[OpCost, tuple[KernelLaunch, ...]] = {
            COLLECTIVE_LAUNCH: (KernelLaunch(framework_comm_overheads(compute_model).host_time, 0.0),),
            HOST_SYNC: (KernelLaunch(0.0, 0.0, blocking=True),),
        }
        self._seconds_by_op: dict[OpCost, float] = {}
        self._by_identity: dict[int, tuple[OpCost, float]] = {}
        self._launches_by_identity: dict[int, tuple[OpCost, tuple[KernelLaunch, ...]]] = {}
        self._launches_by_sequence: dict[OpCostSequence, tuple[KernelLaunch, ...]] = {}
        self._seconds_by_sequence: dict[OpCostSequence, tuple[float, ...]] = {}

    def op_seconds(self, op_cost: OpCost) -> float:
        """Return the estimated time of one operator, in seconds."""
        # The cost cache returns the same object for the same operator, so its id is a fast key. The entry keeps the
        # object alive.
        entry = self._by_identity.get(id(op_cost))
        if entry is None:
            seconds = self._seconds_by_op.get(op_cost)
            if seconds is None:
                known_seconds = self._explicit_or_host_op_seconds(op_cost)
                seconds = self._compute_model.seconds(op_cost, self._device) if known_seconds is None else known_seconds
                self._seconds_by_op[op_cost] = seconds
            if op_cost.key is None:
                return seconds
            entry = self._by_identity[id(op_cost)] = (op_cost, seconds)
        return entry[1]

    def _explicit_or_host_op_seconds(self, op_cost: OpCost) -> float | None:
        """Return the operator's time in seconds if it is given or the operator runs on the host, otherwise None."""
        if op_cost.fixed_seconds is not None:
            return op_cost.fixed_seconds
        return None if self._host is None else self._host.seconds(op_cost)

    def kernel_launches(self, op_cost: OpCost) -> tuple[KernelLaunch, ...]:
        """Return the kernel launches of an operator on a device with asynchronous launches."""
        entry = self._launches_by_identity.get(id(op_cost))  # as in `op_seconds`
        if entry is not None:
            return entry[1]
        launches = self._launches.get(op_cost)
        if launches is None:
            known_seconds = self._explicit_or_host_op_seconds(op_cost)
            if known_seconds is None:
                launches = self._compute_model.launches(op_cost, self._device)
            else:
                launches = (KernelLaunch(0.0, known_seconds),)
            self._launches[op_cost] = launches
        if op_cost.key is not None:
            self._launches_by_identity[id(op_cost)] = (op_cost, launches)
        return launches

    def sequence_launches(self, op_costs: OpCostSequence) -> tuple[KernelLaunch, ...]:
        launches = self._launches_by_sequence.get(op_costs)
        if launches is None:
            launches = tuple(chain.from_iterable(map(self.kernel_launches, op_costs.items)))
            self._launches_by_sequence[op_costs] = launches
        return launches

    def sequence_op_seconds(self, op_costs: OpCostSequence) -> tuple[float, ...]:
        seconds = self._seconds_by_sequence.get(op_costs)
        if seconds is None:
            seconds = self._seconds_by_sequence[op_costs] = tuple(map(self.op_seconds, op_costs.items))
        return seconds


class OpTimingMode(DispatchMode):
    """Dispatch mode that adds the time of every operator to the clock of one simulated thread.

    Enter it in that thread. In compiled code, it sees only the operators that remain PyTorch library calls.
    """

    supports_higher_order_operators = True

    def __init__(
        self,
        simulation: SimulationState,
        thread: SimThread,
        costs: OpCostCache,
        op_times: OpTimeCache,
        speed_sampler: ComputeSpeedSampler,
    ) -> None:
        super().__init__()
        self._scheduler = simulation.scheduler
        self._shared_device = simulation.shared_devices.get(thread.rank)
        self._thread = thread
        self._cost = costs
        self._op_times = op_times
        self._speed_sampler = speed_sampler
        self.simulated_device = op_times.simulated_device
        self.ignores_transfers = costs.ignores_transfers
        self.suspended = False
        """Whether this mode skips operators because their time is added elsewhere."""
        self.op_log: OpLog | None = None
        """Receives the operators during a recording."""
        self.forward_trace: ForwardOpTrace | None = None
        """Receives the operators of a forward pass."""
        self._explicit_calls = 0
        self.repeats = RepeatedOpCostCache(self, simulation)

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        return True

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        is_fake = False
        for tensor_type in types:
            if issubclass(tensor_type, FakeTensor):
                is_fake = True  # shape propagation only; nothing is computed
            elif has_own_dispatch(tensor_type):
                self._note_python_code()
                return NotImplemented  # a tensor subclass (DTensor) runs its local operations, which come back here
        if not isinstance(func, OpOverload):
            self._note_python_code()
            return self.run_higher_order_op(func, args, kwargs or {})
        result = func(*args, **kwargs) if kwargs else func(*args)
        if func.is_view:  # more than half of a transformer's operators
            if self.forward_trace is not None:
                self.forward_trace.add_view(func, args, kwargs)
            return result
        count_foreach_write(func, args)
        if self.suspended:
            return result
        op_cost = self._cost(func, args, kwargs, result)
        if self.forward_trace is not None:
            self.forward_trace.add(func, args, kwargs, result, op_cost)
        elif self.op_log is not None:
            self.op_log.inspect(func, result)
        if op_cost is not ZERO_COST:
            if not is_fake and not compute_accounting.is_op_timing_paused():
                if self.op_log is not None:
                    self.op_log.costs.append(op_cost)
                self._advance_clock(op_cost)
        elif func is TENSOR_ITEM_OP and self._op_times.queued and not compute_accounting.is_inspecting():
            if self.op_log is not None:
                self.op_log.costs.append(HOST_SYNC)
            if self._thread.tape is not None:
                self._thread.tape.add_op(HOST_SYNC)
            self._thread.host_time = self._thread.now
        return result

    def _note_python_code(self) -> None:
        if self.forward_trace is not None:
            self.forward_trace.has_python_backward = True
        if self.op_log is not None:
            self.op_log.has_subclasses = True

    @property
    def queues_kernels(self) -> bool:
        """Whether the host runs ahead of the device, as with a GPU."""
        return self._op_times.queued

    def num_simulator_calls(self) -> int:
        """Return how often this thread has called the simulator, for example to communicate or to add compute time.

        A code region during which this number changes cannot be timed from cached operator costs.
        """
        return self._thread.calls + self._explicit_calls

    def add_op_time(self, op_cost: OpCost) -> None:
        """Advance the thread's clock by the time of one operator."""
        self._explicit_calls += 1
        self._advance_clock(op_cost)

    def _advance_clock(self, op_cost: OpCost) -> None:
        if self._scheduler.stopping:
            raise SimulationStopped
        if self._thread.tape is not None:
            self._thread.tape.add_op(op_cost)
        if self._shared_device is not None:
            self._shared_device.begin_compute(self._thread)
        if self._thread.now >= self._speed_sampler.next_change_time:
            self._speed_sampler.apply_due_slowdowns(self._thread.now)
        if self._op_times.queued:
            self._launch_kernels(self._op_times.kernel_launches(op_cost))
        else:
            self._thread.now += self._op_times.op_seconds(op_cost) * self._speed_sampler.slowdown
        self._thread.polls = 0
        if self._shared_device is not None:
            preempts = compute_accounting.is_preempting_compute() and op_cost.name not in HOST_OPS
            self._shared_device.end_compute(self._thread, preempts=preempts)

    def _launch_kernels(self, launches: Iterable[KernelLaunch]) -> None:
        """Advance the host and device clocks."""
        thread = self._thread
        slowdown = self._speed_sampler.slowdown
        clocks = HostAndDeviceClocks(thread.host_time, thread.now)
        for launch in launches:
            clocks.advance_by_kernel(launch, slowdown)
        thread.host_time = clocks.host
        thread.now = clocks.device

    def add_copy_time(self, target: Tensor, source: Tensor) -> None:
        add_copy_cost(self, target, source)

    def add_op_times(self, op_costs: OpCostSequence) -> None:
        """Advance the thread's clock by the time of a sequence of operators."""
        self._explicit_calls += 1
        if self._scheduler.stopping:
            raise SimulationStopped
        if self._speed_sampler.next_change_time < inf or compute_accounting.is_preempting_compute():
            for work in op_costs.items:
                self._advance_clock(work)
            return
        if self._thread.tape is not None:
            self._thread.tape.add(op_costs)
        if self._shared_device is not None:
            self._shared_device.begin_compute(self._thread)
        if self._op_times.queued:
            self._launch_kernels(self._op_times.sequence_launches(op_costs))
        else:
            now = self._thread.now
            slowdown = self._speed_sampler.slowdown
            for seconds in self._op_times.sequence_op_seconds(op_costs):
                now += seconds * slowdown  # added one by one to stay bitwise equal to `add_op_time`
            self._thread.now = now
        self._thread.polls = 0
        if self._shared_device is not None:
            self._shared_device.end_compute(self._thread, preempts=False)
