"""Import PyTorch quickly at the start of a command."""

import gc
from importlib import import_module


def import_torch_with_gc_paused() -> None:
    """Import PyTorch with the garbage collector paused, and exclude its objects from later collections.

    Collections take a tenth of the import time and find no garbage.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        import_module("torch")
        gc.freeze()
    finally:
        if was_enabled:
            gc.enable()
