"""The lock and the barrier of workers that share memory, on the real and the simulated engine."""

import pytest
import torch

from geartrain.papers.shared.shared_machine import SharedMachine
from geartrain.simulator.cluster import load_cluster
from geartrain.simulator.simulated.engine import SimulatedEngine
from tests.engines import real_engine


def count_in_turns(ctx):
    """Return the counter after each round, in which every worker adds 1 to it, slowly."""
    machine = SharedMachine(ctx, "test", "option")
    counter = machine.zeros_like(torch.zeros(1))
    seen = []
    for _ in range(10):
        with machine.lock():
            value = counter.item()
            ctx.clock.sleep(1e-3)
            counter.fill_(value + 1)
        machine.barrier()
        seen.append(counter.item())
        machine.barrier()
    return seen


@pytest.mark.parametrize(
    "engine", [SimulatedEngine, pytest.param(real_engine, marks=[pytest.mark.extended, pytest.mark.multi])]
)
def test_no_addition_is_lost_or_seen_early(engine):
    results = engine().run(count_in_turns, load_cluster("local"), workers=3).results
    assert list(results) == [list(range(3, 33, 3))] * 3
