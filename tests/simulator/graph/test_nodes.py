"""What a nested graph adds up from its parts equals a walk over all of its nodes."""

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from geartrain.simulator.graph.nodes import Allocate, AsyncCollective, MeshCollective, StageSend, Subgraph

CATEGORIES = ("activations", "gradients", "parameters")

collectives = st.builds(MeshCollective, st.just("all_reduce"), st.just(("dp",)), st.integers(1, 2), st.just(4))
leaves = st.one_of(
    st.builds(Allocate, st.sampled_from(CATEGORIES), st.integers(-5, 9)),
    st.builds(AsyncCollective, collectives, st.just("event")),
    st.builds(StageSend, st.just(1), st.integers(1, 2), st.integers(0, 9)),
    collectives,
)


def subgraphs(children):
    """Repeat the nodes, as identical blocks and micro-batches do."""
    return st.builds(
        lambda nodes, count: Subgraph(tuple(nodes) * count), st.lists(children, max_size=4), st.integers(1, 2)
    )


@pytest.mark.extended
@settings(max_examples=60, deadline=None, derandomize=True)
@given(subgraphs(leaves | subgraphs(leaves | subgraphs(leaves))))
def test_nested_graph_has_the_memory_and_calls_of_its_nodes(graph):
    states = [Counter()]
    calls = Counter()
    for node in graph:
        if isinstance(node, Allocate):
            states.append(states[-1].copy())
            states[-1][node.category] += node.nbytes
        elif isinstance(node, AsyncCollective):
            calls[node.collective] += 1
        elif isinstance(node, StageSend):
            calls[node._replace(tag=0)] += 1
        else:
            calls[node] += 1
    peak = max(states, key=Counter.total)

    assert (Counter(graph.memory.peak), Counter(graph.memory.end)) == (peak, states[-1])
    assert graph.total_bytes == (peak.total(), states[-1].total())
    for category in CATEGORIES:
        assert graph.peak_bytes_by_category.get(category, 0) == max(state[category] for state in states)
    assert graph.comm_call_counts == calls
