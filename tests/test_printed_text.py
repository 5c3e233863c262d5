import pytest

from tests.printed_text import ROUNDING_RTOL, same_line


@pytest.mark.parametrize(
    ("found", "expected", "same"),
    [
        ("[0] step 20  loss 2.284407", "[0] step 20  loss 2.284406", True),
        ("[0] step 20  loss 2.285", "[0] step 20  loss 2.284406", False),
        ("[0] step 20  loss 2.284406", "[0] step 21  loss 2.284406", False),
        ("[0] step 20  loss 2.284406", "[0] step 20  gain 2.284406", False),
        ("a  b 1", "a b 1.0", True),
        ("1.00001e-05 s", "1e-05 s", True),
        ("1e-04 s", "1e-05 s", False),
        ("1 2", "1", False),
        ("tcp-10g", "tcp-20g", False),
    ],
)
def test_same_line_requires_equal_words_and_close_numbers(found, expected, same):
    assert same_line(found, expected, rtol=ROUNDING_RTOL) == same


def test_small_numbers_have_an_absolute_tolerance():
    assert same_line("gradient 0.0984", "gradient 0.0988", rtol=0, atol=1e-3)
    assert not same_line("gradient 0.0984", "gradient 0.1", rtol=0, atol=1e-3)
