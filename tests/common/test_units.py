"""Tests of unit parsing, error messages and exact round trips."""

import math

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from geartrain.common import units
from geartrain.common.errors import UnitError


def valid_values(quantity):
    """Return a Hypothesis strategy for zero and the values in a quantity's range."""
    kind = units.QUANTITIES[quantity]
    return st.just(0.0) | st.floats(min_value=kind.min_value, max_value=kind.max_value)


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("25 Gbit/s", 3.125e9),
        ("25Gbit/s", 3.125e9),
        ("25 Gb/s", 3.125e9),
        ("25 GB/s", 25e9),
        ("1 GiB/s", 2**30),
        ("1 Gibit/s", 2**27),
        ("100 Mbit/s", 12.5e6),
        ("100 Mbps", 12.5e6),
        ("8 kbit/s", 1000),
        ("8 bit/s", 1),
        (" 2.5e-1 kB/s ", 250),
        ("100\u00a0Mbit/s", 12.5e6),
        ("100\u202fMbit/s\u00a0", 12.5e6),
    ],
)
def test_parse_bandwidth(text, value):
    assert units.parse_bandwidth(text) == value


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("50 us", 50e-6),
        ("50 µs", 50e-6),
        ("50 μs", 50e-6),
        ("3 ms", 3e-3),
        ("2 ns", 2e-9),
        ("2 min", 120),
        ("1 h", 3600),
    ],
)
def test_parse_time(text, value):
    assert units.parse_time(text) == value


@pytest.mark.parametrize(
    ("text", "value"),
    [("80 GiB", 80 * 2**30), ("80 GB", 80 * 10**9), ("1500 B", 1500), ("1.5 KiB", 1536), ("12 bit", 2), (".5 kB", 500)],
)
def test_parse_size_returns_integer_bytes(text, value):
    assert units.parse_size(text) == value
    assert isinstance(units.parse_size(text), int)


def test_parse_flops_and_flop():
    assert units.FLOP_RATE.parse("312 TFLOP/s") == 312e12
    assert units.FLOP_COUNT.parse("6 GFLOP") == 6e9


@pytest.mark.parametrize("bare", [25, 25.0, "25", " 25 ", "1e9"])
def test_number_without_unit_raises(bare):
    with pytest.raises(UnitError) as caught:
        units.parse_bandwidth(bare)
    assert str(caught.value) == (
        f'{bare!r} has no unit. Write a bandwidth as a string with a unit, like "25 Gbit/s"; case matters.'
    )


@pytest.mark.parametrize(
    ("parse", "text", "nearest"),
    [
        (units.parse_bandwidth, "25 gbit/s", "'Gbit/s' (1.25e+08 B/s)"),
        (units.parse_bandwidth, "25 GBps", "'GB/s' (1e+09 B/s), 'Gbit/s' (1.25e+08 B/s)"),
        (units.parse_bandwidth, "25 Gbit", "'Gbit/s'"),
        (units.parse_bandwidth, "25 KB/s", "'kB/s' (1000 B/s)"),
        (units.parse_time, "50 Ms", "'ms' (0.001 s)"),
        (units.parse_time, "50 sec", "'s' (1 s)"),
        (units.parse_size, "80 gib", "'GiB' (1.07374e+09 B)"),
        (units.FLOP_RATE.parse, "312 TFLOPS", "'TFLOP/s' (1e+12 FLOP/s)"),
        (units.FLOP_COUNT.parse, "6 Gflop", "'GFLOP'"),
    ],
)
def test_unknown_unit_suggests_closest(parse, text, nearest):
    with pytest.raises(UnitError) as caught:
        parse(text)
    assert f"unit {text.split()[1]!r}" in str(caught.value)
    assert nearest in str(caught.value)
    assert "as a string with a unit, like" in str(caught.value)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("-3 s", "negative"),
        ("", "is not a valid time"),
        ("s", "is not a valid time"),
        ("fast", "is not a valid time"),
        ("1 2 s", "is not a valid time"),
        ("nan s", "is not a valid time"),
        ("1e999 s", "is too large"),
        ("1e999999999 s", "unknown unit"),
        (None, "None is not a valid time"),
        (True, "True is not a valid time"),
    ],
)
def test_invalid_time_raises(text, message):
    with pytest.raises(UnitError) as caught:
        units.parse_time(text)
    assert message in str(caught.value)
    assert 'like "50 us"' in str(caught.value)


def test_human_readable_formatting():
    assert units.format_bandwidth(3.125e9) == "25 Gbit/s"
    assert units.format_bandwidth(900e9, "B") == "900 GB/s"
    assert units.format_time(0.000412) == "412 us"
    assert units.format_time(0.9999996) == "1 s"
    assert units.format_time(0) == "0 s"
    assert units.format_time(90) == "90 s"
    assert units.format_time(600) == "10 min"
    assert units.format_time(1e5) == "27.8 h"
    assert units.format_size(1.2e6) == "1.2 MB"
    assert units.format_memory(80 * 2**30) == "80 GiB"
    assert units.format_size(123456e15) == "123000 PB"
    assert units.format_flops(3.12e14) == "312 TFLOP/s"


def test_exact_format_is_short():
    assert units.format_exact(3.125e9, "rate") == "25 Gbit/s"
    assert units.format_exact(5e-5, "time") == "50 us"
    assert units.format_exact(80 * 2**30, "size") == "80 GiB"
    assert units.format_exact(0.0, "time") == "0 s"


@given(st.data())
@pytest.mark.parametrize("quantity", ["rate", "time", "flops", "flop", "power"])
def test_exact_format_round_trips(quantity, data):
    value = data.draw(valid_values(quantity))
    assert units.QUANTITIES[quantity].parse(units.format_exact(value, quantity)) == value


@given(st.integers(min_value=0, max_value=2**63 - 1))
@example(2**63 - 807)  # in kB it would be rounded up, past the largest size
def test_exact_sizes_round_trip(value):
    assert units.parse_size(units.format_exact(value, "size")) == value


@given(st.data())
@pytest.mark.parametrize("quantity", ["rate", "time", "flops", "flop"])
def test_readable_format_keeps_three_digits(quantity, data):
    kind = units.QUANTITIES[quantity]
    value = data.draw(st.just(0.0) | st.floats(min_value=1.01 * kind.min_value, max_value=0.99 * kind.max_value))
    assert math.isclose(kind.parse(kind.format(value)), value, rel_tol=6e-3)  # three significant digits


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("1e-300 bit/s", "is too small: a bandwidth is zero, or from 1 bit/s to"),
        ("1e40 GB/s", "is too large: a bandwidth is zero"),
        ("1e200 s", "is too large: a time is zero"),
        ("1e30 GiB", "is too large: a size is zero"),
    ],
)
def test_out_of_range_quantity_raises(text, message):
    kind = next(one for one in units.QUANTITIES.values() if text.split()[1] in one.units)
    with pytest.raises(UnitError, match=message):
        kind.parse(text)


@pytest.mark.parametrize("value", [math.inf, math.nan, -1.0])
def test_formatting_negative_or_nonfinite_raises(value):
    with pytest.raises(UnitError, match="finite"):
        units.format_exact(value, "time")


@pytest.mark.parametrize("value", [1.5, 2**63])
def test_formatting_fractional_or_huge_size_raises(value):
    with pytest.raises(UnitError, match=r"2\*\*63"):
        units.format_exact(value, "size")
