"""Run a user's script, or a module by its name, as the `__main__` of this process."""

from __future__ import annotations

import importlib.util
import sys
import types
from dataclasses import dataclass
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import Any

from geartrain.common.errors import ScriptError


@dataclass(frozen=True)
class MainModule:
    """What ranks run.

    Args:
        name: path of a Python file; with `by_name`, a module as after `python -m`.
        arguments: what it finds in `sys.argv` behind its own name.
        by_name: see `name`.
    """

    name: str
    arguments: tuple[str, ...] = ()
    by_name: bool = False

    def check(self) -> None:
        """Raise ScriptError where it cannot be run at all. A module is looked for when it runs: that may import."""
        if not self.by_name:
            _compiled(Path(self.name))

    def run(self) -> None:
        """Run it to its end; SystemExit and all else that it raises come through."""
        main: Any = types.ModuleType("__main__")
        if self.by_name:
            sys.path.insert(0, "")
            spec = _found(self.name)
            loader: Any = spec.loader
            code, path = loader.get_code(spec.name), str(spec.origin)
            main.__spec__, main.__package__, main.__loader__ = spec, spec.parent, loader
        else:
            path = str(Path(self.name).resolve())
            sys.path.insert(0, str(Path(path).parent))
            code = _compiled(Path(path))
        main.__file__ = path
        main.__dict__["__builtins__"] = __builtins__
        sys.argv = [path, *self.arguments]
        sys.modules["__main__"] = main
        exec(code, main.__dict__)


def _compiled(path: Path) -> Any:
    try:
        return compile(path.read_bytes(), str(path.resolve()), "exec")
    except OSError as error:
        raise ScriptError(f"cannot read {str(path)!r}: {error.strerror}; give the path of a Python script") from error
    except (SyntaxError, ValueError) as error:
        place = f"{path}:{getattr(error, 'lineno', None) or 1}"
        raise ScriptError(f"{place}: {getattr(error, 'msg', error)}; the script is not valid Python") from error
    except RecursionError as error:
        raise ScriptError(f"{path}: an expression is too long or nested too deeply for Python; split it") from error


def _found(name: str) -> ModuleSpec:
    """A module that can run: itself, or `__main__` of a package."""
    try:
        spec = importlib.util.find_spec(name)
        if spec is not None and spec.submodule_search_locations is not None:
            spec = importlib.util.find_spec(f"{name}.__main__")
    except (ImportError, ValueError) as error:
        raise ScriptError(f"there is no module {name!r} to run: {error}") from error
    if spec is None or spec.loader is None:
        raise ScriptError(f"there is no module {name!r} to run; a package needs a file __main__.py")
    return spec
