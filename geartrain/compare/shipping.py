"""Carries a comparison, the user's code and the runs' files between machines that share no file system.

An `Executor` cannot stop a call, which would write on after Ctrl-C, so its workers never write into the comparison's
folder. Modules travel as source, since pickling them by value fails for much that a file may hold.
"""

from __future__ import annotations

import importlib.abc
import importlib.util
import io
import os
import pickle
import sys
import uuid
from collections.abc import Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

import torch

from geartrain.checkpoint.files import METADATA_FILE
from geartrain.common.errors import TaskError
from geartrain.common.output_files import wrap_write_errors, write_files_atomically
from geartrain.common.storage import list_files, remove_empty_folders
from geartrain.common.usercode.loader import import_folders, user_module_path
from geartrain.common.usercode.stack_frames import is_geartrain_file, is_user_file
from geartrain.common.written_files import RECORD_FILE, record_files, start_record, written_files
from geartrain.compare.grid import Grid, Job
from geartrain.compare.jobs import earlier_run_folders
from geartrain.core.task.pickling import UserCodePickler
from geartrain.core.task.rng import fork_rng
from geartrain.core.trace.run_files import RUN_FILE

_INTERPRETER_ID = uuid.uuid4().hex

# --- the grid and the user's code ---


@dataclass(frozen=True)
class _ModuleSource:
    """A module of the user's.

    Attributes:
        path: Its file on the caller's machine, or None for a package without `__init__.py`.
        search_path: The folders of a package, or None for any other module.
        is_given_by_path: Whether it was loaded as "FILE.py:NAME".
    """

    text: bytes
    path: str | None
    search_path: list[str] | None
    is_given_by_path: bool


@dataclass(frozen=True)
class PackedGrid:
    """A pickled grid, the user's modules by name, and the process that they come from."""

    pickled: bytes
    modules: Mapping[str, _ModuleSource]
    origin: tuple[str, int]


def pack_grid(grid: Grid) -> PackedGrid:
    """Return `grid` for a process that may lack the user's files. Raises `TaskError` if it cannot be pickled."""
    buffer = io.BytesIO()
    try:
        UserCodePickler(buffer).dump(grid)
    except (pickle.PicklingError, TypeError, RuntimeError) as error:
        raise TaskError(
            f"the comparison cannot be sent to the executor: {error}.\n"
            "  create such objects inside the task's functions; train_data may be a function that returns the dataset"
        ) from error
    return PackedGrid(buffer.getvalue(), _read_user_modules(), (_INTERPRETER_ID, os.getpid()))


def unpack_grid(packed: PackedGrid) -> Grid:
    """Invert `pack_grid`. From then on, this process imports the user's modules as the caller has them."""
    if packed.origin != (_INTERPRETER_ID, os.getpid()):
        torch.set_num_threads(1)  # the executor divides the cores, and a pool of threads does not survive a fork
        _SourceImporter(packed.modules).install()
    grid: Grid = pickle.loads(packed.pickled)
    return grid


def _read_user_modules() -> dict[str, _ModuleSource]:
    """Return the imported modules from the folders of the script and of files given by path, and the current one."""
    folders = {*import_folders(), Path(sys.path[0]).resolve(), Path.cwd()}
    sources = {}
    for name, module in sys.modules.copy().items():
        attributes = getattr(module, "__dict__", {})  # a lazy module would import something for a missing attribute
        path = attributes.get("__file__")
        search_path = list(attributes["__path__"]) if "__path__" in attributes and attributes["__spec__"] else None
        location = path or next(iter(search_path or ()), None)
        if name.startswith("__") or location is None or not is_user_file(location) or is_geartrain_file(location):
            continue
        if path is not None and not path.endswith(".py"):
            continue
        depth = name.count(".") + (path is not None and search_path is not None)
        if folders.isdisjoint(Path(location).resolve().parents[depth : depth + 1]):
            continue
        with suppress(OSError):  # it has been deleted, and is probably not needed
            text = b"" if path is None else Path(path).read_bytes()
            sources[name] = _ModuleSource(text, path, search_path, user_module_path(name) is not None)
    return sources


