"""Optimizers as Accelerate and Lightning Fabric wrap them: they have nothing of their own and decide when to step.

The two stand-ins are made as theirs are; where the libraries are installed, theirs are tried, too.
"""

import pytest
import torch

import geartrain
from geartrain.common.errors import StrategyError
from geartrain.strategies import parse
from geartrain.training.attach.optimizer_wrapper import stepping
from tests.training.loops import inputs_of, run, small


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
        model, optimizer = small(ctx)
        given = wrap(optimizer)
        with geartrain.attach(parse(strategy), model, given, ctx, num_microbatches=backwards) as stepper:
            assert stepper is given
            assert geartrain.attached(given) is geartrain.attached(optimizer)
            for _ in range(4):
                stepper.zero_grad()
                for _ in range(1 if isinstance(given, Prepared) else backwards):
                    (model(inputs_of(ctx)).square().sum() / backwards).backward()
                stepper.step()
        return model.weight.tolist()

    return run(main)


def test_only_steps_that_are_taken_count():
    """In 4 calls an optimizer that skips every second one takes 2 steps, and local models are averaged after them."""
    first, second = weights(Prepared, "diloco:period=2", 2)
    assert first == second


def test_a_wrapper_that_always_steps_changes_nothing():
    assert weights(SetUp, "synchronous", 1) == weights(lambda optimizer: optimizer, "synchronous", 1)


@pytest.mark.parametrize("wrap", [Prepared, SetUp])
def test_strategies_that_own_the_step_refuse_it(wrap):
    with pytest.raises(StrategyError, match=r"dear decides itself when to step, and so does (Prepared|SetUp)"):
        weights(wrap, "dear", 1)


def test_a_wrapper_that_hides_its_optimizer():
    class Hiding(Prepared):
        def __init__(self, optimizer):
            self.inner = optimizer

    with pytest.raises(StrategyError, match="Hiding has no parameters, and its"):
        stepping(Hiding(torch.optim.SGD([torch.ones(1, requires_grad=True)])))


@pytest.mark.filterwarnings("ignore")
def test_the_libraries_own():
    accelerate = pytest.importorskip("accelerate")
    fabric = pytest.importorskip("lightning.fabric")
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], lr=0.1)
    prepared = accelerate.Accelerator(cpu=True).prepare(optimizer)
    assert prepared is not optimizer and stepping(prepared) is optimizer
    set_up = fabric.Fabric(accelerator="cpu", devices=1).setup_optimizers(optimizer)
    assert set_up is not optimizer and stepping(set_up) is optimizer
