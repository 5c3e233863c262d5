"""Whether a thread that waits for no other rank does anything, or has hung.

It does something when, between two looks, one of these holds:

    its calls or their variables are others than ever since it last did something
    it computes in compiled code: the process uses the processor, and not for instructions of Python alone, nor to read
    the value of a tensor on the CPU, which takes no time and changes nothing
    it reads or writes files, waits for a disk, or processes that it has started work
    it is still in the one sleep in which it was found first

What is left is a loop that changes nothing, with or without pauses, and a wait for something that never comes, such as
another value of a tensor. A loop that only counts looks like work; so does compiled code that never returns.
"""

from __future__ import annotations

import dis
import os
import sys
import threading
import time
from functools import lru_cache
from types import CodeType, FrameType
from typing import Literal

import torch

from geartrain.common.usercode.stack_frames import is_function, variables
from geartrain.engines.launch.watchdog import procfs

_BUSY = 0.05  # share of a processor; chosen: a loop that looks a thousand times a second uses less
_LOOKS, _MOMENT = 5, 0.001  # samples of a look, and seconds between them; chosen
_PAUSE = 5.0  # seconds between two looks after which this process was itself stopped; chosen
_CHANGED = 2  # new states among them that show that something changes; one may be a rare state of a loop; chosen
_MOST_STATES = 10_000
_DEPTH = 16  # calls among which the pricing of an operation is looked for; chosen
_READERS = ("all", "allclose", "any", "equal", "item", "max", "mean", "min", "norm", "sum", "tolist")
"""What a program calls that waits for a value. Whenever another thread looks, it stands there: only there it hands the
interpreter over."""
_GIVES = ("CACHE", "KW_NAMES", "LOAD_CONST", "LOAD_FAST", "LOAD_GLOBAL", "LOAD_NAME", "PRECALL", "PUSH_NULL")
"""Instructions between the name of a function and its call, where its arguments are plain ones."""
_TESTS = ("BINARY_SUBSCR", "COMPARE_OP", "POP_JUMP", "TO_BOOL", "UNARY_NOT")
_PLAIN = (int, float, str, bytes, bool, type(None))
_SIZED = (list, dict, set, tuple)


class Activity:
    """Of a thread of this process.

    Args:
        thread: the main one if none is given.

    Attributes:
        thread: see above.
        since: when it was last seen to do something, in seconds of the monotonic clock.
        loops: whether it has used the processor since.
        one_call: whether it has been in one and the same call of the system since.
    """

    def __init__(self, thread: threading.Thread | None = None) -> None:
        self.thread = thread or threading.main_thread()
        self._ident = self.thread.ident or 0
        # In a forked process, Python 3.11 gives the main thread the number that it has in the parent.
        self._thread = os.getpid() if self.thread is threading.main_thread() else self.thread.native_id or 0
        self._time, self._looked, self._kept, self._ran = 0.0, time.monotonic(), 0.0, -1.0
        self._others: object = None
        self.rest()

    def rest(self) -> None:
        """It made progress, or waits for other ranks: there is nothing to judge."""
        self.since, self.loops, self.one_call = time.monotonic(), False, False
        self._states: set[int] = set()
        self._sleep: int | None = None
        self._switches = -1

    def look(self) -> None:
        """Judge what it has done since the last look."""
        if not procfs.KNOWN or self._had_no_turn() or self._does_something():
            self.since, self.loops = time.monotonic(), False
            self._switches = procfs.switches(self._thread)
        self.one_call = self._switches == procfs.switches(self._thread)

    def _had_no_turn(self) -> bool:
        """Whether its silence says nothing: others had the processor since the last look, or it was stopped."""
        before, self._ran = self._ran, procfs.turns(self._thread)[0]
        stopped = time.monotonic() - max(self._looked, self.since) > _PAUSE
        return stopped or (self._ran == before and procfs.wants_processor(self._thread))

    def _does_something(self) -> bool:
        busy, sleep = self._is_busy(), procfs.sleep_number(self._thread)
        states, interprets = self._sample()
        self.loops |= busy
        others = procfs.transferred(self._thread), procfs.work_of_children()
        before, self._others = self._others, others
        new = sum(state not in self._states for state in states)
        if len(self._states) > _MOST_STATES:
            self._states.clear()
        self._states.update(states)
        # On a busy machine it may still have been on its way into the sleep when this state was new.
        if new >= _CHANGED or (self._sleep is None and sleep is not None):
            self._sleep = sleep
            return True
        sleeps_on = sleep is not None and sleep == self._sleep
        return (busy and not interprets) or others != before or sleeps_on or procfs.waits_for_disk(self._thread)

    def _is_busy(self) -> bool:
        """Whether the process, without the thread that looks, has used the processor since the last look.

        Time in which others had it does not count.
        """
        used, now, kept = time.process_time() - time.thread_time(), time.monotonic(), procfs.turns(self._thread)[1]
        could = max(0.0, now - self._looked - (kept - self._kept))
        before, self._time, self._looked, self._kept = self._time, used, now, kept
        return used - before > _BUSY * could

    def _sample(self) -> tuple[list[int], bool]:
        """Some states in quick succession.

        And whether in one of them the thread stood between two instructions of Python, where it hands the interpreter
        to another thread, or in all of them read a value. Compiled code that takes long hands it over as soon as it
        begins.
        """
        _learn(self._ident)
        states, between, reads = [], False, True
        for _ in range(_LOOKS):
            state, stands = _glance(self._ident)
            states.append(state)
            between |= stands == "between"
            reads &= stands == "reads"
            time.sleep(_MOMENT)
        return states, between or reads


