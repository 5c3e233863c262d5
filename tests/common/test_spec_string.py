"""`key=value,key=value`, and the numbers in it."""

import pytest

from geartrain.common.errors import TaskError
from geartrain.common.spec_string import number, split_pairs, whole_number


def test_pairs():
    assert split_pairs(" a=1, b = x=y ", "t", TaskError) == {"a": "1", "b": "x=y"}
    assert split_pairs(" ", "t", TaskError) == {}


@pytest.mark.parametrize(
    ("text", "words"), [("a", "'a' in"), ("a=", "write key=value"), ("a=1,a=2", "'a' is given twice")]
)
def test_what_are_no_pairs(text, words):
    with pytest.raises(TaskError, match=words):
        split_pairs(text, f"name:{text}", TaskError)


@pytest.mark.parametrize("text", ["inf", "nan", "1e999", "1e40", "x", ""])
def test_what_cannot_be_computed_with_is_no_number(text):
    with pytest.raises(ValueError):
        number(text)


@pytest.mark.parametrize("text", ["1e20", "1.0", "9" * 20, "9" * 5000, ""])
def test_what_is_no_whole_number(text):
    with pytest.raises(ValueError):
        whole_number(text)
    assert whole_number("-12") == -12 and number("1e-3") == 0.001
