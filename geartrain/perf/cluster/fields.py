"""Field types of cluster descriptions: quantities with units, counts and node references.

A quantity is a string with a unit or, in Python, a number in SI units. Files set `TEXT_ONLY` in the validation context,
which rejects bare numbers. JSON mode dumps the shortest string that round-trips exactly.
"""

import math
from collections.abc import Callable, Sized
from typing import Annotated, Any, Literal, TypeVar

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, PlainSerializer, ValidationInfo

from geartrain.common.errors import UnitError
from geartrain.common.resource_limits import MAX_INT_OPTION, MAX_RANKS
from geartrain.common.units import QUANTITIES, QuantityName

TEXT_ONLY = "text_only"
UNREACHABLE = "an unreachable peer, zero bandwidth"

DataType = Literal["fp64", "fp32", "tf32", "bf16", "fp16", "fp8", "int8"]
_Items = TypeVar("_Items", bound=Sized)
Reader = Callable[[Any, ValidationInfo], float]


def _reader(quantity: QuantityName, zero_means: str = "") -> Reader:
    """Return a parser for `quantity`. If `zero_means` is set, zero is rejected with that explanation."""
    kind = QUANTITIES[quantity]

    def read(value: Any, info: ValidationInfo) -> float:
        strict = bool(info.context and info.context.get(TEXT_ONLY))
        bare = isinstance(value, (int, float)) and not isinstance(value, bool)
        number: float = value if bare and not strict else kind.parse(value)
        if not (math.isfinite(number) and number >= 0):
            raise UnitError(
                f'{value!r} is not a valid {kind.name}; give a finite one, zero or more, like "{kind.example}".'
            )
        kind.check_range(number, value)
        if zero_means and number == 0:
            raise UnitError(f'{value!r} means {zero_means}; give a {kind.name} above zero, like "{kind.example}".')
        return number

    return read


def _cell_reader(read: Reader) -> Callable[[Any, ValidationInfo], float | None]:
    """Return a parser for matrix cells that accepts "-" or None, which mark the diagonal."""
    return lambda value, info: None if value is None or value == "-" else read(value, info)


def _writer(quantity: QuantityName) -> PlainSerializer:
    def write(value: float | None) -> str:
        return "-" if value is None else QUANTITIES[quantity].format_exact(value)

    return PlainSerializer(write, return_type=str, when_used="json")


_read_link_bandwidth = _reader("rate", UNREACHABLE)
_read_time = _reader("time")

LinkBandwidth = Annotated[float, BeforeValidator(_read_link_bandwidth), _writer("rate")]
MemoryBandwidth = Annotated[float, BeforeValidator(_reader("rate", "memory that cannot be read")), _writer("rate")]
Flops = Annotated[float, BeforeValidator(_reader("flops", "a device that never finishes")), _writer("flops")]
Watts = Annotated[float, BeforeValidator(_reader("power")), _writer("power")]
Price = Annotated[float, BeforeValidator(_reader("price")), _writer("price")]
ArrivalRate = Annotated[float, BeforeValidator(_reader("arrivals", "no data")), _writer("arrivals")]
Time = Annotated[float, BeforeValidator(_read_time), _writer("time")]
Size = Annotated[int, BeforeValidator(_reader("size", "room for nothing")), _writer("size")]
HeaderSize = Annotated[int, BeforeValidator(_reader("size")), _writer("size")]
BandwidthCell = Annotated[float | None, BeforeValidator(_cell_reader(_read_link_bandwidth)), _writer("rate")]
TimeCell = Annotated[float | None, BeforeValidator(_cell_reader(_read_time)), _writer("time")]


def _is_int_at_least(value: Any, minimum: int) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and value >= minimum


def not_empty(value: _Items) -> _Items:
    """Reject an empty collection. Unlike `min_length`, add no error if the items were invalid."""
    if not len(value):
        raise ValueError("is empty; give at least one")
    return value


def _validate_count(value: Any) -> Any:
    if (_is_int_at_least(value, 1) and value <= MAX_INT_OPTION) or value == "any":
        return value
    raise ValueError(
        f'{value!r} is not a count; give an integer, 1 to {MAX_INT_OPTION:,}, or "any" (as many as a run needs)'
    )


def _validate_node_ref(value: Any) -> Any:
    if isinstance(value, str) or _is_int_at_least(value, 0):
        return value
    raise ValueError(f'{value!r} is not a node; give an index from 0, a name like "node-3", a group\'s name, or "all"')


NodeCount = Annotated[int | Literal["any"], BeforeValidator(_validate_count)]
NodeRef = Annotated[int | str, BeforeValidator(_validate_node_ref)]
Count = Annotated[int, Field(gt=0, le=MAX_RANKS, strict=True)]
Index = Annotated[int, Field(ge=0, le=MAX_INT_OPTION, strict=True)]
NonEmptyStr = Annotated[str, Field(min_length=1)]
Name = Annotated[str, Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9_.-]*$")]


class FrozenSpec(BaseModel):
    """Base class for cluster descriptions. Instances are frozen and reject unknown keys."""

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False)
