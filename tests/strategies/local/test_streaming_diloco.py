"""Tests of the timing of Streaming DiLoCo. `test_public_implementations.py` has its update rule."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.model import CostModel
from geartrain.strategies import parse
from geartrain.strategies.local.fragment import assign_fragments
from tests.strategies.round_timing import BATCH, cluster, local_step_time, round_time, workload


@given(st.lists(st.integers(0, 100), min_size=1, max_size=20), st.integers(1, 8))
def test_fragments_cover_all_tensors_in_order_and_are_balanced(numels, count):
    fragments = assign_fragments(numels, count)
    assert [index for indices in fragments.values() for index in indices] == list(range(len(numels)))
    assert set(fragments) <= set(range(count))
    for indices in fragments.values():
        assert sum(numels[index] for index in indices) <= sum(numels) / count + max(numels) + 1


@pytest.mark.parametrize(("delay", "exposed_steps"), [(0, 6), (1, 2), (2, 0)])
def test_delay_hides_each_all_reduce(delay, exposed_steps):
    """The whole model takes 6 steps to all-reduce, so each of four fragments takes 1.5."""
    text = f"streaming_diloco:period=12,fragments=4,delay={delay}"
    network = cluster(6)
    seconds = round_time(text, network, tensors=8)
    assert seconds == pytest.approx((12 + exposed_steps) * local_step_time(network), rel=0.01)
    cost = CostModel.of(parse(text)).step_cost(workload(8), Placement(network, 4), BATCH)
    assert 12 * cost.step_time == pytest.approx(seconds, rel=1e-3)
