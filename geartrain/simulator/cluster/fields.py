"""Field types of cluster descriptions: quantities with units, counts and node references.

A quantity is a string with a unit or, in Python, a number in SI units. Files set `REQUIRE_UNITS_KEY` in the validation
context, which rejects bare numbers. JSON mode dumps the shortest string that round-trips exactly.
"""

import math
from collections.abc import Callable, Sized
from typing import Annotated, Any, Literal, TypeVar

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, PlainSerializer, ValidationInfo

from geartrain.common.errors import UnitError
from geartrain.common.resource_limits import MAX_INT_OPTION, MAX_RANKS
from geartrain.common.units import QUANTITIES, QuantityName

REQUIRE_UNITS_KEY = "text_only"
ZERO_BANDWIDTH_REASON = "an unreachable peer, zero bandwidth"

DataType = Literal["fp64", "fp32", "tf32", "bf16", "fp16", "fp8", "mxfp8", "nvfp4", "int8"]
MeasuredGpu = Literal[
    "a100-sxm4-80gb", "b200-sxm", "b300", "gb200", "gb300", "h100-sxm5", "h200-sxm5", "l40s", "rtx-pro-6000"
]
"""The device presets for which fitted kernel and NCCL efficiencies are built in."""
_SizedT = TypeVar("_SizedT", bound=Sized)
QuantityParser = Callable[[Any, ValidationInfo], float]


def _quantity_parser(quantity: QuantityName, zero_means: str = "") -> QuantityParser:
    """Return a parser for values with units, such as "10 ms". If `zero_means` is set, it explains why 0 is rejected."""
    kind = QUANTITIES[quantity]

    def read(value: Any, info: ValidationInfo) -> float:
        strict = bool(info.context and info.context.get(REQUIRE_UNITS_KEY))
        bare = isinstance(value, (int, float)) and not isinstance(value, bool)
        number: float = value if bare and not strict else kind.parse(value)
        if not (math.isfinite(number) and number >= 0):
            raise UnitError(
                f'{value!r} is not a valid {kind.name}; expected a finite, non-negative value like "{kind.example}".'
            )
        kind.check_range(number, value)
        if zero_means and number == 0:
            raise UnitError(f'{value!r} means {zero_means}; give a {kind.name} above zero, like "{kind.example}".')
        return number

    return read


def _link_matrix_entry_parser(read: QuantityParser) -> Callable[[Any, ValidationInfo], float | None]:
    """Return a parser for entries of a node-to-node bandwidth or latency matrix. "-" or None is the diagonal."""
    return lambda value, info: None if value is None or value == "-" else read(value, info)


def _quantity_serializer(quantity: QuantityName) -> PlainSerializer:
    def write(value: float | None) -> str:
        return "-" if value is None else QUANTITIES[quantity].format_exact(value)

    return PlainSerializer(write, return_type=str, when_used="json")


_parse_link_bandwidth = _quantity_parser("rate", ZERO_BANDWIDTH_REASON)
_parse_duration = _quantity_parser("time")

LinkBandwidth = Annotated[float, BeforeValidator(_parse_link_bandwidth), _quantity_serializer("rate")]
MemoryBandwidth = Annotated[
    float, BeforeValidator(_quantity_parser("rate", "memory that cannot be read")), _quantity_serializer("rate")
]
Flops = Annotated[
    float, BeforeValidator(_quantity_parser("flops", "a device that never finishes")), _quantity_serializer("flops")
]
Watts = Annotated[float, BeforeValidator(_quantity_parser("power")), _quantity_serializer("power")]
ArrivalRate = Annotated[
    float, BeforeValidator(_quantity_parser("arrivals", "no data")), _quantity_serializer("arrivals")
]
DurationSeconds = Annotated[float, BeforeValidator(_parse_duration), _quantity_serializer("time")]
SizeInBytes = Annotated[int, BeforeValidator(_quantity_parser("size", "no capacity")), _quantity_serializer("size")]
PacketHeaderBytes = Annotated[int, BeforeValidator(_quantity_parser("size")), _quantity_serializer("size")]
BandwidthMatrixCell = Annotated[
    float | None, BeforeValidator(_link_matrix_entry_parser(_parse_link_bandwidth)), _quantity_serializer("rate")
]
LatencyMatrixCell = Annotated[
    float | None, BeforeValidator(_link_matrix_entry_parser(_parse_duration)), _quantity_serializer("time")
]


def _is_int_at_least(value: Any, minimum: int) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and value >= minimum


def validate_not_empty(value: _SizedT) -> _SizedT:
    """Pydantic validator that rejects an empty collection, without `min_length`'s second error for invalid items."""
    if not len(value):
        raise ValueError("is empty; give at least one")
    return value


def _validate_node_count(value: Any) -> Any:
    if (_is_int_at_least(value, 1) and value <= MAX_INT_OPTION) or value == "any":
        return value
    raise ValueError(
        f'{value!r} is not a count; give an integer, 1 to {MAX_INT_OPTION:,}, or "any" (as many as a run needs)'
    )


def _validate_node_ref(value: Any) -> Any:
    if isinstance(value, str) or _is_int_at_least(value, 0):
        return value
    raise ValueError(f'{value!r} is not a node; give an index from 0, a name like "node-3", a group\'s name, or "all"')


NodeCount = Annotated[int | Literal["any"], BeforeValidator(_validate_node_count)]
NodeRef = Annotated[int | str, BeforeValidator(_validate_node_ref)]
PositiveCount = Annotated[int, Field(gt=0, le=MAX_RANKS, strict=True)]
NonNegativeIndex = Annotated[int, Field(ge=0, le=MAX_INT_OPTION, strict=True)]
NonEmptyStr = Annotated[str, Field(min_length=1)]
IdentifierStr = Annotated[str, Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9_.-]*$")]


class FrozenSpec(BaseModel):
    """Base class for cluster descriptions. Instances are frozen and reject unknown keys."""

    # Most parts are only ever validated as fields of a cluster, so their own validators need not be built.
    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False, defer_build=True)
