"""Tests of DreamDDP's layer schedule: optimality, filling idle time and merging layers."""

import itertools
import random

import pytest

from geartrain.strategies.local.dreamddp.layer_schedule import (
    add_all_reduces_in_idle_time,
    assign_buckets_to_steps,
    assign_layers_to_steps_evenly,
    exposed_all_reduce_time,
    group_layers_into_buckets,
    search_layer_to_step_assignment,
)

READY = [1, 2, 3, 4, 5, 6]
COMM_TIMES = [4, 1, 3, 1, 2, 2]


def total_exposed_time(turns, ready, wire):
    return sum(exposed_all_reduce_time(turn, ready, wire) for turn in turns)


@pytest.mark.parametrize(
    ("turns", "wait"), [([[0, 1, 2, 3, 4, 5]], 8), ([[0, 1], [2, 3, 4, 5]], 5), ([[0, 1], [2], [3, 4, 5]], 3)]
)
def test_search_matches_worked_example(turns, wait):
    assert search_layer_to_step_assignment(READY, COMM_TIMES, len(turns)) == turns
    assert total_exposed_time(turns, READY, COMM_TIMES) == wait


def cases():
    """Yield random cases with up to eight layers, small integer times and up to five steps."""
    drawn = random.Random(0)
    for _ in range(300):
        count = drawn.randint(1, 8)
        period = drawn.randint(1, 5)
        ready = list(itertools.accumulate(drawn.randint(0, 4) for _ in range(count)))
        yield ready, [drawn.randint(0, 6) for _ in range(count)], period


def test_search_matches_exhaustive_optimum():
    for ready, wire, period in cases():
        turns = search_layer_to_step_assignment(ready, wire, period)
        count = len(ready)
        assert len(turns) == period and [*itertools.chain(*turns)] == [*range(count)]
        cuts = itertools.combinations_with_replacement(range(count + 1), period - 1)
        rows = ([range(*ends) for ends in itertools.pairwise((0, *cut, count))] for cut in cuts)
        assert total_exposed_time(turns, ready, wire) == min(total_exposed_time(row, ready, wire) for row in rows)
        assert total_exposed_time(turns, ready, wire) <= total_exposed_time(
            assign_layers_to_steps_evenly(count, period), ready, wire
        )


def test_communication_within_backward_is_not_exposed():
    assert (
        total_exposed_time(search_layer_to_step_assignment([1, 2, 3, 9], [2, 2, 2, 0], 1), [1, 2, 3, 9], [2, 2, 2, 0])
        == 0
    )


def test_filling_makes_no_step_wait_longer():
    """Layers are averaged more often then, the first that backward reaches most of all."""
    more = 0
    for ready, wire, period in cases():
        turns = search_layer_to_step_assignment(ready, wire, period)
        filled = add_all_reduces_in_idle_time(turns, ready, wire)
        assert [exposed_all_reduce_time(turn, ready, wire) for turn in filled] == [
            exposed_all_reduce_time(turn, ready, wire) for turn in turns
        ]
        counts = [sum(turn.count(layer) for turn in filled) for layer in range(len(ready))]
        assert min(counts) >= 1 and counts == sorted(counts, reverse=True)
        more += sum(counts) > len(ready)
    assert more > 100


def test_even_schedule_handles_indivisible_layer_count():
    assert assign_layers_to_steps_evenly(5, 3) == [[0, 1], [2, 3], [4]]
    assert assign_layers_to_steps_evenly(2, 4) == [[0], [1], [], []]


def test_merged_layers_reach_minimum_duration():
    for _, wire, _ in cases():
        groups = group_layers_into_buckets([0.5 + seconds for seconds in wire], 0.5, min_seconds=5)
        assert [*itertools.chain(*groups)] == [*range(len(wire))]
        assert len(groups) == 1 or all(sum(wire[layer] for layer in group) >= 5 for group in groups)


@pytest.mark.parametrize(("start", "sizes"), [(0.0, {1}), (0.05, {1, 2}), (3.0, {20})])
def test_higher_latency_merges_more_layers(start, sizes):
    """The wait never exceeds that of one message for the full model. The 20 layers take 10 s in total."""
    ready = [0.1 * (layer + 1) for layer in range(20)]
    wire = [0.5 + start] * 20
    turns = assign_buckets_to_steps(ready, wire, start, 5, fill=False)
    messages = [message for turn in turns for message in turn]
    assert {len(message) for message in messages} <= sizes
    assert [*itertools.chain(*messages)] == [*range(20)]
