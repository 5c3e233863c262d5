"""Operator times measured on one node, keyed by shape and stored as JSON."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Annotated, Any, Literal

from pydantic import ConfigDict, Field, with_config

from geartrain.common.errors import ConfigurationError
from geartrain.common.input_files import validate_data
from geartrain.common.units import TIME
from geartrain.simulator.compute.kernel_classes import kernel_class

OpSignature = tuple[str, tuple[tuple[int, ...], ...], tuple[str, ...]]
"""An operator with the shapes and dtypes of its tensors, as in `OpCost.key`."""

_FILE_FORMAT_TAG = "geartrain times 1"


Seconds = Annotated[float, Field(ge=0, le=TIME.max_value)]
"""A time in seconds as stored in files, with range validation."""
FlopOrByteCount = Annotated[float, Field(ge=0, le=1e30)]
"""FLOP or bytes of an operation."""
DimSize = Annotated[int, Field(ge=0, le=2**62)]


@dataclass(frozen=True)
class OpTimingEntry:
    """The measurement of one operator at one set of shapes.

    Attributes:
        seconds: Measured time.
        flop, nbytes: FLOPs and memory traffic, from which the CPU's throughput is derived.
    """

    seconds: float
    flop: float
    nbytes: float


def _classify_conv_matmul_or_memory(name: str) -> str:
    """Return an operator's throughput class: "convolution", "product" (matmul) or "memory"."""
    kind = kernel_class(name)
    return {"convolution": "convolution", "product": "product", "attention": "product"}.get(kind, "memory")


@dataclass(frozen=True)
class TimingTable:
    """Measured operator times with their provenance.

    Attributes:
        host, date: Host and date of the measurement.
        num_threads: Number of intra-op threads.
        description: The workload that was measured.
        entries: Measurement for each operator signature.
    """

    host: str
    date: str
    num_threads: int
    description: str
    entries: Mapping[OpSignature, OpTimingEntry]

    def to_dict(self) -> dict[str, Any]:
        """Return the table as JSON-compatible data for `from_dict`."""
        head = {"format": _FILE_FORMAT_TAG, "host": self.host, "date": self.date, "num_threads": self.num_threads}
        rows = [
            {"op": op, "shapes": shapes, "dtypes": dtypes, "seconds": e.seconds, "flop": e.flop, "bytes": e.nbytes}
            for (op, shapes, dtypes), e in self.entries.items()
        ]
        return {**head, "what": self.description, "entries": rows}

    @classmethod
    def from_dict(cls, data: Any, location: str = "it") -> TimingTable:
        """Build a table from the output of `to_dict`. Raises `ConfigurationError` if it is invalid."""
        parsed = validate_data(_TimingFileSchema, data, location, "table of times", ConfigurationError)
        entries = {
            (row.op, row.shapes, row.dtypes): OpTimingEntry(row.seconds, row.flop, row.bytes) for row in parsed.entries
        }
        return cls(parsed.host, parsed.date, parsed.num_threads, parsed.what, entries)

    @cached_property
    def _roofline_parameters(self) -> tuple[float, float, float]:
        """Roofline constants from the measured operators: best FLOP/s, best bytes/s, shortest time as launch
        overhead.
        """
        entries = [entry for entry in self.entries.values() if entry.seconds > 0]
        flops = max((e.flop / e.seconds for e in entries), default=0.0)
        memory = max((e.nbytes / e.seconds for e in entries), default=0.0)
        return flops, memory, min((e.seconds for e in entries), default=0.0)

    def _roofline_seconds(self, flop: float, nbytes: float, num_kernels: int = 1) -> float:
        flops, memory, launch = self._roofline_parameters
        return num_kernels * launch + max(flop / flops if flops else 0.0, nbytes / memory if memory else 0.0)

    @cached_property
    def measured_to_roofline_ratios(self) -> Mapping[str, float]:
        """Measured seconds divided by roofline-predicted seconds, for convolutions, matmuls and other operators."""
        measured: dict[str, float] = {}
        ideal: dict[str, float] = {}
        for (op, _, _), entry in self.entries.items():
            kind = _classify_conv_matmul_or_memory(op)
            measured[kind] = measured.get(kind, 0.0) + entry.seconds
            ideal[kind] = ideal.get(kind, 0.0) + self._roofline_seconds(entry.flop, entry.nbytes)
        return {kind: measured[kind] / ideal[kind] for kind in measured if ideal[kind] > 0}

    def estimate_unmeasured_op(self, name: str, flop: float, nbytes: float, num_kernels: int) -> float | None:
        """Estimate the seconds of an unmeasured operator from a roofline of the best measured FLOP/s and bytes/s.

        The roofline time is multiplied by the ratio of measured to roofline time for operators of the same class
        (convolution, matmul or other). Return None if none of them was measured.
        """
        scale = self.measured_to_roofline_ratios.get(_classify_conv_matmul_or_memory(name))
        return None if scale is None else scale * self._roofline_seconds(flop, nbytes, num_kernels)


@dataclass(frozen=True)
class _TimingEntrySchema:
    """The schema of one entry in a timing table file."""

    op: str
    shapes: tuple[tuple[DimSize, ...], ...]
    dtypes: tuple[str, ...]
    seconds: Seconds
    flop: FlopOrByteCount
    bytes: FlopOrByteCount


@with_config(ConfigDict(extra="forbid"))
@dataclass(frozen=True, kw_only=True)
class _TimingFileSchema:
    """The schema of a timing table file."""

    format: Literal["geartrain times 1"]
    host: str
    date: str
    num_threads: int
    what: str
    entries: tuple[_TimingEntrySchema, ...]
