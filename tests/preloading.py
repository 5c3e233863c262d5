"""Lets the processes of all tests share one import of the large libraries.

A rank imports the module of its test, and with it libraries that take longer to load than the test takes to run.
Each pytest process has only one fork server, so whichever test starts it must preload them for all the others.
"""

import sys

from geartrain.runtime.launch import local_launcher

_SLOW_IMPORTS = (
    "pytest",
    "hypothesis",
    "scipy.stats",
    "torch_geometric",
    "transformers.modeling_utils",
    "peft",
    "datasets",
    "sentence_transformers",
    "geartrain.attach.attach",
    "geartrain.trainer.train",
    "geartrain.elastic.node",
    "geartrain.integrations.transformers",
    "geartrain.integrations.lightning",
)


def preload_used_libraries() -> None:
    """Add the libraries that the collected tests have imported to those of the fork server."""
    used = [name for name in _SLOW_IMPORTS if name in sys.modules]
    local_launcher.PRELOADED_MODULES = [*local_launcher.PRELOADED_MODULES, *used]
