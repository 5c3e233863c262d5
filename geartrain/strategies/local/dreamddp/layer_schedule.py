"""Which layers of a model are averaged in which step of a period, so that as little as can be is waited for.

Layers 0, 1, ... stand in the order in which backward reaches them. Layer l may travel from `ready[l]` on, takes
`wire[l]`, and follows on the one before it; what has not arrived when backward ends, at `ready[-1]`, is waited for:

    end_l = max(end_{l-1}, ready_l) + wire_l        over the layers of one step
    wait  = max(0, end of its last layer - ready[-1])

Source of the search and of the filling: Tang and others, 2025, arXiv 2502.11058, and the authors' code.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

Turns = list[list[int]]
"""For each step of a period the layers that are averaged in it, in the order in which they travel."""


def exposed(turn: Sequence[int], ready: Sequence[float], wire: Sequence[float]) -> float:
    """Seconds that a step waits for its layers."""
    end = ready[-1]
    if turn:
        end = 0.0
        for layer in turn:
            end = max(end, ready[layer]) + wire[layer]
    return max(0.0, end - ready[-1])


def even_turns(count: int, period: int) -> Turns:
    """As many layers in each step, in a row; the last steps may have fewer or none."""
    size = -(-count // period)
    return [list(range(count))[step * size : (step + 1) * size] for step in range(period)]


def searched_turns(ready: Sequence[float], wire: Sequence[float], period: int) -> Turns:
    """Layers in a row for each step, with the least that is waited for in all steps together.

    A step takes all layers that travel behind backward. Only of the first that does not it is asked whether it goes in
    this step, and is waited for, or in the next one. The authors try both by a search that is exponential in the
    period; what is best for the layers that are left does not depend on how those before were divided, so that it is
    worked out once for each here.

    Args:
        ready: seconds, ascending.
        wire: seconds.
        period: steps, 1 or more.

    Example:
        >>> searched_turns([1, 2, 3, 4, 5, 6], [4, 1, 3, 1, 2, 2], period=3)
        [[0, 1], [2], [3, 4, 5]]
    """
    count, crossing = len(ready), [_crossing(first, ready, wire) for first in range(len(ready))]
    rest = [exposed(range(first, count), ready, wire) for first in range(count)] + [0.0]
    after = [[count] * (count + 1)]  # [steps left - 1][first layer] -> the first one of the next step
    for _ in range(period - 1):
        least, ends = [0.0] * (count + 1), [count] * (count + 1)
        for first in range(count):
            layer, wait = crossing[first]
            least[first], ends[first] = wait + rest[min(layer + 1, count)], min(layer + 1, count)
            if first < layer < count and rest[layer] < least[first]:
                least[first], ends[first] = rest[layer], layer
        rest = least
        after.append(ends)
    turns, first = [], 0
    for ends in reversed(after):
        turns.append(list(range(first, ends[first])))
        first = ends[first]
    return turns


def _crossing(first: int, ready: Sequence[float], wire: Sequence[float]) -> tuple[int, float]:
    """The first layer from `first` on that backward does not hide, and what is waited for it; or how many there are."""
    end = 0.0
    for layer in range(first, len(ready)):
        end = max(end, ready[layer]) + wire[layer]
        if end > ready[-1]:
            return layer, end - ready[-1]
    return len(ready), 0.0


def filled_turns(turns: Turns, ready: Sequence[float], wire: Sequence[float]) -> Turns:
    """The same, and in each step the layers that can travel before its first one is ready: nothing waits longer."""
    filled = []
    for turn in turns:
        first = turn[0] if turn else len(ready)
        limit, end, more = ready[turn[0]] if turn else ready[-1], 0.0, 0
        for layer in range(first):
            end = max(end, ready[layer]) + wire[layer]
            if end > limit:
                break
            more = layer + 1
        filled.append([*range(more), *turn])
    return filled


def joined(wire: Sequence[float], start: float, least: float) -> Turns:
    """Neighbouring layers that travel as one message, each of which takes `least` seconds or more beside its start.

    Args:
        wire: seconds of each layer by itself.
        start: seconds of a message with next to nothing in it.

    Example:
        >>> joined([1.5, 1.5, 30, 1.5, 11, 1.5], start=1, least=10)
        [[0, 1, 2], [3, 4, 5]]
    """
    groups: Turns = []
    size = 0.0
    for layer, seconds in enumerate(wire):
        if not groups or size >= least:
            groups.append([])
            size = 0.0
        groups[-1].append(layer)
        size += max(0.0, seconds - start)
    if len(groups) > 1 and size < least:
        groups[-2:] = [groups[-2] + groups[-1]]
    return groups


def messages_in_turn(
    ready: Sequence[float], wire: Sequence[float], start: float, period: int, *, fill: bool
) -> list[Turns]:
    """For each step of a period its messages, and the layers in each: searched for several sizes of messages.

    Small messages hide better, large ones cost less to start. One of them is the whole model in one message, so that no
    more is waited for than by local SGD.

    Args:
        start: seconds of a message with next to nothing in it.
        fill: see `filled_turns`.
    """
    found: tuple[float, list[Turns]] | None = None
    for least in (0.0, start, 4 * start, 16 * start, 64 * start, inf):
        groups = joined(wire, start, least)
        ends = [ready[group[-1]] for group in groups]
        sizes = [start + sum(max(0.0, wire[layer] - start) for layer in group) for group in groups]
        turns = searched_turns(ends, sizes, period)
        wait = sum(exposed(turn, ends, sizes) for turn in turns)
        if found is None or wait < found[0]:
            turns = filled_turns(turns, ends, sizes) if fill else turns
            found = wait, [[groups[number] for number in turn] for turn in turns]
    assert found is not None, "some size was tried"
    return found[1]
