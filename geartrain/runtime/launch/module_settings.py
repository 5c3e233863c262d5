"""Carries the values that a script has changed in its own modules to the processes that train for it.

A worker imports those modules again, and so gets their defaults. The script's process pickles each of their variables,
class attributes and default arguments. After an import, the worker replaces those whose pickles differ from its own.
"""

from __future__ import annotations

import importlib
import importlib.util
import inspect
import io
import logging
import multiprocessing
import os
import pickle
import random
import sys
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, nullcontext, redirect_stdout, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from enum import Enum
from functools import partial
from importlib.machinery import ModuleSpec, SourceFileLoader
from multiprocessing.connection import Connection
from types import FunctionType, ModuleType
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from geartrain.common.data_pickler import DataPickler
from geartrain.common.torch_compat.rank_view import GroupView, RankView
from geartrain.common.usercode.loader import user_module_path
from geartrain.common.usercode.stack_frames import is_user_file
from geartrain.core.task.pickling import CloudpickleMixin
from geartrain.runtime.launch.child_processes import ChildProcess, stop_processes

logger = logging.getLogger(__name__)

_MAX_BYTES = 2**20  # of one value; anything larger is data, which each worker loads by itself
_MAX_MEMBERS = 256
_MAX_DEPTH = 3
_REFERENCE_IMPORT_SECONDS = 60.0
# Workers must not share random generators or open files, and a task is sent anyway.
_NEVER_SENT = (
    CloudpickleMixin,
    Connection,
    io.IOBase,
    np.random.Generator,
    np.random.RandomState,
    random.Random,
    torch.Generator,
)


@dataclass(frozen=True)
class _Value:
    """A value in a module.

    Attributes:
        pickled: None if it cannot be sent.
        kind: Its type, and the shape of an array.
        address: Its `id`, so that two names of one object stay that.
    """

    pickled: bytes | None
    kind: str
    address: int

    def equals(self, other: _Value | None) -> bool:
        return other is not None and self.pickled == other.pickled and self.kind == other.kind


_Path = tuple[str, ...]
ModuleSettings = dict[str, dict[_Path, _Value]]
"""The values in each of the user's modules, by the attributes and keys that lead to them."""

_remembered: ContextVar[ModuleSettings | None] = ContextVar("module_settings", default=None)


@contextmanager
def remember_module_settings() -> Iterator[None]:
    """Give the workers of the block the settings of this moment, before a dry run fills the modules' caches."""
    token = _remembered.set(capture_module_settings())
    try:
        yield
    finally:
        _remembered.reset(token)


def capture_module_settings() -> ModuleSettings:
    """Return the values in the imported modules that belong neither to Python nor to an installed package."""
    settings = _remembered.get()
    if settings is not None:
        return settings
    settings = {}
    for name, module in sys.modules.copy().items():
        # The script's own functions are pickled with their variables, and it cannot reach a file given by its path.
        if type(module) is not ModuleType or module is sys.modules.get("__main__") or user_module_path(name):
            continue
        file = vars(module).get("__file__")
        if isinstance(file, str) and os.path.isabs(file) and is_user_file(file):
            settings[name] = _read_module(module)
    return settings


def _read_module(module: ModuleType) -> dict[_Path, _Value]:
    values: dict[_Path, _Value] = {}

    def read_members(members: Mapping[Any, Any], parent: _Path) -> None:
        for name, value in list(members.items()):
            if not isinstance(name, str) or name.startswith(("__", "_abc_")):
                continue
            try:
                if not inspect.isdatadescriptor(value):
                    read(value, (*parent, name))
            except Exception:  # a proxy object may raise on any access, and counts as a value that cannot be sent
                values[*parent, name] = _Value(None, type(value).__name__, id(value))

    def read(value: Any, path: _Path) -> None:
        values[path] = _read_value(value)
        if len(path) > _MAX_DEPTH:
            return
        is_defined_here = isinstance(value, type | FunctionType) and value.__module__ == module.__name__
        if is_defined_here and isinstance(value, FunctionType):
            for name in ("__defaults__", "__kwdefaults__"):
                if getattr(value, name):
                    read(getattr(value, name), (*path, name))
        elif is_defined_here and not issubclass(value, Enum):
            methods = (classmethod, staticmethod)  # they would be pickled with a copy of the module's variables
            read_members({name: each for name, each in vars(value).items() if not isinstance(each, methods)}, path)
        elif values[path].pickled is None:
            read_members(_members_of_settings(value), path)

    read_members(vars(module), ())
    return values


