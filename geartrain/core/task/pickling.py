"""Pickling of objects that hold user code, such as lambdas or classes defined in a notebook.

The loader of users' files is imported only when something is pickled, which a user's own loop never does.
"""

from __future__ import annotations

import io
import pickle
import sys
from pathlib import Path
from types import FunctionType
from typing import Any, Self

from geartrain.common.data_pickler import DataPickler
from geartrain.common.errors import TaskError
from geartrain.core.task.rng import fork_rng


class CloudpickleMixin:
    """Mixin that serializes an object with cloudpickle, whichever pickler it is passed to."""

    _loaded_from: str | None = None
    """The module of the user's file that gave the object."""

    def __reduce__(self) -> tuple[Any, ...]:
        from geartrain.common.usercode.loader import import_folders

        buffer = io.BytesIO()
        pickler = UserCodePickler(buffer)
        try:
            pickler.dump(self)
        except (pickle.PicklingError, TypeError, RuntimeError) as error:
            raise TaskError(
                f"the task cannot be sent to other processes: {error}.\n"
                "  create such objects inside its functions; train_data may be a function that returns the dataset"
            ) from error
        return _unpickle, (import_folders(), sorted(pickler.user_files), buffer.getvalue())

    def __copy__(self) -> Self:
        # By default, `copy.copy` would go through `__reduce__` and pickle the datasets.
        duplicate = object.__new__(type(self))
        vars(duplicate).update(vars(self))
        return duplicate


class UserCodePickler(DataPickler):
    """Pickler that records the user scripts that define the pickled code, so that other processes can load them.

    Such scripts are given by path, as in "FILE.py:NAME", and cannot be imported by module name.
    """

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self.user_files: set[Path] = set()

    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, CloudpickleMixin):  # its own `__reduce__` would recurse forever
            # That file may define none of the code, and only change the settings of a module that it imports.
            if obj._loaded_from in sys.modules:
                self._add_user_file(obj._loaded_from)
            return object.__new__, (type(obj),), vars(obj)
        if isinstance(obj, type | FunctionType):
            self._add_user_file(obj.__module__)
        return super().reducer_override(obj)

    def _add_user_file(self, module_name: str | None) -> None:
        from geartrain.common.usercode.loader import user_module_path

        path = user_module_path(module_name)
        if path:
            self.user_files.add(path)


def _unpickle(folders: list[Path], user_files: list[Path], payload: bytes) -> Any:
    from geartrain.common.usercode.loader import add_import_folder, import_user_file

    for folder in folders:
        add_import_folder(folder)
    for path in user_files:
        with fork_rng(0):  # as when the task was loaded, so that the file's random data is the same here
            import_user_file(path, path.stem, "task", TaskError)
    return pickle.loads(payload)
