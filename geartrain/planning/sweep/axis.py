"""Parse `--vary KEY=VALUES` into the axes of a sweep.

links.bandwidth=1Gbit/s..100Gbit/s     25 log-spaced values
links.bandwidth=1Gbit/s..100Gbit/s:7   7 log-spaced values
links.latency=0us..1ms:5               evenly spaced, because the range starts at zero
workers=2..1024                        integers and sizes double from the first to the last
workers=2,3,12                         an explicit list
strategy.bucket_size=1MiB..64MiB       an option of every strategy that has it
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, replace

from geartrain.common.errors import ConfigurationError, UnitError, closest_name
from geartrain.common.option_strings import parse_float, parse_int
from geartrain.common.options import Option
from geartrain.common.resource_limits import MAX_INT_OPTION, MAX_RANKS, check_int_range
from geartrain.common.units import (
    QUANTITIES,
    QuantityName,
    format_bandwidth,
    format_exact,
    format_memory,
    format_size,
    format_time,
)
from geartrain.planning.job import JobConfig
from geartrain.planning.predict.what_if import CLUSTER_SETTERS, with_cluster_value
from geartrain.simulator.cluster.spec import Cluster

AxisValue = float | int | str

DEFAULT_NUM_VALUES = 25
"""Number of values to sweep in a range `LOW..HIGH` that does not specify a count."""

MAX_NUM_VALUES = 10_000

SWEEPABLE_RUN_PARAMETERS = ("ranks", "batch", "batch_per_worker", "micro_batch", "seq_len", "image_size", "lora_rank")
"""Keys of the integer fields of a job. Its other fields take words."""

JOB_KEYS = frozenset({*SWEEPABLE_RUN_PARAMETERS, *(field.name for field in fields(JobConfig))})

STRATEGY_OPTION_PREFIX = "strategy."
"""Prefix of the keys that sweep a strategy option."""

_UNIT_KIND_BY_PARAMETER: Mapping[str, QuantityName] = {
    "links.bandwidth": "rate",
    "links.latency": "time",
    "intra_node.bandwidth": "rate",
    "intra_node.latency": "time",
    "device.memory_bandwidth": "rate",
    "device.memory": "size",
    "device.launch_overhead": "time",
}


@dataclass(frozen=True)
class SweepAxis:
    """One swept parameter and its values.

    Attributes:
        key: One of `JOB_KEYS`, "strategy.OPTION", or the path of a field in the cluster file.
        values: Strings, or numbers in ascending order and in SI units.
        quantity: Physical quantity of the values, or None for plain numbers and strings.
    """

    key: str
    values: tuple[AxisValue, ...]
    quantity: QuantityName | None = None

    @property
    def is_integer(self) -> bool:
        """Whether the swept parameter takes only integer values, as a worker count does."""
        return all(isinstance(value, int) for value in self.values)

    @property
    def is_numeric(self) -> bool:
        """Whether all values are numbers."""
        return not any(isinstance(value, str) for value in self.values)

    @property
    def is_memory(self) -> bool:
        """Whether the values are amounts of memory, which are displayed in binary units."""
        return self.quantity == "size" and self.key.endswith(("memory", "memory_limit"))

    @property
    def is_log_scale(self) -> bool:
        """Whether the values are positive and span at least a factor of 8, which suits a log scale."""
        numbers = [float(value) for value in self.values if not isinstance(value, str)]
        return self.is_numeric and min(numbers) > 0 and max(numbers) >= 8 * min(numbers)

    def format_value(self, value: AxisValue) -> str:
        """Format a value with its unit for display."""
        if isinstance(value, str):
            return value
        match self.quantity:
            case "rate":
                return format_bandwidth(value, "B" if self.key.startswith("device") else "bit")
            case "time":
                return format_time(value)
            case "size":
                return format_memory(value) if self.is_memory else format_size(value)
            case None:
                return f"{value:.6g}"
            case other:
                return QUANTITIES[other].format(value)

    def format_option(self, value: AxisValue) -> str:
        """Format a value without rounding, for use as an option in a strategy string."""
        return format_exact(value, self.quantity).replace(" ", "") if self.quantity else str(value)  # type: ignore[arg-type]


def parse_sweep_axis(text: str) -> SweepAxis:
    """Parse `KEY=VALUES` into a sweep axis. Raises `ConfigurationError` if the text is invalid."""
    key, equals, rest = (part.strip() for part in text.partition("="))
    if not (key and equals and rest):
        raise ConfigurationError(
            "{} has no values; write it like links.bandwidth=1Gbit/s..100Gbit/s", Option("vary", text)
        )
    key = {"workers": "ranks", "model": "workload"}.get(key, key.replace("-", "_"))  # their names in results
    _check_parameter_name(key)
    if key in JOB_KEYS and key not in SWEEPABLE_RUN_PARAMETERS:  # "4090" is a name
        return SweepAxis(key, tuple(dict.fromkeys(part.strip() for part in rest.split(","))))
    if ".." in rest:
        return _parse_range(key, rest)
    parsed = [_parse_value(part.strip(), key) for part in rest.split(",")]
    quantity = _common_unit_kind(key, rest, [quantity for _, quantity in parsed])
    values = tuple(dict.fromkeys(value for value, _ in parsed))
    numbers = [value for value in values if not isinstance(value, str)]
    if numbers and len(numbers) < len(values):
        raise ConfigurationError("{} mixes numbers and words", Option("vary", text))
    return _validate_values(SweepAxis(key, tuple(sorted(numbers)) if numbers else values, quantity))


def check_axis(axis: SweepAxis, cluster: Cluster) -> None:
    """Raise `ConfigurationError` if the swept field does not exist in `cluster` or has a different unit."""
    if axis.key in JOB_KEYS or axis.key.startswith(STRATEGY_OPTION_PREFIX):
        return
    quantity = _cluster_field_quantity(cluster, axis.key)
    if axis.key not in CLUSTER_SETTERS and quantity and quantity != axis.quantity:
        raise UnitError(
            "{} takes a {} with its unit, like {!r}",
            Option("vary", axis.key),
            QUANTITIES[quantity].name,
            QUANTITIES[quantity].example,
        )
    for value in (axis.values[0], axis.values[-1]):
        with_cluster_value(cluster, axis.key, value)


def _cluster_field_quantity(cluster: Cluster, key: str) -> QuantityName | None:
    """Return the physical quantity of the cluster field at path `key`, or None if it has no unit."""
    node: object = cluster.model_dump(mode="json", exclude_none=True)
    for segment in key.replace("[", ".").replace("]", "").split("."):
        if isinstance(node, Mapping):
            node = node.get(segment)
        elif isinstance(node, list) and segment.isdigit() and int(segment) < len(node):
            node = node[int(segment)]
    return _parse_value(node, key)[1] if isinstance(node, str) else None


def _check_parameter_name(key: str) -> None:
    known = (*sorted(JOB_KEYS), *CLUSTER_SETTERS)
    if key in known or key.startswith(STRATEGY_OPTION_PREFIX) or "." in key:
        return
    suggestion = closest_name(key, known)
    hint = f"; did you mean {suggestion!r}?" if suggestion else ""
    raise ConfigurationError(
        "{} cannot be varied{}\n  known: {}, {}OPTION, or a key of the cluster's file like topology.link.bandwidth",
        Option("vary", key),
        hint,
        ", ".join(known),
        STRATEGY_OPTION_PREFIX,
    )


def _parse_range(key: str, text: str) -> SweepAxis:
    ends, _, count = text.partition(":")
    low_text, _, high_text = ends.partition("..")
    low, low_quantity = _parse_value(low_text.strip(), key)
    high, high_quantity = _parse_value(high_text.strip(), key)
    quantity = _common_unit_kind(key, text, [low_quantity, high_quantity])
    if isinstance(low, str) or isinstance(high, str):
        raise ConfigurationError("{}: both ends of a range must be numbers", Option("vary", f"{key}={text}"))
    if not low < high:
        raise ConfigurationError(
            "{}: a range must be increasing; give the smaller value first", Option("vary", f"{key}={text}")
        )
    is_integer = isinstance(low, int) and isinstance(high, int) and key not in CLUSTER_SETTERS
    if not count and is_integer:
        return _validate_values(SweepAxis(key, _doubling_values(int(low), int(high)), quantity))
    values: Sequence[AxisValue] = _spaced_values(float(low), float(high), _parse_count(key, text, count))
    if is_integer:
        values = sorted({round(float(value)) for value in values})
    else:  # round for readability, but keep the endpoints exact
        values = [low, *(float(f"{value:.6g}") for value in values[1:-1]), high]
    return _validate_values(SweepAxis(key, tuple(values), quantity))


def _parse_count(key: str, text: str, count: str) -> int:
    if not count:
        return DEFAULT_NUM_VALUES
    if not re.fullmatch(r"\s*\d{1,9}\s*", count) or not 2 <= int(count) <= MAX_NUM_VALUES:
        raise ConfigurationError(
            "{}: {!r} is not a valid number of values; give 2 to {}",
            Option("vary", f"{key}={text}"),
            count,
            MAX_NUM_VALUES,
        )
    return int(count)


def _spaced_values(low: float, high: float, count: int) -> list[float]:
    """Return `count` values from `low` to `high`, log-spaced if `low` is positive and else evenly spaced."""
    fractions = [index / (count - 1) for index in range(1, count - 1)]
    if low > 0:
        inner = [low * math.exp(fraction * math.log(high / low)) for fraction in fractions]
    else:
        inner = [low + fraction * (high - low) for fraction in fractions]
    return [low, *inner, high]


def _doubling_values(low: int, high: int) -> tuple[int, ...]:
    values = [low] if low < 1 else []
    value = max(low, 1)
    while value < high:
        values.append(value)
        value *= 2
    return (*values, high)


def _parse_value(text: str, key: str) -> tuple[AxisValue, QuantityName | None]:
    """Parse a number, a number with a unit, or a string. Return the value and its physical quantity."""
    for parse in (parse_int, parse_float):
        try:
            return parse(text), None
        except ValueError:
            continue
    if text[:1].isdigit() or text[:1] == ".":
        for name, quantity in QUANTITIES.items():
            try:
                return quantity.parse(text), name  # type: ignore[return-value]  # the keys are the names
            except UnitError:
                continue
        raise UnitError(f"{key}: {text!r} has an unknown unit; write a value like 25Gbit/s, 50us, 4MiB or 8")
    return text, None


def _common_unit_kind(key: str, text: str, quantities: Sequence[QuantityName | None]) -> QuantityName | None:
    """Return the kind of unit (time, size, rate) shared by all values of the swept parameter `key`.

    Raises `UnitError` if their units differ in kind or do not suit the parameter.
    """
    expected = _UNIT_KIND_BY_PARAMETER.get(key)
    has_known_unit = key in CLUSTER_SETTERS or key in SWEEPABLE_RUN_PARAMETERS
    if has_known_unit and any(quantity != expected for quantity in quantities):
        requirement = "plain numbers"
        if expected:
            requirement = f"a {QUANTITIES[expected].name} with its unit, like {QUANTITIES[expected].example!r}"
        raise UnitError("{}: {} takes {}", Option("vary", f"{key}={text}"), key, requirement)
    if len(set(quantities)) > 1:
        raise UnitError("{}: the values are of different kinds", Option("vary", f"{key}={text}"))
    return quantities[0]


def _validate_values(axis: SweepAxis) -> SweepAxis:
    if axis.key in SWEEPABLE_RUN_PARAMETERS:
        if not (axis.is_integer and min(map(int, axis.values)) >= 1):
            raise ConfigurationError("{}: takes positive integers", Option("vary", axis.key))
        check_int_range(
            f"{Option('vary', axis.key)}:",
            max(map(int, axis.values)),
            maximum=MAX_RANKS if axis.key == "ranks" else MAX_INT_OPTION,
        )
    if axis.key in CLUSTER_SETTERS and not axis.is_numeric:
        raise ConfigurationError("{}: takes numbers, not {!r}", Option("vary", axis.key), axis.values[0])
    if axis.key in CLUSTER_SETTERS and axis.quantity is None:
        # A scale factor is continuous even if its values are integers.
        return replace(axis, values=tuple(float(value) for value in axis.values))
    return axis
