"""Keeps the garbage collector away from large libraries in the processes that tests start.

Collections during their import and at exit take a third of the time of a process that only loads PyTorch. The command
line avoids them in the same way (`geartrain/cli/startup.py`). Python imports this file if its folder is on PYTHONPATH.
"""

import atexit
import gc
import sys
from importlib.machinery import PathFinder

LARGE_MODULES = ("torch", "torch._dynamo", "transformers.modeling_utils", "transformers.trainer", "lightning", "peft")


class LargeModuleFinder:
    """Finds modules as Python does, but pauses the collector while a large one loads, and freezes its objects."""

    def find_spec(self, name, path=None, target=None):
        if name not in LARGE_MODULES:
            return None
        spec = PathFinder.find_spec(name, path, target)
        if spec is not None and spec.origin is not None:
            spec.loader.exec_module = _without_collections(spec.loader.exec_module)
        return spec


def _without_collections(exec_module):
    def load(module):
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            exec_module(module)
            gc.freeze()
        finally:
            if was_enabled:
                gc.enable()

    return load


def _unfreeze_for_triton():
    if "triton" in sys.modules:  # its bindings would print each frozen object as a leak
        gc.unfreeze()


if __name__ == "sitecustomize":
    gc.set_threshold(10_000)  # for all other imports, as in tests/heap.py
    sys.meta_path.insert(sys.meta_path.index(PathFinder), LargeModuleFinder())
    atexit.register(_unfreeze_for_triton)
