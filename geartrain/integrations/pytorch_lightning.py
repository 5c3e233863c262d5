"""`geartrain.integrations.lightning` for scripts that import `pytorch_lightning`.

That package is a copy of `lightning.pytorch` with classes of its own, so this module runs the same sources with it.
"""

from __future__ import annotations

import builtins
from importlib.machinery import SourceFileLoader
from pathlib import Path
from typing import Any

_PACKAGES = {
    "lightning.pytorch": "pytorch_lightning",
    "lightning.fabric": "lightning_fabric",
    "geartrain.integrations.lightning_fabric": __name__,
    "geartrain.integrations.lightning_mps": __name__,
}


def _import(name: str, *args: Any) -> Any:
    for unified, standalone in _PACKAGES.items():
        if name.startswith(unified):
            name = standalone + name.removeprefix(unified)
    return builtins.__import__(name, *args)


globals()["__builtins__"] = {**vars(builtins), "__import__": _import}
for _file in ("lightning_fabric.py", "lightning_mps.py", "lightning.py"):
    exec(SourceFileLoader(__name__, str(Path(__file__).with_name(_file))).get_code(__name__) or "", globals())
