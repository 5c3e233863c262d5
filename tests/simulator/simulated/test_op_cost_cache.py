"""Tests that repeated code regions are recorded once, validated and replayed with equal times."""

from contextlib import nullcontext
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from hypothesis import example, given, settings
from hypothesis import strategies as st
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset

from geartrain.common.compute_accounting import (
    add_simulated_op_time,
    cache_op_costs,
    call_outside_cached_costs,
    run_with_cached_costs,
)
from geartrain.common.op_cost import OpCost
from geartrain.core.context import Context
from geartrain.core.task.definition import Task
from geartrain.simulator.capture.op_cost import OpCostCache
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.graph.framework_overhead import with_eager_timing
from geartrain.simulator.simulated import op_cost_cache
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.tasks.registry import get_task
from geartrain.trainer.loop.trainer import Trainer
from tests.tiers import slow

CLUSTER = load_cluster("ethernet-10g")
ROUNDS = 4
GPU_COMPUTE = with_eager_timing(DEFAULT_COMPUTE, CLUSTER)
"""The timing that `compare` uses, in which the host launches kernels ahead of the device."""


def simulated(main: Any, workers: int = 2, compute: Any = GPU_COMPUTE) -> Any:
    return SimulatedEngine(compute).run(main, CLUSTER, workers=workers)


@pytest.fixture
def looked_at(monkeypatch):
    """Collect the names of the operators that simulated ranks intercept."""
    # A global optimizer hook turns caching off. An attached loop that failed keeps one until it is garbage collected.
    monkeypatch.setattr("geartrain.common.torch_compat.autograd_dispatch._global_optimizer_pre_hooks", {})
    seen: list[str] = []
    look = OpCostCache.__call__

    def count(costs, func, args, kwargs, result):
        seen.append(str(func))
        return look(costs, func, args, kwargs, result)

    monkeypatch.setattr(OpCostCache, "__call__", count)
    return seen


def costing_every_operator() -> Any:
    return patch.object(op_cost_cache.RepeatedOpCostCache, "_can_cache", lambda self: False)


def in_declared_region(compute: Any) -> None:
    with cache_op_costs("round"):
        compute()


def in_repeated_call(compute: Any) -> None:
    run_with_cached_costs(compute, "round")


def run_rounds(ctx: Context, inside: Any, cached: Any) -> list[float]:
    """Return the end time of each round. A round runs a matmul, `inside` and another matmul."""
    left = torch.ones(32, 32)

    def run_round(number: int) -> None:
        left @ left
        inside(ctx, number)
        left @ left

    times = []
    for number in range(ROUNDS):
        cached(partial(run_round, number))
        times.append(ctx.clock.now())
    return times


def exchange(ctx: Context, number: int) -> None:
    dist.all_reduce(torch.ones(1000 * (number + 1)), group=ctx.workers)


def exchange_in_callback(ctx: Context, number: int) -> None:
    call_outside_cached_costs(partial(exchange, ctx, number))


def charge_explicitly(ctx: Context, number: int) -> None:
    add_simulated_op_time(OpCost("own", flop=1e6 * (number + 1), nbytes=8.0))


@pytest.mark.parametrize(
    ("inside", "cached", "intercepted_rounds"),
    [
        (lambda ctx, number: None, in_declared_region, 1),
        (exchange_in_callback, in_repeated_call, 1),
        (exchange, in_declared_region, ROUNDS),
        (exchange, in_repeated_call, ROUNDS),
        (charge_explicitly, in_declared_region, ROUNDS),
    ],
    ids=["plain", "callback", "exchange", "exchange in a call", "charge by hand"],
)
def test_replayed_times_match_per_operator_timing(looked_at, inside, cached, intercepted_rounds):
    with costing_every_operator():
        expected = simulated(lambda ctx: run_rounds(ctx, inside, cached)).results
    looked_at.clear()
    assert simulated(lambda ctx: run_rounds(ctx, inside, cached)).results == expected
    assert looked_at.count("aten.mm.default") == 2 * 2 * intercepted_rounds


