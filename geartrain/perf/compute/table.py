"""A table of measured times: what each operation, at its shapes, took on one host. Plain data, kept as JSON."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import Field

from geartrain.common.errors import ConfigurationError
from geartrain.common.read import checked, note, read_json
from geartrain.common.units import TIME
from geartrain.common.write import write_together
from geartrain.perf.compute.kernel_class import kernel_class

Key = tuple[str, tuple[tuple[int, ...], ...], tuple[str, ...]]
"""Operation, shapes and types of its tensors: `Work.key`."""

_FORMAT = "geartrain times 1"

MOST_BYTES = 2**28
"""Of a file with measured times (chosen)."""

Seconds = Annotated[float, Field(ge=0, le=TIME.most)]
"""As files have them: SI numbers, held to the range of a time."""
Amount = Annotated[float, Field(ge=0, le=1e30)]
"""FLOP or bytes of an operation."""
Extent = Annotated[int, Field(ge=0, le=2**62)]


@dataclass(frozen=True)
class Entry:
    """One operation at one set of shapes.

    Attributes:
        seconds: what it took.
        flop, nbytes: its work, from which the rates of the host are read off.
    """

    seconds: float
    flop: float
    nbytes: float


def _rate_class(name: str) -> str:
    """Operations that run at similar rates: "convolution", "product", and "memory" for all that computes little."""
    kind = kernel_class(name)
    return {"convolution": "convolution", "product": "product", "attention": "product"}.get(kind, "memory")


@dataclass(frozen=True)
class Table:
    """Measured times and where they come from.

    Attributes:
        host, date: where and when they were measured.
        num_threads: threads that an operation could use.
        what: what was run to measure them.
        entries: per key.
    """

    host: str
    date: str
    num_threads: int
    what: str
    entries: Mapping[Key, Entry]

    def data(self) -> dict[str, Any]:
        """The table as plain values; `read` makes it again."""
        head = {"format": _FORMAT, "host": self.host, "date": self.date, "num_threads": self.num_threads}
        rows = [
            {"op": op, "shapes": shapes, "dtypes": dtypes, "seconds": e.seconds, "flop": e.flop, "bytes": e.nbytes}
            for (op, shapes, dtypes), e in self.entries.items()
        ]
        return {**head, "what": self.what, "entries": rows}

    @classmethod
    def read(cls, data: Any, where: str = "it") -> Table:
        """The table of such values; ConfigurationError when they are something else."""
        found = checked(_File, data, where, "table of times", ConfigurationError)
        entries = {(row.op, row.shapes, row.dtypes): Entry(row.seconds, row.flop, row.bytes) for row in found.entries}
        return cls(found.host, found.date, found.num_threads, found.what, entries)

    def text(self) -> str:
        """The table as JSON."""
        return json.dumps(self.data(), indent=1) + "\n"

    def save(self, path: str | Path) -> None:
        """Write the table as JSON."""
        write_together({Path(path): self.text().encode()})

    @classmethod
    def load(cls, path: str | Path) -> Table:
        """Read what `save` wrote; ConfigurationError when there is no such file or it is something else."""
        data = read_json(path, "table of times", ConfigurationError, MOST_BYTES)
        note(path)
        return cls.read(data, repr(str(path)))

    @cached_property
    def _rates(self) -> tuple[float, float, float]:
        """Best FLOP per second and bytes per second seen, and the shortest time, which stands for the launch."""
        entries = [entry for entry in self.entries.values() if entry.seconds > 0]
        flops = max((e.flop / e.seconds for e in entries), default=0.0)
        memory = max((e.nbytes / e.seconds for e in entries), default=0.0)
        return flops, memory, min((e.seconds for e in entries), default=0.0)

    def _roofline(self, flop: float, nbytes: float, num_kernels: int = 1) -> float:
        flops, memory, launch = self._rates
        return num_kernels * launch + max(flop / flops if flops else 0.0, nbytes / memory if memory else 0.0)

    @cached_property
    def scales(self) -> Mapping[str, float]:
        """Per class of operations: measured time over the time of a roofline of this host's best rates."""
        measured: dict[str, float] = {}
        ideal: dict[str, float] = {}
        for (op, _, _), entry in self.entries.items():
            kind = _rate_class(op)
            measured[kind] = measured.get(kind, 0.0) + entry.seconds
            ideal[kind] = ideal.get(kind, 0.0) + self._roofline(entry.flop, entry.nbytes)
        return {kind: measured[kind] / ideal[kind] for kind in measured if ideal[kind] > 0}

    def estimate(self, name: str, flop: float, nbytes: float, num_kernels: int) -> float | None:
        """Seconds for an operation that was not measured; None when nothing of its class was.

        seconds = scale of the class * (launches + max(flop / best FLOP rate, bytes / best memory rate))
        """
        scale = self.scales.get(_rate_class(name))
        return None if scale is None else scale * self._roofline(flop, nbytes, num_kernels)


@dataclass(frozen=True)
class _Row:
    """An entry in the file; `bytes` and `flop` are its work."""

    op: str
    shapes: tuple[tuple[Extent, ...], ...]
    dtypes: tuple[str, ...]
    seconds: Seconds
    flop: Amount
    bytes: Amount


@dataclass(frozen=True, kw_only=True)
class _File:
    """A file of times."""

    format: Literal["geartrain times 1"]
    host: str
    date: str
    num_threads: int
    what: str
    entries: tuple[_Row, ...]
