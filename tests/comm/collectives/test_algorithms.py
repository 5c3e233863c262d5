"""Tests of the results, determinism and traffic of the point-to-point collectives."""

from itertools import pairwise

import pytest
import torch

from geartrain.comm.collectives.registry import ALL_REDUCES, get_all_reduce
from geartrain.comm.collectives.topology import build_hierarchy
from geartrain.common.errors import UnknownNameError
from geartrain.core.splits import even_split_offsets
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.engine import RealEngineAdapter
from geartrain.simulator.network.collectives import plan_collective
from geartrain.simulator.network.p2p_collectives import P2P_ALGORITHMS, p2p_traffic
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.simulator.step_cost import Traffic
from tests.comm.collectives.programs import CollectiveProgram, every_case, make_input
from tests.tiers import slow

CLUSTER = load_cluster("ethernet-10g")
SIZES = (1, 2, 3, 4, 5, 8, 11)
PLANNED = [(kind, name) for kind, names in P2P_ALGORITHMS.items() for name in names if name != "hierarchical"]


def run(program, workers, engine=None):
    return (engine or SimulatedEngine()).run(program, CLUSTER, workers=workers)


def expected(case, rank, size):
    inputs = [make_input(case, other) for other in range(size)]
    total = sum(inputs, torch.zeros(case.numel))
    cuts = list(pairwise(even_split_offsets(case.numel, size)))
    match case.kind:
        case "reduce_scatter":
            return total[slice(*cuts[rank])]
        case "all_gather":
            return torch.cat([flat[slice(*cut)] for flat, cut in zip(inputs, cuts, strict=True)])
        case "broadcast":
            return inputs[0]
        case "reduce":
            return total if rank == 0 else None
    return total


def recorded_traffic(record, cases):
    """Return each rank's recorded traffic for each case."""
    found = []
    for number in range(len(cases)):
        ranks = []
        for log in record.logs:
            step = log.steps[number]
            ops = [op for op in log.ops if step.begin <= op.posted <= step.end and op.kind in ("send", "recv")]
            ranks.append(Traffic(nbytes=sum(op.nbytes for op in ops), messages=sum(op.messages for op in ops)))
        found.append(tuple(ranks))
    return found


def predicted_traffic(cases, size):
    return [p2p_traffic(c.kind, c.name, c.numel, 4, c.nodes(size)) for c in cases]


@pytest.mark.extended
@pytest.mark.parametrize("size", SIZES)
def test_results_are_correct_and_traffic_matches_prediction(size):
    cases = every_case(size, (0, 1, 2, 3, 10, 64), integers=True)
    record = run(CollectiveProgram(cases), size)
    for rank, results in enumerate(record.results):
        for case, result in zip(cases, results, strict=True):
            right = expected(case, rank, size)
            assert right is None or torch.equal(result, right), (rank, case)
    assert recorded_traffic(record, cases) == predicted_traffic(cases, size)


@pytest.mark.extended
@pytest.mark.parametrize("size", [2, 3, slow(7)])
def test_results_are_bitwise_independent_of_stragglers(size):
    cases = every_case(size, (1, 10, 33))
    first = run(CollectiveProgram(cases), size).results
    for late in range(size):
        again = run(CollectiveProgram(cases, late=late), size).results
        for one, other in zip(first, again, strict=True):
            assert all(torch.equal(a, b) for a, b in zip(one, other, strict=True))


@pytest.mark.parametrize("size", [3, 6])
def test_results_are_bitwise_identical_on_all_ranks(size):
    cases = tuple(case for case in every_case(size, (10, 33)) if case.kind in ("all_reduce", "broadcast", "all_gather"))
    results = run(CollectiveProgram(cases), size).results
    for other in results[1:]:
        assert all(torch.equal(a, b) for a, b in zip(results[0], other, strict=True))


def test_registry_and_traffic_model_list_same_algorithms():
    assert tuple(ALL_REDUCES) == ("native", *P2P_ALGORITHMS["all_reduce"])


@pytest.mark.parametrize(("kind", "name"), PLANNED)
@pytest.mark.parametrize("size", [1, 2, 3, 4, 6, 8, 13])
def test_traffic_matches_collective_plan(kind, name, size):
    for numel in (size, 40, 1001):
        plan = plan_collective(kind, size, 4 * numel, element_size=4, algorithm=name)
        sent = p2p_traffic(kind, name, numel, 4, range(size))
        assert tuple(t.nbytes for t in sent) == plan.sent
        assert numel < size or tuple(t.messages for t in sent) == plan.messages


def test_hierarchical_all_reduce_sends_less_between_nodes():
    # Two nodes of two ranks, 8 elements: 4 to the neighbour, 2 and 2 to the other node, 4 to the neighbour.
    assert p2p_traffic("all_reduce", "hierarchical", 8, 4, (0, 0, 1, 1)) == (Traffic(nbytes=48, messages=4),) * 4
    # Three and one: ranks 1 and 2 hand 8 elements to rank 0 and get them back; rings of one rank in each node.
    node_traffic = (Traffic(nbytes=64 + 32, messages=2 + 2), *[Traffic(nbytes=32, messages=1)] * 2)
    assert p2p_traffic("all_reduce", "hierarchical", 8, 4, (0, 0, 0, 1)) == (
        *node_traffic,
        Traffic(nbytes=32, messages=2),
    )
    # One rank in each node: a ring, and nothing else.
    assert p2p_traffic("all_reduce", "hierarchical", 10, 4, range(4)) == p2p_traffic(
        "all_reduce", "ring", 10, 4, range(4)
    )
    assert build_hierarchy((5, 2, 5, 2)).nodes == ((0, 2), (1, 3))


def test_unknown_name_raises_and_lists_known_names():
    with pytest.raises(UnknownNameError, match="halving_doubling"):
        get_all_reduce("halving")
    with pytest.raises(UnknownNameError, match="tree"):
        p2p_traffic("reduce", "ring", 1, 4, range(2))


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.parametrize("size", [2, 3, 4])
def test_real_and_simulated_results_and_traffic_match(size):
    from geartrain.runtime.real.engine import RealEngine

    cases = every_case(size, (1, 10, 1001))
    real = run(CollectiveProgram(cases), size, RealEngineAdapter(RealEngine()))
    simulated = run(CollectiveProgram(cases), size)
    for real_results, simulated_results in zip(real.results, simulated.results, strict=True):
        for case, a, b in zip(cases, real_results, simulated_results, strict=True):
            assert torch.equal(a, b), case
    assert recorded_traffic(real, cases) == recorded_traffic(simulated, cases) == predicted_traffic(cases, size)