def test_error_in_region_restores_interception(looked_at):
    def main(ctx: Context) -> None:
        for fails in (False, True, True):
            with pytest.raises(ValueError) if fails else nullcontext(), cache_op_costs("fails"):
                torch.ones(3).sum()
                if fails:
                    raise ValueError
        torch.ones(3).prod()

    simulated(main)
    assert (looked_at.count("aten.sum.default"), looked_at.count("aten.prod.default")) == (2, 2)


@pytest.mark.parametrize(("task", "compute"), [("digits", DEFAULT_COMPUTE), ("characters", GPU_COMPUTE)])
def test_repeated_steps_are_intercepted_once_and_give_the_same_logs(task, compute, looked_at):
    main = Trainer(strategy=parse("ddp"), task=get_task(task), steps=3, batch=4, evaluate=False)
    quick = simulated(main, compute=compute)
    assert looked_at.count("aten.nll_loss_forward.default") == 2 * 3
    assert looked_at.count("aten.nll_loss_backward.default") == 2
    with costing_every_operator():
        assert quick.logs == simulated(main, compute=compute).logs


def test_users_optimizer_is_intercepted_only_until_it_has_its_state(looked_at):
    task = Task(
        model=lambda: nn.Linear(8, 1, bias=False),
        train_data=TensorDataset(torch.ones(16, 8)),
        loss=lambda model, batch: model(batch[0]).mean(),
        optimizer=lambda model: torch.optim.AdamW(model.parameters()),  # reads its step count, which blocks the host
    )
    assert GPU_COMPUTE.is_async
    simulated(Trainer(strategy=parse("ddp"), task=task, steps=6, batch=4))
    assert looked_at.count("aten.addcdiv_.default") == 2 * 2


# --- steps that change ---