class _SourceImporter(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Imports modules from the text that the caller has sent."""

    def __init__(self, modules: Mapping[str, _ModuleSource]) -> None:
        self._modules = modules

    def install(self) -> None:
        """Replace the importer of an earlier comparison, whose modules the user may have edited since."""
        for finder in list(sys.meta_path):
            if isinstance(finder, _SourceImporter):
                sys.meta_path.remove(finder)
        for name, module in sys.modules.copy().items():
            if isinstance(getattr(module, "__dict__", {}).get("__loader__"), _SourceImporter) or user_module_path(name):
                del sys.modules[name]
        sys.meta_path.insert(0, self)

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        source = self._modules.get(name)
        if source is None:
            return None
        spec = ModuleSpec(name, self, origin=source.path)
        spec.has_location = source.path is not None
        spec.submodule_search_locations = source.search_path
        return spec

    def exec_module(self, module: ModuleType) -> None:
        source = self._modules[module.__name__]
        code = compile(source.text, source.path or module.__name__, "exec", dont_inherit=True)
        # As when the task was loaded, so that the file's random data is the same here.
        with fork_rng(0) if source.is_given_by_path else nullcontext():
            exec(code, vars(module))

    def get_source(self, name: str) -> str:
        """Return a module's text, for tracebacks."""
        return importlib.util.decode_source(self._modules[name].text)


# --- the files of runs, by their paths within the comparison's folder ---


@dataclass(frozen=True)
class JobFiles:
    """What a job has changed in its folder."""

    written: Mapping[str, bytes]
    deleted: Sequence[str]


def read_job_files(grid: Grid, job: Job) -> dict[str, bytes]:
    """Return the files from which a job may resume."""
    if job.options.out is None:
        return {}
    folder = job.options.out.parent
    files = {}
    for run_folder in (job.options.out, *earlier_run_folders(grid, job)):
        records = [path for path in list_files(run_folder) if path.name == RECORD_FILE]
        for path in (*records, *written_files(folder, run_folder.name)):
            files[path.relative_to(folder).as_posix()] = path.read_bytes()
    return files


def restore_folder(folder: Path, files: Mapping[str, bytes]) -> None:
    """Create an output folder that holds the result of `read_job_files`."""
    folder.mkdir()
    start_record(folder)
    for name, content in files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    record_files(folder, [folder / name for name in files])


def collect_job_files(run_folder: Path, restored: Mapping[str, bytes]) -> JobFiles:
    """Return how a job's folder differs from the files that it started with."""
    written = {}
    deleted = {name for name in restored if name.startswith(f"{run_folder.name}/")}
    for path in list_files(run_folder):
        name = path.relative_to(run_folder.parent).as_posix()
        deleted.discard(name)
        content = path.read_bytes()
        if content != restored.get(name):
            written[name] = content
    return JobFiles(written, sorted(deleted))


def save_job_files(job: Job, files: JobFiles) -> None:
    """Repeat a job's changes in its real folder. Raises `OutputError` if that fails."""
    assert job.options.out is not None, "only a job with a folder sends files"
    folder = job.options.out.parent
    # A record lists files before they appear, and the two others mark a checkpoint or a run as complete.
    order = {RECORD_FILE: -1, METADATA_FILE: 1, RUN_FILE: 2}
    paths = sorted((folder / name for name in files.written), key=lambda path: order.get(path.name, 0))
    with wrap_write_errors(job.options.out):
        for path in paths:
            path.parent.mkdir(parents=True, exist_ok=True)
            write_files_atomically({path: files.written[path.relative_to(folder).as_posix()]})
        for path in sorted((folder / name for name in files.deleted), key=lambda path: -order.get(path.name, 0)):
            path.unlink(missing_ok=True)
        if files.deleted:
            remove_empty_folders(job.options.out)