def _members_of_settings(value: Any) -> Mapping[Any, Any]:
    """Return the entries of a dictionary, a namespace or an object of the user's, so that some of them can be sent."""
    members = {}
    module = type(value).__module__
    file = getattr(sys.modules.get(module), "__file__", None)
    if isinstance(value, dict):
        members = value
    elif isinstance(value, (*_NEVER_SENT, torch.nn.Module)):
        return {}
    elif module in ("argparse", "types") or (file and is_user_file(file)):
        members = getattr(value, "__dict__", {})
    return members if len(members) <= _MAX_MEMBERS else {}


def _read_value(value: Any) -> _Value:
    kind = type(value).__name__
    if isinstance(value, torch.Tensor | np.ndarray):
        kind += str(list(value.shape))
    if isinstance(value, type | FunctionType) and value.__module__ != "__main__":
        with suppress(Exception):  # most values are such names, for which this is much faster
            return _Value(pickle.dumps(value), kind, id(value))
    buffer = _BoundedBuffer()
    try:
        _SettingsPickler(buffer).dump(value)
    except Exception:
        return _Value(None, kind, id(value))
    return _Value(buffer.getvalue(), kind, id(value))


class _BoundedBuffer(io.BytesIO):
    def write(self, data: Any) -> int:
        if self.tell() + memoryview(data).nbytes > _MAX_BYTES:
            raise pickle.PicklingError("the value is too large")
        return super().write(data)


class _SettingsPickler(DataPickler):
    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, _NEVER_SENT) or (type(obj) is np.ndarray and obj.nbytes > _MAX_BYTES):
            raise pickle.PicklingError("the value stays in its process")
        if isinstance(obj, ModuleType) and type(obj) is not ModuleType and obj.__name__ in sys.modules:
            # A lazy module, such as `transformers`, would pickle an incomplete copy of itself.
            return importlib.import_module, (obj.__name__,)
        if isinstance(obj, torch.Tensor):
            if not obj.is_cpu or obj.untyped_storage().nbytes() > _MAX_BYTES:
                raise pickle.PicklingError("the tensor stays in its process")
            if type(obj) is torch.Tensor and not obj.requires_grad and obj.dtype != torch.bfloat16:
                return torch.from_numpy, (obj.numpy().copy(),)  # a tensor's own pickle contains its address
        return super().reducer_override(obj)