Stands = Literal["between", "reads", "inside"]
"""Where a thread stands: between two instructions of Python, in one that reads a value, or in other compiled code."""


def only_reads(thread: int) -> bool:
    """Whether a thread stands, at some moments in quick succession, where it reads a value; touches no variables."""
    _learn(thread)
    for _ in range(_LOOKS):
        if _stands(_caller(sys._current_frames().get(thread))) != "reads":
            return False
        time.sleep(_MOMENT)
    return True


def _learn(thread: int) -> None:
    """Work out what the places of a function mean before anybody holds its frame, since that takes a while."""
    frame = _caller(sys._current_frames().get(thread))
    if frame is not None:
        code = frame.f_code
        del frame
        _readings(code)


def _glance(thread: int) -> tuple[int, Stands]:
    """The state of a thread, and where it stands.

    It lets go of the frame before anybody else runs: what a function has returned from would live on with it, and
    autograd copies a gradient that somebody else holds.
    """
    frame = _caller(sys._current_frames().get(thread))
    stands = _stands(frame)
    return _state(frame, with_variables=stands != "inside"), stands


def _caller(frame: FrameType | None) -> FrameType | None:
    """Who called an operation of PyTorch, where Python code that charges for it runs at the moment."""
    outer = frame
    for _ in range(_DEPTH):
        if outer is None:
            break
        if outer.f_code.co_name == "__torch_dispatch__":
            return outer.f_back
        outer = outer.f_back
    return frame


def _stands(frame: FrameType | None) -> Stands:
    if frame is None or frame.f_lasti < 0:
        return "inside"
    # A device is waited for in such a place until it has computed all that comes before the value.
    if frame.f_lasti in _readings(frame.f_code) and not torch.cuda.is_initialized():
        return "reads"
    name = dis.opname[frame.f_code.co_code[frame.f_lasti]]
    return "between" if "JUMP" in name or name == "RESUME" else "inside"


@lru_cache(maxsize=1024)
def _readings(code: CodeType) -> frozenset[int]:
    """Where a function tests, compares or indexes something, or calls one of `_READERS`."""
    found, called = set(), ""
    for instruction in dis.get_instructions(code):
        name = instruction.opname
        if name.startswith(_TESTS) or (name == "CALL" and called in _READERS):
            found.add(instruction.offset)
        if name in ("LOAD_ATTR", "LOAD_METHOD"):
            called = str(instruction.argval)
        elif name not in _GIVES:
            called = ""
    return frozenset(found)


def _state(frame: FrameType | None, with_variables: bool) -> int:
    """A number for all calls of a thread, with their variables if wanted; always another where a debugger holds it."""
    calls: list[object] = []
    readable = with_variables
    while frame is not None:
        if frame.f_trace is not None:
            return time.monotonic_ns()
        calls.append((id(frame.f_code), frame.f_lasti, _variables(frame) if readable else 0))
        # Code inside `eval` and `exec` may work on what looking at its caller's variables would change.
        readable = with_variables and (is_function(frame) or frame.f_locals is frame.f_globals)
        frame = frame.f_back
    return hash(tuple(calls))


def _variables(frame: FrameType) -> int:
    """A number that changes when a variable gets another value or a container another size."""
    return hash(tuple(_mark(value) for _, value in variables(frame)))


def _mark(value: object) -> tuple[object, ...]:
    if type(value) in _PLAIN:
        return (value,)
    return (id(value), len(value)) if type(value) in _SIZED else (id(value),)  # type: ignore[arg-type]
