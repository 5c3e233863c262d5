"""Compares what is printed with a text that is stored: the same words, and numbers within a stated tolerance.

Every stored text with computed numbers is compared here. Processors differ in the width of their vectors and so in the
order in which their kernels add: the last digits of a float32 result are those of one machine. Equality to the bit is
claimed only between two runs on the same machine.
"""

import re

ROUNDING_RTOL = 1e-4
"""Relative drift allowed in a float32 loss over a few dozen steps. Two CPUs differed by 5e-7."""

_NUMBER = re.compile(r"(?<![\w.])\d+(?:\.\d+)?(?:[eE][+-]?\d+)?")


def same_line(found: str, expected: str, *, rtol: float, atol: float = 0.0) -> bool:
    """Whether two lines have the same words, and numbers that differ by at most `rtol` of the larger, or `atol`."""
    words = [_NUMBER.sub("#", line).split() for line in (found, expected)]
    numbers = [[float(number) for number in _NUMBER.findall(line)] for line in (found, expected)]
    return words[0] == words[1] and all(
        abs(a - b) <= max(rtol * max(abs(a), abs(b)), atol) for a, b in zip(*numbers, strict=True)
    )


def unwrapped(text: str) -> str:
    """Return `text` on one line with single spaces, to find a phrase wherever the output was wrapped."""
    return " ".join(text.replace("\\\n", "").split())


def without_table_rows(lines: list[str]) -> list[str]:
    """Return the lines that are neither a table's rule nor, beyond any label, have a gap between columns."""
    return [line for line in lines if not re.search(r"──|\S  +\S", line[10:])]
