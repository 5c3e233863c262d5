"""Loaded by the server that ranks are forked from, after all else that it loads, and by nobody else."""

from __future__ import annotations

import atexit
import gc
import os

from geartrain.engines.launch.cleanup import remove_run_folders

_SERVER, _PARENT = os.getpid(), os.getppid()


def _end_at_once() -> None:
    """The server has nothing to put in order; unloading PyTorch takes seconds, with the program's output held open."""
    if os.getpid() == _SERVER:
        if os.getppid() != _PARENT:
            remove_run_folders(_PARENT)
        os._exit(0)


atexit.register(_end_at_once)

# What is loaded now lives as long as the ranks do: their collectors need not look at it, nor copy its pages.
gc.collect()
gc.freeze()
