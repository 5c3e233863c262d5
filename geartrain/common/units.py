"""Converts between strings with units and numbers in SI base units.

Users write quantities with a unit ("25 Gbit/s", "50 us", "80 GiB"). Internally they are seconds, bytes, bytes per
second, FLOP, FLOP per second or watts. A string without a unit is rejected.

    parse_bandwidth("25 Gbit/s")  ->  3.125e9      bytes per second
    parse_time("50 us")           ->  5e-05        seconds
    parse_size("80 GiB")          ->  85899345920  bytes

Units are case-sensitive: `b` and `bit` are bits and `B` is bytes; `k M G T P E` are powers of 1000 and `Ki Mi Gi Ti Pi`
powers of 1024; `ms` is valid and `Ms` is not. Parsing and exact formatting use fractions, so both round correctly and
`parse(format_exact(x)) == x` for zero and every x in the quantity's range. Values outside that range are unrealistic
and would overflow, so they are rejected.
"""

import difflib
import math
import re
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from fractions import Fraction
from typing import Literal

from geartrain.common.errors import UnitError

QuantityName = Literal["rate", "time", "size", "flops", "flop", "power", "arrivals"]

_DECIMAL_PREFIXES = {"": 1, "k": 10**3, "M": 10**6, "G": 10**9, "T": 10**12, "P": 10**15, "E": 10**18}
_BINARY_PREFIXES = {"Ki": 2**10, "Mi": 2**20, "Gi": 2**30, "Ti": 2**40, "Pi": 2**50}
# Limit the digit counts: "1e999999999 B" would otherwise build a billion-digit number.
_QUANTITY_PATTERN = re.compile(
    r"\s*([+-]?)(\d{1,400}(?:\.\d{0,400})?|\.\d{1,400})(?:[eE]([+-]?\d{1,3}))?\s*([^\d\s.+-].*?)?\s*", re.ASCII
)


def _prefixed_unit_factors(unit: str, factor: Fraction, binary: bool = True) -> dict[str, Fraction]:
    prefixes = _DECIMAL_PREFIXES | (_BINARY_PREFIXES if binary else {})
    return {prefix + unit: factor * scale for prefix, scale in prefixes.items()}


_BYTES_PER_BIT = Fraction(1, 8)
_SIZE_UNITS = (
    _prefixed_unit_factors("B", Fraction(1))
    | _prefixed_unit_factors("bit", _BYTES_PER_BIT)
    | _prefixed_unit_factors("b", _BYTES_PER_BIT)
)
_BANDWIDTH_UNITS = {f"{unit}/s": factor for unit, factor in _SIZE_UNITS.items()}
_BANDWIDTH_UNITS |= _prefixed_unit_factors("bps", _BYTES_PER_BIT, binary=False)  # as providers and speed tests write it
_TIME_UNITS = {
    "s": Fraction(1),
    "ms": Fraction(1, 10**3),
    "us": Fraction(1, 10**6),
    "\u00b5s": Fraction(1, 10**6),  # the micro sign
    "\u03bcs": Fraction(1, 10**6),  # the Greek letter, which looks the same
    "ns": Fraction(1, 10**9),
    "ps": Fraction(1, 10**12),
    "min": Fraction(60),
    "h": Fraction(3600),
    "d": Fraction(86_400),
}


