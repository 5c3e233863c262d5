"""Parsing of compute models from strings such as "roofline:efficiency=0.5"."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from geartrain.common.errors import ConfigurationError, UnknownNameError
from geartrain.common.option_strings import parse_float, parse_key_values
from geartrain.common.units import parse_time
from geartrain.simulator.compute.models import (
    DEFAULT_COMPUTE,
    ComputeModel,
    ConstantCompute,
    MeasuredCompute,
    Roofline,
)
from geartrain.simulator.compute.op_table import TimingTable


def parse_compute(text: str, measure: Callable[[], TimingTable] | None = None) -> ComputeModel:
    """Parse a compute model from a string in one of these forms.

        fitted | roofline[:efficiency=0.5] | constant:10 us | profile:NAME | measured

    Args:
        text: String to parse.
        measure: Callable that measures a table on this node. Required for "measured".
    """
    kind, _, rest = text.partition(":")
    if text == "fitted":
        return DEFAULT_COMPUTE
    if kind == "roofline":
        return Roofline(_parse_efficiency(rest)) if rest else Roofline()
    if kind == "constant" and rest:
        return ConstantCompute(parse_time(rest))
    if kind == "profile" and rest:
        from geartrain.simulator.compute.device_profile import ProfiledCompute, load_profile

        return ProfiledCompute(load_profile(rest))
    if text == "measured":
        if measure is None:
            raise ConfigurationError("'measured' needs a task to run; for a workload, use 'fitted' or 'profile:NAME'")
        return MeasuredCompute(measure())
    known = [
        "fitted",
        "roofline",
        "roofline:efficiency=0.5",
        "constant:10 us",
        "profile:NAME",
        "measured",
    ]
    raise UnknownNameError("compute model", text, known)


def _parse_efficiency(text: str) -> float:
    pairs = parse_key_values(text, f"roofline:{text}", ConfigurationError)
    if set(pairs) == {"efficiency"}:
        with suppress(ValueError):
            return parse_float(pairs["efficiency"])
    raise ConfigurationError(f"'roofline' accepts only 'efficiency=NUMBER', like efficiency=0.5; got {text!r}")
