"""Tells where other threads are, without touching their frames.

Never use `sys._current_frames` for that. On Python 3.11, it and each `f_back` allocate, and so can start a garbage
collection. If a finalizer then releases the GIL, the other thread frees the frame that is being read, and the process
crashes. `faulthandler.dump_traceback` allocates nothing and holds the GIL throughout, unlike `dump_traceback_later`.
"""

from __future__ import annotations

import faulthandler
import os
import re
import tempfile
from typing import IO

from geartrain.common.os_features import IS_LINUX
from geartrain.common.usercode.stack_frames import SourceLocation

_THREAD = re.compile(r"(?:Current thread|Thread) (0x[0-9a-f]+)")
_FRAME = re.compile(r'  File "(.*)", line (\d+|\?+) in (.*)')
_NON_ASCII = re.compile(r"\\(x[89a-f][0-9a-f]|u[0-9a-f]{4}|U[0-9a-f]{8})")


def thread_stacks() -> dict[int, list[SourceLocation]]:
    """Return each thread's stack at one moment, innermost last, by its `threading.get_ident()`.

    Python lists only the 100 newest threads, and the 100 innermost frames of each.
    """
    with _scratch_file() as file:
        faulthandler.dump_traceback(file, all_threads=True)
        file.seek(0)
        lines = file.read().decode("ascii").splitlines()
    stacks: dict[int, list[SourceLocation]] = {}
    stack: list[SourceLocation] = []
    for line in lines:
        if thread := _THREAD.match(line):
            stack = stacks[int(thread[1], 16)] = []
        elif frame := _FRAME.fullmatch(line):
            stack.insert(0, (_unescape(frame[1]), int(frame[2]) if frame[2].isdigit() else 0, _unescape(frame[3])))
    return stacks


def _scratch_file() -> IO[bytes]:
    # This also works on a full disk, which may be why a run hangs. A Python built for an old glibc lacks the call.
    if IS_LINUX and hasattr(os, "memfd_create"):
        return open(os.memfd_create("thread stacks"), "w+b")
    return tempfile.TemporaryFile()


def _unescape(text: str) -> str:
    return _NON_ASCII.sub(lambda escape: chr(int(escape[1][1:], 16)), text)
