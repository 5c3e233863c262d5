"""On-disk cache of traced workloads, since tracing a large model takes seconds.

Entries are stored in geartrain/traces under $XDG_CACHE_HOME or ~/.cache. They are keyed by the workload name, the
relevant sources of this package, and the versions of the libraries. Read and write errors act as cache misses. The
folder may be deleted at any time. An entry is a line with a checksum, followed by the workload as JSON.
"""

from __future__ import annotations

import hashlib
import logging
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache
from importlib import metadata, resources
from pathlib import Path

from pydantic import TypeAdapter

from geartrain.common.errors import ConfigurationError, OutputError
from geartrain.common.input_files import read_text
from geartrain.common.output_files import write_files_atomically
from geartrain.common.user_folders import cache_folder
from geartrain.simulator.workload.spec import Kernel, Workload

logger = logging.getLogger(__name__)

MIN_TRACE_SECONDS = 0.2
"""By default, only traces that take at least this many seconds are cached."""

_MAX_AGE_SECONDS = 30 * 24 * 3600.0
"""Seconds after which an unused cache entry is deleted."""

_HASHED_SUBPACKAGES = (
    "common/torch_compat",
    "simulator/capture",
    "simulator/models",
    "simulator/workload",
    "tasks/models",
    "core/model/analysis",
)
"""Subpackages whose source code can affect a trace."""


def cached_workload(text: str, trace: Callable[[], Workload], min_seconds: float | None = None) -> Workload:
    """Load the model trace cached under the name `text`, or call `trace`, caching it if it takes over `min_seconds`."""
    path = _cache_dir() / f"{_digest(text, source_digest(), _library_versions())}.trace"
    workload = _read(path)
    if workload is not None:
        logger.info("Loaded the trace of %s from %s", workload.name, path)
        return workload
    start = time.perf_counter()
    workload = trace()
    seconds = time.perf_counter() - start
    logger.info("Traced %s in %.2f s", workload.name, seconds)
    if min_seconds is None:
        min_seconds = MIN_TRACE_SECONDS
    if seconds >= min_seconds:
        _write(path, workload)
    return workload


def _cache_dir() -> Path:
    return cache_folder() / "traces"


def _digest(*texts: str) -> str:
    return hashlib.blake2b("\0".join(texts).encode(), digest_size=16).hexdigest()


@cache
def source_digest() -> str:
    """Return a digest of the sources of this package that affect tracing."""
    package = Path(str(resources.files("geartrain")))
    files = []
    for subpackage in _HASHED_SUBPACKAGES:
        for path in (package / subpackage).rglob("*"):
            if path.suffix in (".py", ".toml"):
                files.append(path)
    content = hashlib.blake2b(digest_size=16)
    for path in sorted(files):
        content.update(path.read_bytes())
    return content.hexdigest()


@cache
def _library_versions() -> str:
    """Return the versions of Python and of the libraries that trace a model, without importing them."""
    versions = [sys.version]
    for library in ("torch", "transformers", "peft"):
        versions += [distribution.version for distribution in metadata.distributions(name=library)]
    return " ".join(versions)


@dataclass(frozen=True)
class _PackedWorkload:
    """Cache file format for a traced model. Layers with identical kernel lists share them, so that it loads faster."""

    workload: Workload
    kernel_lists: list[tuple[tuple[Kernel, ...], tuple[Kernel, ...]]]
    list_indices: list[int]


def _pack(workload: Workload) -> _PackedWorkload:
    table = dict[tuple[tuple[Kernel, ...], tuple[Kernel, ...]], int]()
    indices = []
    for layer in workload.layers:
        kernels = (layer.forward_kernels, layer.backward_kernels)
        indices.append(table.setdefault(kernels, len(table)))
    layers = tuple(replace(layer, forward_kernels=(), backward_kernels=()) for layer in workload.layers)
    return _PackedWorkload(replace(workload, layers=layers), list(table), indices)


def _unpack(packed: _PackedWorkload) -> Workload:
    layers = []
    for layer, index in zip(packed.workload.layers, packed.list_indices, strict=True):
        forward, backward = packed.kernel_lists[index]
        layers.append(replace(layer, forward_kernels=forward, backward_kernels=backward))
    return replace(packed.workload, layers=tuple(layers))


@cache
def _workload_schema() -> TypeAdapter[_PackedWorkload]:
    return TypeAdapter(_PackedWorkload)


def workload_to_json(workload: Workload) -> str:
    """Return a workload as one line of JSON."""
    return _workload_schema().dump_json(_pack(workload), exclude_defaults=True, warnings=False).decode()


def workload_from_json(text: str) -> Workload:
    """Return the workload that `workload_to_json` wrote. Raises `ValueError` for other text."""
    return _unpack(_workload_schema().validate_json(text))


def _read(path: Path) -> Workload | None:
    try:
        checksum, _, text = read_text(path, "cached trace", ConfigurationError, max_bytes=2**30).partition("\n")
        if checksum != _digest(text):
            logger.info("Ignoring the damaged cache entry %s", path)
            return None
        workload = workload_from_json(text)
        path.touch()  # entries expire by their last use
    except (OSError, ValueError, ConfigurationError):
        return None
    return workload


def _write(path: Path, workload: Workload) -> None:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        text = workload_to_json(workload)
        write_files_atomically({path: f"{_digest(text)}\n{text}".encode()})
        logger.info("Saved the trace of %s to %s", workload.name, path)
        for old in path.parent.glob("*.trace"):
            if time.time() - old.stat().st_mtime > _MAX_AGE_SECONDS:
                old.unlink(missing_ok=True)
    except (OSError, ValueError, OutputError) as error:
        logger.info("Cannot update the trace cache in %s: %s", path.parent, error)
