"""Preloads the PyTorch modules that a script needs once, before its ranks are forked."""

from __future__ import annotations

import ast
import contextlib
import importlib
from collections.abc import Sequence
from pathlib import Path

from geartrain.common.garbage_collection import collect_garbage_less_often
from geartrain.common.torch_compat import SLOW_IMPORTS
from geartrain.common.usercode.main_module import MainModule

_GC_THRESHOLD = 2_000_000
_MAX_SCANNED_FILES = 50
"""Maximum number of a program's files to scan for imports (heuristic)."""


def preload_torch_modules(main: MainModule) -> None:
    """Import the PyTorch modules that a program references, and always `torch._dynamo`, which is slow to import.

    Other packages are not preloaded, because they may read the rank's environment or keep state at import time.
    """
    folder = Path() if main.is_module else Path(main.name).parent
    files = _module_files(f"{main.name}.__main__", folder) if main.is_module else [Path(main.name)]
    names = _scan_program_imports(files, folder)
    names.update(SLOW_IMPORTS)
    for name in sorted(names):
        if name.partition(".")[0] == "torch" and not name.startswith("torch.testing"):  # that one counts the GPUs
            # The script's own import will report an error.
            with contextlib.suppress(ImportError), collect_garbage_less_often(_GC_THRESHOLD):
                importlib.import_module(name)


def _scan_program_imports(files: Sequence[Path], folder: Path) -> set[str]:
    """Follow the local imports of `files`, and return the external names that they reference."""
    names = {"torch.nn.parallel"}
    to_scan = list(files)
    for path in to_scan:  # grows during the loop
        for name in _scan_file_imports(path, folder):
            module_files = _module_files(name, folder)
            if module_files:
                to_scan += [file for file in module_files if file not in to_scan and len(to_scan) < _MAX_SCANNED_FILES]
            else:
                names.add(name)
    return names


def _module_files(module: str, folder: Path) -> list[Path]:
    """Return the files under `folder` that importing `module` runs. Trailing attributes are ignored."""
    module_files = []
    path = folder
    for part in module.split("."):
        path /= part
        candidates = [path.with_name(f"{part}.py"), path / "__init__.py"]
        module_files += [file for file in candidates if file.is_file()]
        if not path.is_dir():
            break
    return module_files


def _scan_file_imports(path: Path, folder: Path) -> set[str]:
    """Return the names that a file imports, and the fully qualified `torch.*` names that it uses.

    Args:
        path: The file to scan.
        folder: The program's root folder, used to resolve relative imports.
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
            parent_parts = path.relative_to(folder).parent.parts[: 1 - node.level or None] if node.level else ()
            base = ".".join([*parent_parts, *([node.module] if node.module else [])])
            names.update(f"{base}.{alias.name}".strip(".") for alias in node.names)
        elif isinstance(node, ast.Attribute) and (name := ast.unparse(node)).startswith("torch."):
            names.add(name)
    return names
