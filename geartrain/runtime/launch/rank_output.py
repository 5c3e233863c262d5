"""Labels each line of the ranks' output with its rank."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TextIO

from geartrain.runtime.launch.child_processes import KILL_GRACE_SECONDS


@contextmanager
def output_descriptors(num_ranks: int, prefix: bool) -> Iterator[list[int]]:
    """Yield the ranks' output descriptors: stdout and stderr, or two line-prefixing pipes per rank."""
    if not prefix:
        yield [1, 2]
        return
    threads = []
    writers = []
    for rank in range(num_ranks):
        for stream in (sys.stdout, sys.stderr):
            read, write = os.pipe()
            threads.append(
                threading.Thread(target=_copy_lines_with_prefix, args=(read, stream, f"[{rank}] "), daemon=True)
            )
            writers.append(write)
    for thread in threads:
        thread.start()
    try:
        yield writers
    finally:
        for writer in writers:
            os.close(writer)
        for thread in threads:
            thread.join(KILL_GRACE_SECONDS)


def _copy_lines_with_prefix(read: int, stream: TextIO, prefix: str) -> None:
    with open(read, errors="backslashreplace") as lines:
        for line in lines:
            with suppress(OSError, ValueError):  # the rank trains on if nobody reads its output
                stream.write(prefix + line.removesuffix("\n") + "\n")
                stream.flush()
