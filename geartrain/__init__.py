"""Train PyTorch models faster on the machines that you have.

The public names are listed in `__init__.pyi` and imported on first use, so `import geartrain` does not load PyTorch.
"""

import ast
import importlib
import os
import sys
import types

import lazy_loader

__version__ = "0.1.0"


def _public_names_by_module() -> dict[str, list[str]]:
    """Read the stub, and leave out the names of a part or a paper whose folder has been removed."""
    folder = os.path.dirname(__file__)
    with open(os.path.join(folder, "__init__.pyi"), encoding="utf-8") as file:
        stub = ast.parse(file.read())
    names: dict[str, list[str]] = {}
    for node in stub.body:
        if isinstance(node, ast.ImportFrom) and node.module is not None:
            packages = node.module.split(".")[:-1]
            if os.path.exists(os.path.join(folder, *packages, "__init__.py")):
                names.setdefault(node.module, []).extend(alias.name for alias in node.names)
    return names


class _Package(types.ModuleType):
    """Keeps `attach` and `compare` functions when the packages of those names are imported."""

    def __setattr__(self, name: str, value: object) -> None:
        if name in __all__ and isinstance(value, types.ModuleType):
            return
        super().__setattr__(name, value)

    def __reduce__(self) -> tuple[object, tuple[str]]:
        # cloudpickle handles only plain modules, and the functions that it sends to workers may refer to this one.
        return importlib.import_module, (self.__name__,)


__getattr__, __dir__, __all__ = lazy_loader.attach(__name__, submod_attrs=_public_names_by_module())
sys.modules[__name__].__class__ = _Package