@dataclass(frozen=True)
class Quantity:
    """Parses and formats one kind of physical quantity, such as time or size.

    Attributes:
        display_units: Units used by `format`, smallest first.
        round_trip_units: Units tried by `format_exact`.
        min_value, max_value: The accepted range of nonzero values, in SI units.
    """

    name: str
    units: Mapping[str, Fraction]
    example: str
    display_units: tuple[str, ...]
    round_trip_units: tuple[str, ...]
    min_value: float
    max_value: float
    is_integer: bool = False

    def parse(self, text: str) -> float:
        """Return the SI value of `text`. Raises `UnitError` unless it is a non-negative number with a unit."""
        number, unit = self._split_number_and_unit(text)
        if unit not in self.units:
            raise UnitError(f"{text!r} has the unknown unit {unit!r}. {self._suggest_units(unit)}{self._format_hint()}")
        value = number * self.units[unit]
        if value > sys.float_info.max:
            raise UnitError(f"{text!r} is too large to compute with. {self._format_hint()}")
        si_value = math.ceil(value) if self.is_integer else float(value)
        self.check_range(si_value, text)
        return si_value

    def check_range(self, value: float, raw_value: object) -> None:
        """Raise `UnitError` if a nonzero SI value is out of range. The message quotes `raw_value`."""
        if value and not self.min_value <= value <= self.max_value:
            small, large = (self.format(limit) for limit in (self.min_value, self.max_value))
            direction = "small" if value < self.min_value else "large"
            raise UnitError(f"{raw_value!r} is too {direction}: a {self.name} is zero, or from {small} to {large}.")

    def format(self, value: float, units: tuple[str, ...] = (), digits: int = 3) -> str:
        """Format `value` with `digits` significant digits in the largest unit that fits."""
        units = units or self.display_units
        self._check_finite_non_negative(value)
        for unit in reversed(units):
            scaled = float(f"{float(value / self.units[unit]):.{digits}g}")
            if scaled >= 1 or unit == units[0]:
                plain = 10**digits <= scaled < 10**6
                return f"{scaled:.0f} {unit}" if plain else f"{scaled:.{digits}g} {unit}"
        raise AssertionError("unreachable: the smallest unit always fits")

    def format_exact(self, value: float) -> str:
        """Return the shortest string that parses back to exactly `value`."""
        self._check_finite_non_negative(value)
        if self.is_integer and (value != int(value) or value > self.max_value):
            raise UnitError(f"{value!r} cannot be written exactly as a {self.name}: it must be an integer below 2**63.")
        best = f"{value!r} {self.round_trip_units[0]}"
        for unit in self.round_trip_units:
            quotient = Fraction(value) / self.units[unit]
            if quotient >= 2**1023 or (quotient and quotient < Fraction(1, 10**300)):
                continue
            number = repr(float(quotient)).removesuffix(".0") if quotient.denominator > 1 else str(quotient)
            text = f"{number} {unit}"
            if len(text) < len(best) and self._text_parses_to_value(text, value):
                best = text
        return best

    def _text_parses_to_value(self, text: str, value: float) -> bool:
        try:
            return self.parse(text) == value
        except UnitError:  # rounded up, past the largest number
            return False

    def _split_number_and_unit(self, text: object) -> tuple[Fraction, str]:
        if isinstance(text, bool) or not isinstance(text, (str, int, float)):
            raise UnitError(f"{text!r} is not a valid {self.name}. {self._format_hint()}")
        if not isinstance(text, str):
            raise UnitError(f"{text!r} has no unit. {self._format_hint()}")
        match = _QUANTITY_PATTERN.fullmatch(" ".join(text.split()))  # web pages put a no-break space before a unit
        if not match:
            raise UnitError(f"{text!r} is not a valid {self.name}. {self._format_hint()}")
        sign, digits, exponent, unit = match.groups()
        if unit is None:
            raise UnitError(f"{text!r} has no unit. {self._format_hint()}")
        if sign == "-":
            raise UnitError(f"{text!r} is negative; a {self.name} is zero or more. {self._format_hint()}")
        return Fraction(digits) * Fraction(10) ** int(exponent or 0), unit

    def _suggest_units(self, unit: str) -> str:
        def normalize(name: str) -> str:
            return re.sub("ps$", "/s", name.lower().replace("bit", "b").replace("flops", "flop/s"))

        suggestions = [name for name in self.units if normalize(name) == normalize(unit)]
        suggestions = suggestions or difflib.get_close_matches(unit, self.units, n=2, cutoff=0.5)
        if not suggestions:
            return ""
        return f"Nearest: {', '.join(f'{name!r} ({self._describe_unit(name)})' for name in suggestions)}. "

    def _describe_unit(self, unit: str) -> str:
        return f"{float(self.units[unit]):g} {self.round_trip_units[0]}"

    def _format_hint(self) -> str:
        return f'Write a {self.name} as a string with a unit, like "{self.example}"; case matters.'

    def _check_finite_non_negative(self, value: float) -> None:
        if not (math.isfinite(value) and value >= 0):
            raise UnitError(f"{value!r} cannot be written as a {self.name}: it must be finite and not negative.")


