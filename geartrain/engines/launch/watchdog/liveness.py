"""Heuristics for whether a thread that is not waiting for another rank has hung.

A thread counts as active if, between two checks, any of these holds:

    its stack or variables reach states not seen before
    it uses the CPU in native code, other than to read the value of a CPU tensor
    it does file I/O, waits for a disk, or has child processes that are working
    it is still in the sleep in which it was first seen

What remains are loops that change nothing, with or without sleeps, and waits for something that never happens. A loop
that only counts looks active, as does native code that never returns.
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

from geartrain.common.usercode.stack_frames import frame_variables, is_function_frame
from geartrain.engines.launch.watchdog import procfs

_BUSY_CPU_FRACTION = 0.05  # Chosen so that a loop polling 1000 times a second stays below it.
# Samples per check and seconds between them; chosen.
_STACK_SAMPLES_PER_CHECK = 5
_SAMPLE_INTERVAL = 0.001
_SUSPENDED_GAP_SECONDS = 5.0  # A longer gap between checks, in seconds, means this process was suspended; chosen.
_MIN_NEW_STACK_HASHES = 2  # A single new state could be a rare state of a stuck loop; chosen.
_MAX_STACK_HASHES = 10_000
_MAX_DISPATCH_DEPTH = 16  # Frames searched for `__torch_dispatch__`; chosen.
_TENSOR_READ_METHODS = ("all", "allclose", "any", "equal", "item", "max", "mean", "min", "norm", "sum", "tolist")
"""Tensor methods that busy-wait loops use to poll a value. Stack samples land on them, since they release the GIL."""
_ARGUMENT_OPCODES = ("CACHE", "KW_NAMES", "LOAD_CONST", "LOAD_FAST", "LOAD_GLOBAL", "LOAD_NAME", "PRECALL", "PUSH_NULL")
"""Opcodes that load simple arguments between a function's name and its call."""
_CONDITION_OPCODES = ("BINARY_SUBSCR", "COMPARE_OP", "POP_JUMP", "TO_BOOL", "UNARY_NOT")
_PRIMITIVE_TYPES = (int, float, str, bytes, bool, type(None))
_CONTAINER_TYPES = (list, dict, set, tuple)


class LivenessProbe:
    """Detects whether a thread is making progress or has hung.

    Args:
        thread: A thread of this process. Defaults to the main thread.

    Attributes:
        last_active: Monotonic time in seconds at which it was last seen active.
        spinning: Whether it has used the CPU since then.
        in_same_syscall: Whether it has stayed in one system call since then.
    """

    def __init__(self, thread: threading.Thread | None = None) -> None:
        self.thread = thread or threading.main_thread()
        self._ident = self.thread.ident or 0
        # In a forked process, Python 3.11 gives the main thread the number that it has in the parent.
        self._thread = os.getpid() if self.thread is threading.main_thread() else self.thread.native_id or 0
        self._cpu_time = 0.0
        self._last_check = time.monotonic()
        self._runqueue_time = 0.0
        self._run_time = -1.0
        self._external_activity: object = None
        self.reset()

    def reset(self) -> None:
        """Restart hang detection, because the watched thread made progress or is waiting for other ranks."""
        self.last_active = time.monotonic()
        self.spinning = False
        self.in_same_syscall = False
        self._states: set[int] = set()
        self._sleep: int | None = None
        self._switches = -1

    def check(self) -> None:
        """Sample the watched thread and update when it was last active and whether it is spinning."""
        if not procfs.AVAILABLE or self._was_descheduled() or self._made_progress():
            self.last_active = time.monotonic()
            self.spinning = False
            self._switches = procfs.voluntary_context_switches(self._thread)
        self.in_same_syscall = self._switches == procfs.voluntary_context_switches(self._thread)

    def _was_descheduled(self) -> bool:
        """Return whether the thread was starved of CPU or suspended since the last check."""
        before = self._run_time
        self._run_time = procfs.running_and_queued_seconds(self._thread)[0]
        stopped = time.monotonic() - max(self._last_check, self.last_active) > _SUSPENDED_GAP_SECONDS
        return stopped or (self._run_time == before and procfs.is_runnable(self._thread))

    def _made_progress(self) -> bool:
        busy = self._is_using_cpu()
        sleep = procfs.current_sleep_id(self._thread)
        states, in_interpreter = self._sample_stack_hashes()
        self.spinning |= busy
        external_activity = procfs.io_bytes(self._thread), procfs.descendant_activity()
        before = self._external_activity
        self._external_activity = external_activity
        new = sum(state not in self._states for state in states)
        if len(self._states) > _MAX_STACK_HASHES:
            self._states.clear()
        self._states.update(states)
        # On a busy machine it may still have been on its way into the sleep when this state was new.
        if new >= _MIN_NEW_STACK_HASHES or (self._sleep is None and sleep is not None):
            self._sleep = sleep
            return True
        same_sleep = sleep is not None and sleep == self._sleep
        return (
            (busy and not in_interpreter)
            or external_activity != before
            or same_sleep
            or procfs.waits_for_disk(self._thread)
        )

    def _is_using_cpu(self) -> bool:
        """Return whether the process, excluding the probing thread, used the CPU since the last check.

        Time spent waiting in the run queue is excluded.
        """
        cpu_time = time.process_time() - time.thread_time()
        now = time.monotonic()
        runqueue_time = procfs.running_and_queued_seconds(self._thread)[1]
        available_time = max(0.0, now - self._last_check - (runqueue_time - self._runqueue_time))
        before = self._cpu_time
        self._cpu_time = cpu_time
        self._last_check = now
        self._runqueue_time = runqueue_time
        return cpu_time - before > _BUSY_CPU_FRACTION * available_time

    def _sample_stack_hashes(self) -> tuple[list[int], bool]:
        """Return several hashes of the watched thread's call stack, and whether it runs Python rather than native code.

        The flag is true if any sample is between bytecodes, or if all are value reads. Long native calls match neither,
        because they release the GIL on entry.
        """
        _warm_bytecode_cache(self._ident)
        states = []
        between = False
        reads = True
        for _ in range(_STACK_SAMPLES_PER_CHECK):
            state, point = _sample_thread(self._ident)
            states.append(state)
            between |= point == "between"
            reads &= point == "reads"
            time.sleep(_SAMPLE_INTERVAL)
        return states, between or reads


