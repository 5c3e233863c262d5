"""Tests `attach` with optimizers that are wrapped, as by SAM, Accelerate or Lightning Fabric.

Fakes mimic those wrappers. The real ones of the two libraries are tested too if those are installed.
"""

from functools import partial

import pytest
import torch

import geartrain
from geartrain.common.errors import StrategyError
from geartrain.core.optim.optimizer_wrapper import innermost_optimizer
from geartrain.strategies import parse
from tests.trainer.example_loops import Shrinking, TwoPhases, Unattached, wrapper_loop
from tests.trainer.loops import make_linear_model, rank_inputs, run


class Prepared(torch.optim.Optimizer):
    """Steps in every second call only, as Accelerate's does while gradients are accumulated."""

    def __init__(self, optimizer):
        self.optimizer, self.calls = optimizer, 0

    @property
    def param_groups(self):
        return self.optimizer.param_groups

    def zero_grad(self, set_to_none=True):
        if self.calls % 2 == 0:
            self.optimizer.zero_grad(set_to_none)

    def step(self, closure=None):
        self.calls += 1
        if self.calls % 2 == 0:
            self.optimizer.step()


class SetUp:
    """Takes the class of the optimizer in it, and finds its attributes there, as Fabric's does."""

    def __init__(self, optimizer):
        self._optimizer = optimizer
        self.__class__ = type("SetUp", (self.__class__, type(optimizer)), {})

    @property
    def optimizer(self):
        return self._optimizer

    def step(self, closure=None):
        return self._optimizer.step(closure)

    def zero_grad(self, set_to_none=True):
        self._optimizer.zero_grad(set_to_none)

    def __getattr__(self, name):
        return getattr(self._optimizer, name)


def weights(wrap, strategy, backwards):
    def main(ctx):
        model, optimizer = make_linear_model(ctx)
        given = wrap(optimizer)
        with geartrain.attach(model, given, strategy=parse(strategy), ctx=ctx, num_microbatches=backwards):
            assert given is given
            for _ in range(4):
                given.zero_grad()
                for _ in range(1 if isinstance(given, Prepared) else backwards):
                    (model(rank_inputs(ctx)).square().sum() / backwards).backward()
                given.step()
        return model.weight.tolist()

    return run(main)


def test_skipped_wrapper_steps_are_not_counted():
    """In 4 calls an optimizer that skips every second one takes 2 steps, and local models are averaged after them."""
    first, second = weights(Prepared, "diloco:period=2", 2)
    assert first == second


def test_a_wrapper_that_always_steps_changes_nothing():
    assert weights(SetUp, "ddp", 1) == weights(lambda optimizer: optimizer, "ddp", 1)


@pytest.mark.parametrize("wrap", [Prepared, SetUp])
def test_step_owning_strategy_rejects_wrapped_optimizer(wrap):
    with pytest.raises(StrategyError, match=r"demo and (Prepared|SetUp)"):
        weights(wrap, "demo", 1)


@pytest.mark.parametrize("wrapper", [TwoPhases, Shrinking])
@pytest.mark.parametrize("workers", [1, 2])
def test_a_wrapper_that_steps_through_its_base_trains_as_without_a_job(wrapper, workers):
    expected, _ = wrapper_loop(Unattached, wrapper)

    def main(ctx):
        return wrapper_loop(partial(geartrain.attach, ctx=ctx), wrapper, coupled_loss=False)

    for trained, num_steps in run(main, workers):
        torch.testing.assert_close(trained, expected)
        assert num_steps == 8


def test_wrapper_without_optimizer_attribute_raises():
    class Hiding(Prepared):
        def __init__(self, optimizer):
            self.inner = optimizer

    with pytest.raises(StrategyError, match="Hiding"):
        innermost_optimizer(Hiding(torch.optim.SGD([torch.ones(1, requires_grad=True)])))


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore")
def test_accelerate_and_fabric_optimizers_are_unwrapped():
    accelerate = pytest.importorskip("accelerate")
    fabric = pytest.importorskip("lightning.fabric")
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], lr=0.1)
    prepared = accelerate.Accelerator(cpu=True).prepare(optimizer)
    assert prepared is not optimizer and innermost_optimizer(prepared) is optimizer
    set_up = fabric.Fabric(accelerator="cpu", devices=1).setup_optimizers(optimizer)
    assert set_up is not optimizer and innermost_optimizer(set_up) is optimizer