BANDWIDTH = Quantity(
    name="bandwidth",
    units=_BANDWIDTH_UNITS,
    example="25 Gbit/s",
    display_units=("bit/s", "kbit/s", "Mbit/s", "Gbit/s", "Tbit/s"),
    round_trip_units=("B/s", "bit/s", "kbit/s", "Mbit/s", "Gbit/s", "kB/s", "MB/s", "GB/s", "TB/s"),
    min_value=0.125,
    max_value=1e30,
)
TIME = Quantity(
    name="time",
    units=_TIME_UNITS,
    example="50 us",
    display_units=("ps", "ns", "us", "ms", "s"),
    round_trip_units=("s", "ms", "us", "ns"),
    min_value=1e-15,
    max_value=1e11,
)
BYTE_SIZE = Quantity(
    name="size",
    units=_SIZE_UNITS,
    example="80 GiB",
    display_units=("B", "kB", "MB", "GB", "TB", "PB"),
    round_trip_units=("B", "kB", "MB", "GB", "KiB", "MiB", "GiB", "TiB"),
    min_value=1,
    max_value=2**63 - 1,
    is_integer=True,
)
FLOP_RATE = Quantity(
    name="compute rate",
    units=_prefixed_unit_factors("FLOP/s", Fraction(1), binary=False),
    example="312 TFLOP/s",
    display_units=("FLOP/s", "kFLOP/s", "MFLOP/s", "GFLOP/s", "TFLOP/s", "PFLOP/s", "EFLOP/s"),
    round_trip_units=("FLOP/s", "MFLOP/s", "GFLOP/s", "TFLOP/s", "PFLOP/s"),
    min_value=1,
    max_value=1e30,
)
FLOP_COUNT = Quantity(
    name="count of FLOP",
    units=_prefixed_unit_factors("FLOP", Fraction(1), binary=False),
    example="6 GFLOP",
    display_units=("FLOP", "kFLOP", "MFLOP", "GFLOP", "TFLOP", "PFLOP", "EFLOP"),
    round_trip_units=("FLOP", "MFLOP", "GFLOP", "TFLOP", "PFLOP"),
    min_value=1,
    max_value=1e30,
)
POWER = Quantity(
    name="power",
    units=_prefixed_unit_factors("W", Fraction(1), binary=False),
    example="700 W",
    display_units=("W", "kW", "MW"),
    round_trip_units=("W", "kW", "MW"),
    min_value=1e-6,
    max_value=1e12,
)
SAMPLE_RATE = Quantity(
    name="data arrival rate",
    units=_prefixed_unit_factors("samples/s", Fraction(1), binary=False),
    example="50 ksamples/s",
    display_units=("samples/s", "ksamples/s", "Msamples/s"),
    round_trip_units=("samples/s", "ksamples/s", "Msamples/s"),
    min_value=1e-6,
    max_value=1e18,
)
QUANTITIES: Mapping[str, Quantity] = {
    "rate": BANDWIDTH,
    "time": TIME,
    "size": BYTE_SIZE,
    "flops": FLOP_RATE,
    "flop": FLOP_COUNT,
    "power": POWER,
    "arrivals": SAMPLE_RATE,
}


def parse_bandwidth(text: str) -> float:
    """Parse a bandwidth into bytes per second: `parse_bandwidth("25 Gbit/s") == 3.125e9`."""
    return BANDWIDTH.parse(text)


def parse_time(text: str) -> float:
    """Parse a duration into seconds: `parse_time("50 us") == 5e-5`."""
    return TIME.parse(text)


def parse_size(text: str) -> int:
    """Parse a size into bytes, rounding up: `parse_size("1.5 KiB") == 1536`."""
    return int(BYTE_SIZE.parse(text))


def format_bandwidth(value: float, unit: Literal["bit", "B"] = "bit") -> str:
    """Format bytes per second in bits (for links) or bytes (for memory), e.g. 3.125e9 as "25 Gbit/s"."""
    return BANDWIDTH.format(value, tuple(f"{prefix}{unit}/s" for prefix in ("", "k", "M", "G", "T")))


def format_time(value: float) -> str:
    """Format seconds, e.g. 0.000412 as "412 us". Uses minutes from 2 minutes and hours from 2 hours."""
    if value == 0:
        return "0 s"
    if value >= 7200:
        return TIME.format(value, ("h",))
    return TIME.format(value, ("min",)) if value >= 120 else TIME.format(value)


def format_size(value: float, binary: bool = False) -> str:
    """Format bytes of traffic or of a file, e.g. 1.2e6 as "1.2 MB". With `binary`, uses units such as MiB."""
    return BYTE_SIZE.format(value, ("B", "KiB", "MiB", "GiB", "TiB", "PiB") if binary else ())


def format_memory(value: float) -> str:
    """Format an amount of memory in binary units, as PyTorch and nvidia-smi do, e.g. 80 * 2**30 as "80 GiB"."""
    return format_size(value, binary=True)


def format_flops(value: float) -> str:
    """Format FLOP per second, e.g. 3.12e14 as "312 TFLOP/s"."""
    return FLOP_RATE.format(value)


def format_exact(value: float, quantity: QuantityName) -> str:
    """Return the shortest string that parses back to exactly `value`, e.g. "25 Gbit/s" for 3.125e9 bytes/s."""
    return QUANTITIES[quantity].format_exact(value)
