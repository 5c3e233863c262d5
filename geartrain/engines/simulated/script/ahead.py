"""Imports what a script will need of PyTorch before its ranks are forked: once, and not once for each rank."""

from __future__ import annotations

import ast
import contextlib
import importlib
from collections.abc import Sequence
from pathlib import Path

from geartrain.common.torch_compat import SLOW_IMPORTS
from geartrain.common.usercode.main_module import MainModule

_MOST_FILES = 50
"""How many files of a program are read (chosen)."""


def import_ahead(main: MainModule) -> None:
    """Import the parts of PyTorch that a program names, and the compiler if it may need it; else no rank loads that.

    Only PyTorch's: other modules may look at the rank's environment or keep state while they are imported.
    """
    folder = Path() if main.by_name else Path(main.name).parent
    files = _files_of(f"{main.name}.__main__", folder) if main.by_name else [Path(main.name)]
    names = _named_by_program(files, folder)
    names.update(SLOW_IMPORTS)
    for name in sorted(names):
        if name.partition(".")[0] == "torch":
            with contextlib.suppress(ImportError):  # the script will say so itself
                importlib.import_module(name)


def _named_by_program(files: Sequence[Path], folder: Path) -> set[str]:
    """What files and the modules of their folder that they import name, and the top names of these modules."""
    names = {"torch.nn.parallel"}
    read = list(files)
    for path in read:  # which grows meanwhile
        for name in _named(path, folder):
            found = _files_of(name, folder)
            if found:
                read += [file for file in found if file not in read and len(read) < _MOST_FILES]
            else:
                names.add(name)
    return names


def _files_of(module: str, folder: Path) -> list[Path]:
    """The files that importing a module runs, if it lies in a folder; `module` may end with names that are in it."""
    found, place = [], folder
    for part in module.split("."):
        place /= part
        candidates = [place.with_name(f"{part}.py"), place / "__init__.py"]
        found += [file for file in candidates if file.is_file()]
        if not place.is_dir():
            break
    return found


def _named(path: Path, folder: Path) -> set[str]:
    """What the import statements of a file name, and the names of PyTorch that it uses in full.

    Args:
        path: the file.
        folder: that of the program, from which its modules are named.
    """
    names = set[str]()
    try:
        tree = ast.parse(path.read_bytes())
    except (OSError, SyntaxError, ValueError, RecursionError):
        return names
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            within = path.relative_to(folder).parent.parts[: 1 - node.level or None] if node.level else ()
            base = ".".join([*within, *([node.module] if node.module else [])])
            names.update(f"{base}.{alias.name}".strip(".") for alias in node.names)
        elif isinstance(node, ast.Attribute) and (name := ast.unparse(node)).startswith("torch."):
            names.add(name)
    return names
