"""Refuses a training if a library's release lacks a name that we use, and says which release that is.

Many of those names are private, so any release may drop them. Importing or using the library must still work.
"""

from __future__ import annotations

import pkgutil
import sys
import traceback
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from operator import attrgetter
from pathlib import Path
from types import ModuleType

from geartrain import __version__
from geartrain.common.errors import ConfigurationError

_LIBRARIES = ("accelerate", "lightning", "lightning_fabric", "pytorch_lightning", "transformers")
_PACKAGE_FOLDER = Path(__file__).parents[1]


class UnsupportedReleaseError(ConfigurationError):
    """Raised if the installed release of a training library lacks something that geartrain needs."""


def require_names(owner: str, names: Iterable[str]) -> None:
    """Check the attributes that we override or set, whose absence would not raise, but change the training.

    Args:
        owner: A module or class, such as "transformers.trainer:Trainer".
    """
    for name in names:
        path = f"{owner}.{name}" if ":" in owner else f"{owner}:{name}"
        try:
            pkgutil.resolve_name(path)
        except (AttributeError, ImportError) as error:
            raise _unsupported(owner.partition(".")[0], f"it has no {path.replace(':', '.')}") from error


def require_attributes(owner: object, names: Iterable[str]) -> None:
    """Like `require_names`, for an object of a library. A name may have dots."""
    for name in names:
        try:
            attrgetter(name)(owner)
        except AttributeError as error:
            library = _find_library(base.__module__ for base in type(owner).__mro__)
            raise _unsupported(library or "this library", f"its {type(owner).__name__} has no {name}") from error


@contextmanager
def explain_missing_names() -> Iterator[None]:
    """Name the release if geartrain's own code fails to import or read one of a library's names in this block."""
    try:
        yield
    except (AttributeError, ImportError) as error:
        is_ours = Path(traceback.extract_tb(error.__traceback__)[-1].filename).is_relative_to(_PACKAGE_FOLDER)
        library = _find_library(_modules_that_lack_the_name(error))
        if not is_ours or library is None:
            raise
        raise _unsupported(library, str(error)) from error


def _find_library(modules: Iterable[str]) -> str | None:
    packages = (module.partition(".")[0] for module in modules)
    return next((package for package in packages if package in _LIBRARIES and package in sys.modules), None)


def _modules_that_lack_the_name(error: AttributeError | ImportError) -> list[str]:
    if isinstance(error, ImportError):
        return [error.name or ""]
    if isinstance(error.obj, ModuleType):
        return [error.obj.__name__]
    owner = error.obj if isinstance(error.obj, type) else type(error.obj)
    return [base.__module__ for base in owner.__mro__]


def _unsupported(library: str, reason: str) -> UnsupportedReleaseError:
    version = getattr(sys.modules.get(library), "__version__", "of an unknown version")
    return UnsupportedReleaseError(
        f"geartrain {__version__} cannot train with {library} {version}: {reason}\n"
        f"  upgrade geartrain, install another release of {library}, or train without geartrain"
    )
