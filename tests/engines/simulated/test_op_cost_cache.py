"""Tests that repeated code regions are recorded once, validated and replayed with equal times."""

from typing import Any

import pytest
import torch
import torch.distributed as dist

from geartrain.engines.simulated import op_cost_cache as records
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.models.tasks.registry import get_task
from geartrain.perf.capture.compute_accounting import add_simulated_op_time, cache_op_costs, pause_op_cost_cache
from geartrain.perf.capture.op_cost import OpCostCache
from geartrain.perf.cluster.files import load_cluster
from geartrain.perf.compute.models import DEFAULT_COMPUTE, OpCost
from geartrain.strategies import parse
from geartrain.training.core.context import Context
from geartrain.training.trainer import Trainer

CLUSTER = load_cluster("ethernet-10g")
ROUNDS = 4


def simulated(main: Any, workers: int = 2) -> Any:
    return SimulatedEngine(DEFAULT_COMPUTE).run(main, CLUSTER, workers=workers)


@pytest.fixture
def looked_at(monkeypatch):
    """Collect the names of the operators that simulated ranks intercept."""
    seen: list[str] = []
    look = OpCostCache.__call__

    def count(costs, func, args, kwargs, result):
        seen.append(str(func))
        return look(costs, func, args, kwargs, result)

    monkeypatch.setattr(OpCostCache, "__call__", count)
    return seen


def run_rounds(ctx: Context, inside: Any, *, marked: bool) -> list[float]:
    """Return the end time of each round. A round runs a matmul, `inside` and another matmul."""
    left = torch.ones(32, 32)
    times = []
    for number in range(ROUNDS):
        with cache_op_costs("round") if marked else pause_op_cost_cache():
            left @ left
            inside(ctx, number)
            left @ left
        times.append(ctx.clock.now())
    return times


def exchange(ctx: Context, number: int) -> None:
    dist.all_reduce(torch.ones(1000 * (number + 1)), group=ctx.workers)


def exchange_excluded(ctx: Context, number: int) -> None:
    with pause_op_cost_cache():
        exchange(ctx, number)


def compute_excluded(ctx: Context, number: int) -> None:
    with pause_op_cost_cache():
        for _ in range(number):
            torch.ones(500).sum()


def charge_explicitly(ctx: Context, number: int) -> None:
    add_simulated_op_time(OpCost("own", flop=1e6 * (number + 1), nbytes=8.0))


@pytest.mark.parametrize(
    ("inside", "products"),
    [
        (lambda ctx, number: None, 1),
        (exchange_excluded, 1),
        (compute_excluded, 1),
        (exchange, ROUNDS),  # not replayable: every operator is intercepted
        (charge_explicitly, ROUNDS),
    ],
    ids=["plain", "exchange apart", "computing apart", "exchange", "charge by hand"],
)
def test_replayed_times_match_per_operator_timing(looked_at, inside, products):
    expected = simulated(lambda ctx: run_rounds(ctx, inside, marked=False)).results
    looked_at.clear()
    assert simulated(lambda ctx: run_rounds(ctx, inside, marked=True)).results == expected
    assert looked_at.count("aten.mm.default") == 2 * 2 * products


def test_error_in_region_restores_interception(looked_at):
    def main(ctx: Context) -> None:
        for fails in (False, True, True):
            with pytest.raises(ValueError) if fails else pause_op_cost_cache(), cache_op_costs("fails"):
                torch.ones(3).sum()
                if fails:
                    raise ValueError
        torch.ones(3).prod()

    simulated(main)
    assert (looked_at.count("aten.sum.default"), looked_at.count("aten.prod.default")) == (2, 2)


@pytest.mark.parametrize("task", ["digits", "characters"])
def test_static_graph_task_logs_match_uncached_run(task, monkeypatch):
    main = Trainer(strategy=parse("ddp"), task=get_task(task), steps=4, batch=8)
    quick = simulated(main)
    monkeypatch.setattr(records, "MAX_CACHED_REGIONS", 0)
    assert quick.logs == simulated(main).logs
