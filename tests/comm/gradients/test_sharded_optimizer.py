"""Tests of fixed-order summation and shard assignment."""

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from geartrain.comm.gradients.sharded_optimizer import sum_in_fixed_order
from geartrain.comm.gradients.shards import assign_tensors_to_shards, shard_sizes


@pytest.mark.parametrize("into", [0, 1, 2, 3])
def test_summation_order_is_independent_of_destination(into):
    parts = [torch.tensor([value]) for value in (1e8, 1.0, -1e8, 1.0)]  # any other order gives another sum
    expected = ((parts[0] + parts[1]) + parts[2]) + parts[3]
    sum_in_fixed_order(parts, into)
    assert torch.equal(parts[into], expected)


@given(st.lists(st.integers(0, 50), min_size=1), st.integers(1, 8))
def test_shards_cover_each_element_once(numels, count):
    assert sum(shard_sizes(numels, count, "even")) == sum(shard_sizes(numels, count, "tensors")) == sum(numels)
    assignment = assign_tensors_to_shards(len(numels), count)
    assert sorted(index for shard in assignment for index in shard) == list(range(len(numels)))
