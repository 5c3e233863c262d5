"""The recipe fingerprint: named values that must be equal wherever one model is trained. It needs no PyTorch.

`core/recipe` observes the values. Launched processes, local workers and the nodes of an elastic job compare them.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Mapping
from dataclasses import dataclass

_MAX_TEXT_LENGTH = 120
_MAX_LISTED_DIFFERENCES = 8


@dataclass(frozen=True)
class Observation:
    """Computed numbers. A process leaves out what it cannot observe or finds to be random, and that is not compared.

    Attributes:
        values: Finite numbers. Messages show the first that differs.
        tolerance: The largest difference in a value that rounding explains. The larger of two tolerances applies.
        inputs: Identifies what the values were computed from. They are only compared if this is equal.
    """

    values: tuple[float, ...]
    tolerance: float = 0.0
    inputs: str = ""


Recipe = dict[str, str | Observation]


def recipe_differences(
    own: Mapping[str, str | Observation], other: Mapping[str, str | Observation], own_place: str, other_place: str
) -> list[str]:
    """Return a line for each of the first differences between two recipes.

    Example:
        >>> recipe_differences({"lr": "0.1", "seed": "0"}, {"lr": "0.3", "seed": "0"}, "here", "in the job")
        ['lr: 0.1 here, 0.3 in the job']
    """
    lines = []
    for name in {**own, **other}:
        difference = _difference(own.get(name, "not set"), other.get(name, "not set"))
        if difference is not None:
            lines.append(f"{name}: {difference[0]} {own_place}, {difference[1]} {other_place}")
    if len(lines) > _MAX_LISTED_DIFFERENCES:
        return [*lines[:_MAX_LISTED_DIFFERENCES], f"and {len(lines) - _MAX_LISTED_DIFFERENCES} more"]
    return lines


def _difference(own: str | Observation, other: str | Observation) -> tuple[str, str] | None:
    if isinstance(own, str) and isinstance(other, str):
        return None if own == other else (own, other)
    if isinstance(own, str) or isinstance(other, str) or own.inputs != other.inputs:
        return None
    tolerance = max(own.tolerance, other.tolerance)
    for ours, theirs in zip(own.values, other.values, strict=False):
        if not math.isclose(ours, theirs, rel_tol=0, abs_tol=tolerance):
            return f"{ours:.10g}", f"{theirs:.10g}"
    return None


def text_checksum(text: str) -> str:
    """Return eight hexadecimal digits that identify `text`."""
    return f"{zlib.crc32(text.encode(errors='replace')):08x}"


def shortened(text: str) -> str:
    """Return `text`, or its beginning and its checksum. An elastic job writes its recipe in every round."""
    if len(text) <= _MAX_TEXT_LENGTH:
        return text
    return f"{text[: _MAX_TEXT_LENGTH // 2]}... ({text_checksum(text)})"
