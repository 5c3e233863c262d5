"""Emulates an accelerator by computing on the host and sleeping for the estimated device time.

Each thread of a rank tracks the time at which its device will have finished all queued work:

    due = max over segments of (begin + estimates)    a segment begins when the thread resumes after blocking
    wait        sleep until `finish_time` before a result becomes visible (an op is posted, a wait or a step begins
                or ends, or the clock is read)
    lag         if the host computed for longer than the device's estimate, the device lags by the difference and
                there is no sleep; both totals are reported

Computation therefore overlaps with communication as on a real accelerator: a bucket is sent when the device would have
computed it. Oversleeping is deducted from the next sleep.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from torch import Tensor

from geartrain.common import compute_accounting
from geartrain.common.compute_accounting import OpCostSequence
from geartrain.common.op_cost import OpCost
from geartrain.common.torch_compat import DispatchMode, FakeTensor
from geartrain.common.torch_compat.data_attribute import count_foreach_write
from geartrain.common.torch_compat.introspection import has_own_dispatch
from geartrain.simulator.capture.copy_cost import add_copy_cost
from geartrain.simulator.capture.op_cost import ZERO_COST, OpCostCache
from geartrain.simulator.simulated.op_timing import ComputeSpeedSampler, OpTimeCache

DEVICE_SECONDS_KEY = "device_estimated"
SLEPT_SECONDS_KEY = "device_slept"
OVERSLEPT_SECONDS_KEY = "device_overslept"
LAG_SECONDS_KEY = "device_late"
"""Log keys for an emulated device's seconds of estimated compute, sleep, oversleep and delay by a slow host."""


class _QueuedDeviceTime(threading.local):
    finish_time: float = 0.0
    estimated_seconds: float = 0.0


class EmulatedAccelerator:
    """Emulates one rank's accelerator by sleeping for estimated operator times. Threads do not contend for it.

    Args:
        op_times: Operator times on the device.
        speed_sampler: Supplies the device's current slowdown.
        counts: Counters of the rank's log. Gets the seconds estimated, slept, overslept, and lost because the host
            was slower than the device.
        now: Returns the seconds since the run began, for injected slowdowns.
    """

    def __init__(
        self,
        op_times: OpTimeCache,
        speed_sampler: ComputeSpeedSampler,
        counts: dict[str, float],
        now: Callable[[], float],
    ) -> None:
        self._op_times = op_times
        self._speed_sampler = speed_sampler
        self._counts = counts
        self._now = now
        self._deadline = _QueuedDeviceTime()
        self._lock = threading.Lock()
        self._costs = OpCostCache()
        for name in (DEVICE_SECONDS_KEY, SLEPT_SECONDS_KEY, OVERSLEPT_SECONDS_KEY, LAG_SECONDS_KEY):
            counts[name] = 0.0

    @contextmanager
    def time_current_thread(self) -> Iterator[None]:
        """Within this context, count each operator of the calling thread as estimated work on the emulated device."""
        with _EmulatedTimingMode(self, self._costs):
            self._start_thread_timing()
            try:
                yield
            finally:
                self.wait_for_device()
                compute_accounting.set_op_time_accumulator(None)

    def enter_background_task(self) -> None:
        """Add the estimated time of this thread's operators to the emulated device until the thread ends."""
        mode: Any = _EmulatedTimingMode(self, self._costs)
        mode.__enter__()
        self._start_thread_timing()

    def _start_thread_timing(self) -> None:
        compute_accounting.set_op_time_accumulator(self)
        self.on_thread_unblocked()

    def add_op_time(self, op_cost: OpCost) -> None:
        """Queue the estimated time of one operator on the device."""
        self._add_device_seconds(self._op_times.op_seconds(op_cost))

    def add_copy_time(self, target: Tensor, source: Tensor) -> None:
        add_copy_cost(self, target, source)

    def add_op_times(self, op_costs: OpCostSequence) -> None:
        """Queue the estimated time of a sequence of operators on the device."""
        self._add_device_seconds(sum(self._op_times.sequence_op_seconds(op_costs)))

    def _add_device_seconds(self, seconds: float) -> None:
        if self._speed_sampler.next_change_time < math.inf and self._now() >= self._speed_sampler.next_change_time:
            self._speed_sampler.apply_due_slowdowns(self._now())
        deadline = self._deadline
        seconds = seconds * self._speed_sampler.slowdown
        deadline.finish_time += seconds
        deadline.estimated_seconds += seconds

    def exclude_host_time(self, seconds: float) -> None:
        """Delay the emulated device by `seconds`, so that host overhead of that length does not overlap its work."""
        self._deadline.finish_time += seconds

    def wait_for_device(self) -> None:
        """Sleep until the device would have finished this thread's work."""
        deadline = self._deadline
        estimated = deadline.estimated_seconds
        deadline.estimated_seconds = 0.0
        remaining = deadline.finish_time - time.monotonic()
        if remaining > 0:
            time.sleep(remaining)
            self._add_counters(estimated, slept=remaining, overslept=time.monotonic() - deadline.finish_time)
        else:
            deadline.finish_time -= remaining
            self._add_counters(estimated, lag=-remaining if estimated else 0.0)

    def on_thread_unblocked(self) -> None:
        """Mark the emulated device as idle until now, after the thread has been blocked."""
        self._deadline.finish_time = time.monotonic()
        self._deadline.estimated_seconds = 0.0

    def new_step(self) -> None:
        """Draw the random variation of the emulated device's speed for the next training step."""
        self._speed_sampler.resample()

    def _add_counters(self, estimated: float, slept: float = 0.0, overslept: float = 0.0, lag: float = 0.0) -> None:
        with self._lock:
            for name, value in (
                (DEVICE_SECONDS_KEY, estimated),
                (SLEPT_SECONDS_KEY, slept),
                (OVERSLEPT_SECONDS_KEY, overslept),
                (LAG_SECONDS_KEY, lag),
            ):
                self._counts[name] += value


class _EmulatedTimingMode(DispatchMode):
    """Dispatch mode that adds each operator's estimated duration to the emulated accelerator's queued work."""

    def __init__(self, accelerator: EmulatedAccelerator, costs: OpCostCache) -> None:
        super().__init__()
        self._accelerator = accelerator
        self._cost = costs

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        is_fake = False
        for tensor_type in types:
            if issubclass(tensor_type, FakeTensor):
                is_fake = True
            elif has_own_dispatch(tensor_type):
                return NotImplemented
        start_time = time.monotonic()
        result = func(*args, **kwargs) if kwargs else func(*args)
        count_foreach_write(func, args)
        if compute_accounting.is_op_timing_paused():
            self._accelerator.exclude_host_time(time.monotonic() - start_time)
            return result
        work = self._cost(func, args, kwargs, result)
        if work is not ZERO_COST and not is_fake:
            self._accelerator.add_op_time(work)
        return result
