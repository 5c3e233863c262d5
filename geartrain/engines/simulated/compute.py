"""Compute in virtual time: every operation a rank runs is priced on its device and charged to its clock, as it runs.

Because charges fall inside forward and backward, what a program overlaps with communication is overlapped here too.

A device with two lanes (`ComputeModel.queued`) has a host that launches ahead: an activity's `host` is where that
stands, its `now` where the device does. Waiting for communication holds up the device alone; reading a number and the
end of a step hold up the host until the device is done.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from math import inf
from typing import Any

from torch import Tensor
from torch.nn import Parameter

from geartrain.common.torch_compat import READ_NUMBER, DispatchMode, FakeTensor, OpOverload
from geartrain.engines.simulated.core.scheduler import Activity, Kernel, Stopped
from geartrain.engines.simulated.repeats import Repeats
from geartrain.perf.capture import accounting
from geartrain.perf.capture.accounting import Works
from geartrain.perf.capture.op_cost import FREE, OpCosts
from geartrain.perf.cluster.fault_schedule import Occurrence
from geartrain.perf.cluster.placement import Pace
from geartrain.perf.cluster.spec import Device
from geartrain.perf.compute.compute import ComputeModel, Work
from geartrain.perf.compute.hosts import HostShare
from geartrain.perf.compute.lanes import Fronts, Launch


class Pacer:
    """How fast one rank computes now: its device's speed, jitter and straggling, drawn anew for every step.

    Where a program marks no steps (a script), drawn anew each time that it has stood still for others.

    Args:
        pace: what the cluster says of the device.
        seed: of this rank's stream.
        slowdowns: planned ones, in order of time.

    Attributes:
        slowness: factor on the time that an operation takes; holds until `changes_at`.
    """

    def __init__(self, pace: Pace, seed: int, slowdowns: Iterable[Occurrence] = ()) -> None:
        self._pace = pace
        self._random = random.Random(seed)
        self.varies = pace.jitter > 0.0 or pace.straggler is not None
        self._drawn = self.slowness = 1.0 / pace.speed
        self._planned, self._active = iter(slowdowns), list[Occurrence]()
        self._following = next(self._planned, None)
        self.changes_at = self._following.time if self._following else inf

    def advance(self, now: float) -> None:
        """The clock has come to `changes_at`: planned slowdowns begin and end. Of several the strongest counts."""
        while self._following is not None and self._following.time <= now:
            self._active.append(self._following)
            self._following = next(self._planned, None)
        self._active = [one for one in self._active if one.until > now]
        ends = [one.until for one in self._active]
        self.changes_at = min([*ends, self._following.time if self._following else inf])
        self._set()

    def _set(self) -> None:
        self.slowness = self._drawn / min((one.action.value for one in self._active), default=1.0)

    def draw(self) -> None:
        """A new step begins."""
        if not self.varies:
            return
        pace = self._pace
        factor = max(0.1, 1.0 + pace.jitter * self._random.gauss(0.0, 1.0)) if pace.jitter else 1.0
        if pace.straggler is not None and self._random.random() < pace.straggler.probability:
            factor *= pace.straggler.factor
        self._drawn = factor / pace.speed
        self._set()

    def state(self) -> tuple[Any, float]:
        """Where the stream stands and what was drawn last."""
        return self._random.getstate(), self._drawn

    def load_state(self, state: tuple[Any, float]) -> None:
        """Go on where `state` was taken."""
        random_state, self._drawn = state
        self._random.setstate(random_state)
        self._set()


class Prices:
    """Seconds of work on one device, looked up once per distinct work; shared by all ranks with such a device.

    Args:
        model: prices what the device does.
        device: of the rank.
        host: the rank's share of it, for what is done there.
    """

    def __init__(self, model: ComputeModel, device: Device, host: HostShare | None = None) -> None:
        self._model, self._device, self._host = model, device, host
        self.queued = model.queued
        self._launches: dict[Work, tuple[Launch, ...]] = {}
        self._known: dict[Work, float] = {}
        self._by_identity: dict[int, tuple[Work, float]] = {}
        self._lists: dict[Works, tuple[float, ...]] = {}

    def of(self, work: Work) -> float:
        # The cost cache hands out the same object for the same operation: its identity is the quick key, and the entry
        # keeps it alive.
        entry = self._by_identity.get(id(work))
        if entry is None:
            seconds = self._known.get(work)
            if seconds is None:
                on_host = self._on_host(work)
                seconds = self._model.seconds(work, self._device) if on_host is None else on_host
                self._known[work] = seconds
            if work.key is None:
                return seconds
            entry = self._by_identity[id(work)] = (work, seconds)
        return entry[1]

    def _on_host(self, work: Work) -> float | None:
        """What it takes if the host does it, else None."""
        return None if self._host is None else self._host.seconds(work)

    def launches_of(self, work: Work) -> tuple[Launch, ...]:
        """The kernels of a piece of work on a device with two lanes."""
        launches = self._launches.get(work)
        if launches is None:
            on_host = self._on_host(work)
            if on_host is None:
                launches = self._model.launches(work, self._device)
            else:
                launches = (Launch(0.0, on_host),)
            self._launches[work] = launches
        return launches

    def of_all(self, works: Works) -> tuple[float, ...]:
        seconds = self._lists.get(works)
        if seconds is None:
            seconds = self._lists[works] = tuple(map(self.of, works.items))
        return seconds


class ChargeMode(DispatchMode):
    """Charges every operation of one activity to its clock; entered in its thread.

    Programs may compile: of compiled code it sees the operations that stay calls of PyTorch's library.
    """

    supports_higher_order_operators = True

    def __init__(self, kernel: Kernel, activity: Activity, costs: OpCosts, prices: Prices, pacer: Pacer) -> None:
        super().__init__()
        self._kernel, self._activity, self._cost, self._prices, self._pacer = kernel, activity, costs, prices, pacer
        self.resting = False
        """Whether somebody else charges what computes."""
        self.written: list[Work] | None = None
        """The work that is seen, while a record is made of it."""
        self._by_hand = 0
        self.repeats = Repeats(self)

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        return True

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        fake = False
        for kind in types:
            if issubclass(kind, FakeTensor):
                fake = True  # shapes are being worked out; nothing is computed
            elif kind is not Tensor and kind is not Parameter:
                return NotImplemented  # a tensor subclass (DTensor) runs its local operations, which come back here
        if not isinstance(func, OpOverload):
            return self.look_into(func, args, kwargs or {})
        result = func(*args, **kwargs) if kwargs else func(*args)
        if self.resting:
            return result
        work = self._cost(func, args, kwargs, result)
        if work is not FREE:
            if not fake and not accounting.paused():
                if self.written is not None:
                    self.written.append(work)
                self._charge(work)
        elif func is READ_NUMBER and self._prices.queued:
            self._by_hand += 1
            self._activity.host = self._activity.now
        return result

    def calls(self) -> int:
        """Grows with all that the program does to the clock besides computing."""
        return self._activity.calls + self._by_hand

    def charge(self, work: Work) -> None:
        """See `Account`."""
        self._by_hand += 1
        self._charge(work)

    def _charge(self, work: Work) -> None:
        if self._kernel.stopping:
            raise Stopped
        if self._activity.now >= self._pacer.changes_at:
            self._pacer.advance(self._activity.now)
        if self._prices.queued:
            self._launch(work)
        else:
            self._activity.now += self._prices.of(work) * self._pacer.slowness
        self._activity.polls = 0

    def _launch(self, work: Work) -> None:
        """The host takes its time whatever the device's pace."""
        activity, slowness = self._activity, self._pacer.slowness
        fronts = Fronts(activity.host, activity.now)
        for launch in self._prices.launches_of(work):
            fronts.run(Launch(launch.host, launch.device * slowness, launch.blocks))
        activity.host, activity.now = fronts.host, fronts.device

    def charge_all(self, works: Works) -> None:
        """See `Account`."""
        self._by_hand += 1
        if self._kernel.stopping:
            raise Stopped
        if self._prices.queued or self._pacer.changes_at < inf:
            for work in works.items:
                self._charge(work)
            return
        now, slowness = self._activity.now, self._pacer.slowness
        for seconds in self._prices.of_all(works):
            now += seconds * slowness  # one by one, to the same last bit as with `charge`
        self._activity.now = now
        self._activity.polls = 0