class SettingsImporter:
    """Applies the script's settings in a worker. On `sys.meta_path`, it also covers imports inside functions.

    Args:
        script_environ: The environment of the script's process, which lacks variables such as `RANK`.
        warns: Whether to log the values that cannot be sent.
    """

    def __init__(self, settings: ModuleSettings, script_environ: Mapping[str, str], *, warns: bool) -> None:
        self._settings = settings
        self._pending = list(settings)
        self._script_environ = script_environ
        self._warns = warns
        self._rank_variables = {name for name, value in os.environ.items() if script_environ.get(name) != value}
        self._loaded: dict[int, Any] = {}
        self._is_importing = False
        self._has_read_rank = False

    @contextmanager
    def importing(self) -> Iterator[None]:
        """Apply the settings of the modules that the block imports at its end, since they may change each other."""
        if self._is_importing or not self._pending:
            yield
            return
        self._is_importing = True
        view = RankView()
        try:
            with self._watching_environment():
                with view.applied() if dist.is_initialized() else nullcontext():
                    yield
                self._has_read_rank |= view.was_read
                while names := [name for name in self._pending if name in sys.modules]:  # unpickling may import more
                    self._pending = [name for name in self._pending if name not in names]
                    self._apply(names)
        finally:
            self._is_importing = False

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """See `importlib.abc.MetaPathFinder`."""
        if self._is_importing or name not in self._pending:
            return None
        self._is_importing = True
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._is_importing = False
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            vars(spec.loader)["exec_module"] = self.importing()(spec.loader.exec_module)
        return spec

    @contextmanager
    def _watching_environment(self) -> Iterator[None]:
        original: Any = type(os.environ)

        def get_variable(environ: Any, name: str) -> Any:
            self._has_read_rank |= name in self._rank_variables
            return original.__getitem__(environ, name)

        os.environ.__class__ = type(original.__name__, (original,), {"__getitem__": get_variable})
        try:
            yield
        finally:
            os.environ.__class__ = original

    def _apply(self, names: Collection[str]) -> None:
        own = {name: _read_module(sys.modules[name]) for name in names}
        changed = {name: self._changed_paths(name, own[name]) for name in names}
        if self._has_read_rank and any(changed.values()):
            # A value such as `DEVICE = f"cuda:{LOCAL_RANK}"` differs although the script has not changed it.
            defaults = self._read_defaults([name for name in names if changed[name]])
            changed = {name: self._changed_paths(name, values) for name, values in defaults.items()}
        for name, paths in changed.items():
            self._apply_to_module(name, paths, own[name])

    def _changed_paths(self, name: str, defaults: Mapping[_Path, _Value]) -> list[_Path]:
        paths = []
        for path, value in self._settings[name].items():
            is_submodule = value.kind == ModuleType.__name__ and path not in defaults
            if not value.equals(defaults.get(path)) and not is_submodule:
                paths.append(path)
        return paths

    def _apply_to_module(self, name: str, paths: list[_Path], own: Mapping[_Path, _Value]) -> None:
        values = self._settings[name]
        missing = []
        for path in paths:
            if values[path].pickled is None and (path not in own or own[path].kind != values[path].kind):
                missing.append(path)
        incomplete = {path[:-1] for path in missing}
        for path in paths:
            value = values[path]
            if value.pickled is None:
                continue
            try:
                if value.address not in self._loaded:
                    self._loaded[value.address] = pickle.loads(value.pickled)
                loaded = self._loaded[value.address]
                is_private_flag = loaded is True and path[-1].startswith("_")
                if is_private_flag and path[:-1] in incomplete:  # it may say that the missing value is initialized
                    missing.append(path)
                else:
                    _assign(sys.modules[name], path, loaded)
            except Exception:
                missing.append(path)
        if missing and self._warns:
            logger.warning(
                "The workers keep the defaults of %s in %s: a value there exceeds 1 MB or cannot be pickled",
                ", ".join(".".join(path) for path in missing),
                name,
            )

    def _read_defaults(self, names: list[str]) -> ModuleSettings:
        """Return the values that modules have after an import in the script's environment, from a forked process."""
        receiver, sender = multiprocessing.Pipe(duplex=False)
        child = ChildProcess("fork", partial(self._import_again, names), sender)
        try:
            with receiver, suppress(EOFError):
                if receiver.poll(_REFERENCE_IMPORT_SECONDS):
                    defaults: ModuleSettings = receiver.recv()
                    return defaults
        finally:
            stop_processes([child], grace=0)
        logger.warning(
            "A worker keeps the defaults in %s, which may depend on its rank and cannot be imported twice",
            ", ".join(names),
        )
        return {}

    def _import_again(self, names: list[str], sender: Connection) -> None:
        torch.set_num_threads(1)  # OpenMP's threads do not survive a fork
        os.environ.clear()
        os.environ.update(self._script_environ)
        for name in self._settings:
            sys.modules.pop(name, None)
        without_group = GroupView().applied() if dist.is_initialized() else nullcontext()
        with suppress(Exception), redirect_stdout(io.StringIO()), without_group:
            modules = {name: importlib.import_module(name) for name in names}
            sender.send({name: _read_module(module) for name, module in modules.items()})


def _assign(owner: Any, path: _Path, value: Any) -> None:
    for name in path[:-1]:
        owner = owner[name] if isinstance(owner, dict) else getattr(owner, name)
    if isinstance(owner, dict):
        owner[path[-1]] = value
    else:
        setattr(owner, path[-1], value)
