"""Tests of parsing `key=value,key=value` strings and the numbers in them."""

import pytest

from geartrain.common.errors import TaskError
from geartrain.common.option_strings import parse_float, parse_int, parse_key_values


def test_key_value_pairs_are_parsed():
    assert parse_key_values(" a=1, b = x=y ", "t", TaskError) == {"a": "1", "b": "x=y"}
    assert parse_key_values(" ", "t", TaskError) == {}


@pytest.mark.parametrize(
    ("text", "message"), [("a", "'a' in"), ("a=", "expected key=value"), ("a=1,a=2", "'a' is given twice")]
)
def test_malformed_pairs_raise(text, message):
    with pytest.raises(TaskError, match=message):
        parse_key_values(text, f"name:{text}", TaskError)


@pytest.mark.parametrize("text", ["inf", "nan", "1e999", "1e40", "x", ""])
def test_invalid_or_huge_float_raises(text):
    with pytest.raises(ValueError):
        parse_float(text)


@pytest.mark.parametrize("text", ["1e20", "1.0", "9" * 20, "9" * 5000, ""])
def test_invalid_integer_raises(text):
    with pytest.raises(ValueError):
        parse_int(text)
    assert parse_int("-12") == -12 and parse_float("1e-3") == 0.001
