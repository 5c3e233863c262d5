"""Charging compute costs to the calling rank's virtual clock.

The simulated engine installs one account per thread. Other engines install none, so charging is a no-op.
"""

from __future__ import annotations

import threading
from collections.abc import Hashable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Protocol

from geartrain.perf.compute.compute import OpCost


class OpCostSequence:
    """A sequence of operator costs that is charged repeatedly. Hashed by identity for fast caching."""

    __slots__ = ("items",)

    def __init__(self, items: tuple[OpCost, ...]) -> None:
        self.items = items


class ComputeAccount(Protocol):
    """Interface that receives the operator costs of one thread."""

    def charge(self, op_cost: OpCost) -> None: ...

    def charge_all(self, op_costs: OpCostSequence) -> None:
        """Call `charge` for each operator cost, in order."""


class RepeatedRegion(AbstractContextManager[None], Protocol):
    """A code region that runs the same operators every time it is entered."""

    def suspend(self) -> None:
        """Suspend the region, because the following operators may differ between executions."""

    def resume(self) -> None:
        """Resume the region after `suspend`."""


class RegionCostCache(Protocol):
    """A cache of the costs of repeated regions, which avoids intercepting every operator."""

    active_region: RepeatedRegion | None

    def begin_region(self, key: Hashable) -> RepeatedRegion | None:
        """Return the region for `key`, or None if its operators must be intercepted as usual."""


class _AccountingState(threading.local):
    account: ComputeAccount | None = None
    region_cache: RegionCostCache | None = None
    paused: bool = False
    force_charging: bool = False


_thread_state = _AccountingState()


def charge_op_cost(op_cost: OpCost) -> None:
    """Charge `op_cost` to the calling rank's device without running the operator."""
    if _thread_state.account is not None and not _thread_state.paused:
        _thread_state.account.charge(op_cost)


def charge_op_costs(op_costs: OpCostSequence) -> None:
    """Charge a sequence of operator costs to the calling rank's device, in order."""
    if _thread_state.account is not None and not _thread_state.paused:
        _thread_state.account.charge_all(op_costs)


def set_compute_account(account: ComputeAccount | None, region_cache: RegionCostCache | None = None) -> None:
    """Set the compute account and the region cache of this thread."""
    _thread_state.account, _thread_state.region_cache = account, region_cache


def repeated_region(*key: Hashable) -> AbstractContextManager[None]:
    """Mark a region that runs the same operators, in order, whenever a rank enters it with `key`.

    Values may differ between executions; operators and shapes may not. Simulated ranks then run nearly as fast as a
    plain training loop.
    """
    if _thread_state.region_cache is None or _thread_state.paused:
        return nullcontext()
    return _thread_state.region_cache.begin_region(key) or nullcontext()


@contextmanager
def outside_repeated_region() -> Iterator[None]:
    """Exclude the enclosed code, such as a communication hook, from the active `repeated_region`."""
    region = None if _thread_state.region_cache is None else _thread_state.region_cache.active_region
    if region is None:
        yield
        return
    region.suspend()
    try:
        yield
    finally:
        region.resume()


@contextmanager
def region_cache_disabled() -> Iterator[None]:
    """Intercept every operator, even in repeated regions, so that other dispatch modes see them."""
    previous, _thread_state.region_cache = _thread_state.region_cache, None
    try:
        yield
    finally:
        _thread_state.region_cache = previous


def is_charging_paused() -> bool:
    """Return whether this thread's operators currently cost no virtual time."""
    return _thread_state.paused


@contextmanager
def uncharged() -> Iterator[None]:
    """Run the enclosed code, such as evaluation, without advancing virtual time."""
    previous, _thread_state.paused = _thread_state.paused, not _thread_state.force_charging
    try:
        yield
    finally:
        _thread_state.paused = previous


@contextmanager
def always_charged() -> Iterator[None]:
    """Charge the enclosed code even if it enters `uncharged`."""
    previous, _thread_state.force_charging = _thread_state.force_charging, True
    try:
        yield
    finally:
        _thread_state.force_charging = previous


@contextmanager
def charged_to(account: ComputeAccount | None) -> Iterator[None]:
    """Charge the enclosed code to `account`, or to no account if it is None."""
    previous = _thread_state.account, _thread_state.region_cache, _thread_state.paused
    _thread_state.account, _thread_state.region_cache, _thread_state.paused = account, None, False
    try:
        yield
    finally:
        _thread_state.account, _thread_state.region_cache, _thread_state.paused = previous