ExecutionPoint = Literal["between", "reads", "inside"]
"""The activity of a thread when its stack is sampled: running Python, reading a tensor value, or other native code."""


def is_polling_tensor_value(thread: int) -> bool:
    """Return whether every stack sample finds `thread` reading a value, as in a loop on `tensor.item()`.

    The thread's variables are not inspected.
    """
    _warm_bytecode_cache(thread)
    for _ in range(_STACK_SAMPLES_PER_CHECK):
        if _execution_point(_skip_dispatch_frames(sys._current_frames().get(thread))) != "reads":
            return False
        time.sleep(_SAMPLE_INTERVAL)
    return True


def _warm_bytecode_cache(thread: int) -> None:
    """Cache the slow bytecode analysis of the function that `thread` is running, before its stack is sampled."""
    frame = _skip_dispatch_frames(sys._current_frames().get(thread))
    if frame is not None:
        code = frame.f_code
        del frame
        _value_read_bytecode_offsets(code)


def _sample_thread(thread: int) -> tuple[int, ExecutionPoint]:
    """Return a hash of a thread's call stack, and whether it is in Python, reading a value or in native code.

    The frame is released before other threads run. It would keep locals alive, and autograd copies a gradient that has
    other references.
    """
    frame = _skip_dispatch_frames(sys._current_frames().get(thread))
    point = _execution_point(frame)
    return _hash_stack(frame, with_variables=point != "inside"), point


def _skip_dispatch_frames(frame: FrameType | None) -> FrameType | None:
    """Return the caller of an enclosing `__torch_dispatch__`, or `frame` if there is none."""
    outer = frame
    for _ in range(_MAX_DISPATCH_DEPTH):
        if outer is None:
            break
        if outer.f_code.co_name == "__torch_dispatch__":
            return outer.f_back
        outer = outer.f_back
    return frame


def _execution_point(frame: FrameType | None) -> ExecutionPoint:
    if frame is None or frame.f_lasti < 0:
        return "inside"
    # With CUDA, a value read may be waiting for real work on the device.
    if frame.f_lasti in _value_read_bytecode_offsets(frame.f_code) and not torch.cuda.is_initialized():
        return "reads"
    name = dis.opname[frame.f_code.co_code[frame.f_lasti]]
    return "between" if "JUMP" in name or name == "RESUME" else "inside"


@lru_cache(maxsize=1024)
def _value_read_bytecode_offsets(code: CodeType) -> frozenset[int]:
    """Return the bytecode offsets at which `code` may poll a tensor: tests, comparisons, indexing, `item()` etc."""
    offsets = set()
    called = ""
    for instruction in dis.get_instructions(code):
        name = instruction.opname
        if name.startswith(_CONDITION_OPCODES) or (name == "CALL" and called in _TENSOR_READ_METHODS):
            offsets.add(instruction.offset)
        if name in ("LOAD_ATTR", "LOAD_METHOD"):
            called = str(instruction.argval)
        elif name not in _ARGUMENT_OPCODES:
            called = ""
    return frozenset(offsets)


def _hash_stack(frame: FrameType | None, with_variables: bool) -> int:
    """Hash a call stack, optionally with its variables. Under a debugger the result always changes."""
    calls: list[object] = []
    readable = with_variables
    while frame is not None:
        if frame.f_trace is not None:
            return time.monotonic_ns()
        calls.append((id(frame.f_code), frame.f_lasti, _hash_variables(frame) if readable else 0))
        # Reading the caller's `f_locals` could change the namespace that `eval` or `exec` is using.
        readable = with_variables and (is_function_frame(frame) or frame.f_locals is frame.f_globals)
        frame = frame.f_back
    return hash(tuple(calls))


def _hash_variables(frame: FrameType) -> int:
    """Return a hash that changes when a variable is rebound or a container changes size."""
    return hash(tuple(_fingerprint_variable(value) for _, value in frame_variables(frame)))


def _fingerprint_variable(value: object) -> tuple[object, ...]:
    if type(value) in _PRIMITIVE_TYPES:
        return (value,)
    return (id(value), len(value)) if type(value) in _CONTAINER_TYPES else (id(value),)  # type: ignore[arg-type]
