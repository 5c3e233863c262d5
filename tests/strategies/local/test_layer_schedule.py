"""Which layers are averaged when: the example, what the best division is, and what filling changes."""

import itertools
import random

import pytest

from geartrain.strategies.local.dreamddp.layer_schedule import (
    even_turns,
    exposed,
    filled_turns,
    joined,
    messages_in_turn,
    searched_turns,
)

READY, WIRE = [1, 2, 3, 4, 5, 6], [4, 1, 3, 1, 2, 2]


def total(turns, ready, wire):
    return sum(exposed(turn, ready, wire) for turn in turns)


@pytest.mark.parametrize(
    ("turns", "wait"), [([[0, 1, 2, 3, 4, 5]], 8), ([[0, 1], [2, 3, 4, 5]], 5), ([[0, 1], [2], [3, 4, 5]], 3)]
)
def test_an_example_worked_by_hand(turns, wait):
    assert searched_turns(READY, WIRE, len(turns)) == turns
    assert total(turns, READY, WIRE) == wait


def cases():
    """Up to eight layers whose times are small whole numbers, and up to five steps."""
    drawn = random.Random(0)
    for _ in range(300):
        count, period = drawn.randint(1, 8), drawn.randint(1, 5)
        ready = list(itertools.accumulate(drawn.randint(0, 4) for _ in range(count)))
        yield ready, [drawn.randint(0, 6) for _ in range(count)], period


def test_no_other_division_into_rows_waits_less():
    for ready, wire, period in cases():
        turns, count = searched_turns(ready, wire, period), len(ready)
        assert len(turns) == period and [*itertools.chain(*turns)] == [*range(count)]
        cuts = itertools.combinations_with_replacement(range(count + 1), period - 1)
        rows = ([range(*ends) for ends in itertools.pairwise((0, *cut, count))] for cut in cuts)
        assert total(turns, ready, wire) == min(total(row, ready, wire) for row in rows)
        assert total(turns, ready, wire) <= total(even_turns(count, period), ready, wire)


def test_what_fits_behind_backward_is_not_waited_for():
    assert total(searched_turns([1, 2, 3, 9], [2, 2, 2, 0], 1), [1, 2, 3, 9], [2, 2, 2, 0]) == 0


def test_filling_makes_no_step_wait_longer():
    """Layers are averaged more often then, the first that backward reaches most of all."""
    more = 0
    for ready, wire, period in cases():
        turns = searched_turns(ready, wire, period)
        filled = filled_turns(turns, ready, wire)
        assert [exposed(turn, ready, wire) for turn in filled] == [exposed(turn, ready, wire) for turn in turns]
        counts = [sum(turn.count(layer) for turn in filled) for layer in range(len(ready))]
        assert min(counts) >= 1 and counts == sorted(counts, reverse=True)
        more += sum(counts) > len(ready)
    assert more > 100


def test_even_turns_of_layers_that_do_not_divide():
    assert even_turns(5, 3) == [[0, 1], [2, 3], [4]]
    assert even_turns(2, 4) == [[0], [1], [], []]


def test_layers_that_travel_together():
    for _, wire, _ in cases():
        groups = joined([0.5 + seconds for seconds in wire], 0.5, least=5)
        assert [*itertools.chain(*groups)] == [*range(len(wire))]
        assert len(groups) == 1 or all(sum(wire[layer] for layer in group) >= 5 for group in groups)


@pytest.mark.parametrize(("start", "sizes"), [(0.0, {1}), (0.05, {1, 2}), (3.0, {20})])
def test_layers_travel_together_where_a_message_costs_much_to_start(start, sizes):
    """Never is more waited for than for the whole model in one message. Twenty layers take 10 s in all."""
    ready, wire = [0.1 * (layer + 1) for layer in range(20)], [0.5 + start] * 20
    turns = messages_in_turn(ready, wire, start, 5, fill=False)
    messages = [message for turn in turns for message in turn]
    assert {len(message) for message in messages} <= sizes
    assert [*itertools.chain(*messages)] == [*range(20)]
