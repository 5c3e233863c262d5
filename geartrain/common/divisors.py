"""The divisors of a number, such as the ways to split a batch or a set of devices evenly."""

import math


def divisors(number: int, limit: int | None = None) -> list[int]:
    """Return the divisors of `number` up to `limit`, in increasing order."""
    largest = number if limit is None else min(number, limit)
    small = [divisor for divisor in range(1, math.isqrt(number) + 1) if number % divisor == 0]
    large = [number // divisor for divisor in reversed(small) if divisor * divisor != number]
    return [divisor for divisor in small + large if divisor <= largest]