class RepeatedBackward(torch.autograd.Function):
    """The identity, with a backward pass whose length the forward operators do not show."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, count: int) -> torch.Tensor:
        ctx.count = count
        return x.clone()

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> Any:
        return repeat_product(gradient, ctx.count), None


def repeat_product(gradient: torch.Tensor, count: int) -> torch.Tensor:
    for _ in range(count):
        gradient = gradient * 0.9
    return gradient


def with_hook(x: torch.Tensor, count: int) -> torch.Tensor:
    if count:
        x.register_hook(partial(repeat_product, count=count))
    return x


def with_parameter_hook(model: Any, x: torch.Tensor, count: int) -> torch.Tensor:
    if count == 2:
        model.first.bias.register_hook(partial(repeat_product, count=1))
    return x


def with_one_of_two_gradients(model: Any, x: torch.Tensor, choice: int) -> torch.Tensor:
    with torch.set_grad_enabled(choice == 0):
        small = x[:, :2].exp().sum()
    with torch.set_grad_enabled(choice != 0):
        large = x[:, :7].exp().sum()
    return x + (small + large if choice == 0 else large + small) * 1e-3


def with_frozen_layer(model: Any, x: torch.Tensor, choice: int) -> torch.Tensor:
    model.second.requires_grad_(choice > 0)
    return model.second(x)


def with_recomputation(model: Any, x: torch.Tensor, choice: int) -> torch.Tensor:
    if choice == 0:
        return model.second(x).tanh()
    return checkpoint(lambda y: model.second(y).tanh(), x, use_reentrant=choice == 1)


def with_saved_tensors_hooks(x: torch.Tensor, count: int) -> torch.Tensor:
    with torch.autograd.graph.saved_tensors_hooks(torch.detach, partial(repeat_product, count=count)):
        return x.sin()


def with_optimizer_setting(model: Any, x: torch.Tensor, choice: int) -> torch.Tensor:
    model.optimizers[0].param_groups[0].update(weight_decay=0.1 * choice, maximize=choice == 2)
    return x


CHANGES = {
    "length": lambda model, x, choice: x[: len(x) - choice // 2].repeat(choice + 1, 1),
    "depth": lambda model, x, choice: nn.Sequential(*[model.second] * choice)(x),
    "mask": lambda model, x, choice: torch.cat([x, x[x[:, choice] > 0]]),
    "exponent": lambda model, x, choice: x.abs().add(1) ** (1.0, 2.0, 1.7)[choice],
    "factor": lambda model, x, choice: torch.add(x, x, alpha=choice),
    "layout": lambda model, x, choice: x.view(-1, 2, 2, 2).transpose(1, choice + 1).sin().flatten(1),
    "dataflow": lambda model, x, choice: (x.sin(), model.second(x), x.sin().cos())[choice],
    "detach": lambda model, x, choice: x + (model.second(x).detach() if choice else model.second(x)),
    "grad mode": with_one_of_two_gradients,
    "frozen": with_frozen_layer,
    "function": lambda model, x, choice: RepeatedBackward.apply(x, choice),
    "hook": lambda model, x, choice: with_hook(x, choice),
    "parameter hook": with_parameter_hook,
    "saved tensors": lambda model, x, choice: with_saved_tensors_hooks(x, choice),
    "recomputation": with_recomputation,
    "product": lambda model, x, choice: x.cumprod(1),
    "dropout": lambda model, x, choice: F.dropout(x, choice / 4),
    "optimizer": with_optimizer_setting,
}
"""Layers whose operators depend on a choice of 0, 1 or 2."""

OPTIMIZERS = (partial(torch.optim.SGD, momentum=0.9), torch.optim.AdamW, torch.optim.RAdam)
STRATEGIES = ("ddp:bucket_size=64B", "ddp:num_microbatches=2", "ddp:overlap=false", "local_sgd:period=2")


class ChangingModel(nn.Module):
    """In its n-th call, applies the layers of `CHANGES` with the n-th of their choices."""

    def __init__(self, schedule: dict[str, list[int]]) -> None:
        super().__init__()
        self.first = nn.Linear(8, 8)
        self.second = nn.Linear(8, 8)
        self.last = nn.Linear(8, 1)
        self.schedule = schedule
        self.optimizers: list[torch.optim.Optimizer] = []
        self.calls = 0

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.first(x)
        for name, choices in self.schedule.items():
            x = CHANGES[name](self, x, choices[self.calls % len(choices)])
        self.calls += 1
        return self.last(x.tanh()).square().mean()


def check_equal_to_costing_every_operator(schedule: dict[str, list[int]], optimizer: Any, strategy: str) -> None:
    def make_optimizer(model: ChangingModel) -> torch.optim.Optimizer:
        model.optimizers.append(optimizer(model.parameters(), lr=0.01))
        return model.optimizers[-1]

    task = Task(
        model=partial(ChangingModel, schedule),
        train_data=TensorDataset(torch.randn(64, 8, generator=torch.Generator().manual_seed(0))),
        loss=lambda model, batch: model(batch[0]),
        optimizer=make_optimizer,
    )
    main = Trainer(strategy=parse(strategy), task=task, steps=8, batch=16)
    with costing_every_operator():
        expected = simulated(main)
    with patch.object(op_cost_cache, "_is_worth_another_core", return_value=True):
        actual = SimulatedEngine(GPU_COMPUTE, cores=2).run(main, CLUSTER, workers=2)
    assert actual.results == expected.results
    assert actual.logs == expected.logs


@pytest.mark.extended
@pytest.mark.parametrize("change", CHANGES)
def test_step_that_changes_late_is_costed_exactly(change):
    check_equal_to_costing_every_operator({change: [0, 0, 0, 1, 1, 2, 2, 0]}, OPTIMIZERS[0], STRATEGIES[0])


@pytest.mark.extended
@pytest.mark.parametrize("num_examples", [6, slow(20)])
def test_reuse_equals_costing_every_operator(num_examples):
    changes = sorted(CHANGES.keys() - {"recomputation"})  # a reentrant pass runs a shared layer's hook twice
    choices = st.lists(st.integers(0, 2), min_size=2, max_size=8)

    @settings(max_examples=num_examples, deadline=None, derandomize=True)
    @given(
        schedule=st.dictionaries(st.sampled_from(changes), choices, min_size=1, max_size=3),
        optimizer=st.sampled_from(OPTIMIZERS),
        strategy=st.sampled_from(STRATEGIES),
    )
    @example(schedule={}, optimizer=torch.optim.RAdam, strategy="ddp")  # its operators change in the sixth step
    def check(schedule, optimizer, strategy):
        check_equal_to_costing_every_operator(schedule, optimizer, strategy)

    check()
