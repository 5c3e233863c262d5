"""The imports at the start of a command: they run without garbage collection, and Ctrl-C ends them at once."""

import atexit
import gc
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module

from geartrain.common.garbage_collection import collect_garbage_less_often, freeze_objects

_GC_THRESHOLD = 2_000_000


@contextmanager
def long_lived_objects() -> Iterator[None]:
    """Exclude the objects that a block creates from garbage collection, also afterwards and at exit.

    Among modules and cached predictions, collections take a tenth of the time and find no garbage.
    """
    with collect_garbage_less_often(_GC_THRESHOLD):
        yield
        freeze_objects()


@atexit.register
def _unfreeze_for_triton() -> None:
    if "triton" in sys.modules:  # its bindings would print each frozen object as a leak
        gc.unfreeze()


@contextmanager
def sigint_ends_process() -> Iterator[None]:
    """Give SIGINT its default action, in a block before which the command has done no work.

    Libraries swallow a `KeyboardInterrupt` in their optional imports, and the native code of PyTorch and NumPy does not
    survive one. A signal that is ignored, as in a shell's background job, stays so.
    """
    is_main_thread = threading.current_thread() is threading.main_thread()
    if not is_main_thread or signal.getsignal(signal.SIGINT) is not signal.default_int_handler:
        yield
        return
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def import_at_startup(module: str) -> None:
    """Import a slow module, before the command has done anything that it would have to save or clean up."""
    if module not in sys.modules:
        with sigint_ends_process(), long_lived_objects():
            import_module(module)


def import_nats_client() -> None:
    """Import nats-py without aiohttp, which it loads for WebSockets if that is installed. A pool uses none."""
    if "aiohttp" in sys.modules:
        return
    sys.modules["aiohttp"] = None  # type: ignore[assignment]
    try:
        import_at_startup("nats")
    finally:
        del sys.modules["aiohttp"]
