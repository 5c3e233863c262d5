"""How code says what computing costs, or that it shall cost nothing.

The simulated engine keeps an account per thread; on other engines nobody does and a charge is free.
"""

from __future__ import annotations

import threading
from collections.abc import Hashable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Protocol

from geartrain.perf.compute.compute import Work


class Works:
    """Work that is charged again and again in this order. Compared by identity, so that its price is found at once."""

    __slots__ = ("items",)

    def __init__(self, items: tuple[Work, ...]) -> None:
        self.items = items


class Account(Protocol):
    """Who is told of a thread's work."""

    def charge(self, work: Work) -> None: ...

    def charge_all(self, works: Works) -> None:
        """As `charge`, one after another."""


class Stretch(AbstractContextManager[None], Protocol):
    """A stretch of a program that does the same work as before."""

    def leave(self) -> None:
        """What follows may differ."""

    def come_back(self) -> None:
        """What follows is the same again."""


class Memory(Protocol):
    """Who remembers the work of stretches, so that an account need not look at every operation."""

    inside: Stretch | None

    def stretch(self, key: Hashable) -> Stretch | None:
        """The stretch that begins; None when operations are to be looked at as always."""


class _State(threading.local):
    account: Account | None = None
    memory: Memory | None = None
    paused: bool = False
    insisted: bool = False


_state = _State()


def charge(work: Work) -> None:
    """Charge `work` to the device of the calling rank, for code that only pretends to compute."""
    if _state.account is not None and not _state.paused:
        _state.account.charge(work)


def charge_all(works: Works) -> None:
    """Charge every one of them, in order."""
    if _state.account is not None and not _state.paused:
        _state.account.charge_all(works)


def listen(account: Account | None, memory: Memory | None = None) -> None:
    """Set who keeps account of this thread's work, and who remembers what repeats."""
    _state.account, _state.memory = account, memory


def repeats(*key: Hashable) -> AbstractContextManager[None]:
    """What runs inside does the same work, in the same order, whenever the calling rank comes here with this key.

    Numbers may differ, operations and their shapes may not. Simulated ranks then compute nearly as fast as plain loops.
    """
    if _state.memory is None or _state.paused:
        return nullcontext()
    return _state.memory.stretch(key) or nullcontext()


@contextmanager
def apart() -> Iterator[None]:
    """What runs inside is not part of the `repeats` around it: a hook that communicates, say."""
    stretch = None if _state.memory is None else _state.memory.inside
    if stretch is None:
        yield
        return
    stretch.leave()
    try:
        yield
    finally:
        stretch.come_back()


@contextmanager
def looked_at() -> Iterator[None]:
    """Operations inside are looked at whether they repeat or not: for a mode that counts something else."""
    before, _state.memory = _state.memory, None
    try:
        yield
    finally:
        _state.memory = before


def paused() -> bool:
    """Whether this thread's work is free at the moment."""
    return _state.paused


@contextmanager
def uncharged() -> Iterator[None]:
    """What runs inside costs no virtual time, e.g. evaluation."""
    before, _state.paused = _state.paused, not _state.insisted
    try:
        yield
    finally:
        _state.paused = before


@contextmanager
def charged() -> Iterator[None]:
    """What runs inside is charged even where it says itself that it is not."""
    before, _state.insisted = _state.insisted, True
    try:
        yield
    finally:
        _state.insisted = before


@contextmanager
def charged_to(account: Account | None) -> Iterator[None]:
    """What runs inside is charged to another account, or to none."""
    before = _state.account, _state.memory, _state.paused
    _state.account, _state.memory, _state.paused = account, None, False
    try:
        yield
    finally:
        _state.account, _state.memory, _state.paused = before
