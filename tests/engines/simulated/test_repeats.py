"""Work that a program says to repeat: looked at once, charged the same each time, and never believed blindly."""

from typing import Any

import pytest
import torch
import torch.distributed as dist

from geartrain.engines.simulated import repeats as records
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.models.tasks import get_task
from geartrain.perf.capture.accounting import apart, charge, repeats
from geartrain.perf.capture.op_cost import OpCosts
from geartrain.perf.cluster.load import load_cluster
from geartrain.perf.compute.compute import ROOFLINE, Work
from geartrain.strategies import parse
from geartrain.training.core.context import Context
from geartrain.training.trainer import Training

CLUSTER = load_cluster("ethernet-10g")
ROUNDS = 4


def simulated(main: Any, workers: int = 2) -> Any:
    return SimulatedEngine(ROOFLINE).run(main, CLUSTER, workers=workers)


@pytest.fixture
def looked_at(monkeypatch):
    """The operations that simulated ranks looked at, by name."""
    seen: list[str] = []
    look = OpCosts.__call__

    def count(costs, func, args, kwargs, result):
        seen.append(str(func))
        return look(costs, func, args, kwargs, result)

    monkeypatch.setattr(OpCosts, "__call__", count)
    return seen


def rounds(ctx: Context, inside: Any, *, marked: bool) -> list[float]:
    """When each round ended; a round multiplies, does `inside`, and multiplies again."""
    left, times = torch.ones(32, 32), []
    for number in range(ROUNDS):
        with repeats("round") if marked else apart():
            left @ left
            inside(ctx, number)
            left @ left
        times.append(ctx.clock.now())
    return times


def exchange(ctx: Context, number: int) -> None:
    dist.all_reduce(torch.ones(1000 * (number + 1)), group=ctx.workers)


def exchange_apart(ctx: Context, number: int) -> None:
    with apart():
        exchange(ctx, number)


def compute_apart(ctx: Context, number: int) -> None:
    with apart():
        for _ in range(number):
            torch.ones(500).sum()


def charge_by_hand(ctx: Context, number: int) -> None:
    charge(Work("own", flop=1e6 * (number + 1), nbytes=8.0))


@pytest.mark.parametrize(
    ("inside", "products"),
    [
        (lambda ctx, number: None, 1),
        (exchange_apart, 1),
        (compute_apart, 1),
        (exchange, ROUNDS),  # has broken its word: every operation is looked at
        (charge_by_hand, ROUNDS),
    ],
    ids=["plain", "exchange apart", "computing apart", "exchange", "charge by hand"],
)
def test_times_are_those_of_looking_at_every_operation(looked_at, inside, products):
    expected = simulated(lambda ctx: rounds(ctx, inside, marked=False)).results
    looked_at.clear()
    assert simulated(lambda ctx: rounds(ctx, inside, marked=True)).results == expected
    assert looked_at.count("aten.mm.default") == 2 * 2 * products


def test_an_error_inside_leaves_everything_looked_at_again(looked_at):
    def main(ctx: Context) -> None:
        for fails in (False, True, True):
            with pytest.raises(ValueError) if fails else apart(), repeats("fails"):
                torch.ones(3).sum()
                if fails:
                    raise ValueError
        torch.ones(3).prod()

    simulated(main)
    assert (looked_at.count("aten.sum.default"), looked_at.count("aten.prod.default")) == (2, 2)


@pytest.mark.parametrize("task", ["digits", "characters"])
def test_steps_of_a_steady_task_cost_what_their_operations_do(task, monkeypatch):
    main = Training(strategy=parse("synchronous"), task=get_task(task), steps=4, batch=8)
    quick = simulated(main)
    monkeypatch.setattr(records, "MOST", 0)
    assert quick.logs == simulated(main).logs
