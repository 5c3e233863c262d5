"""`check` tests a user's outer optimizer."""

import pytest
import torch

import geartrain as gt
from geartrain.compare.conformance.parts import check_outer_optimizer
from tests.conformance.tasks import CurveFitTask


class Plain(torch.optim.Optimizer):
    def __init__(self, params, lr=1.0):
        super().__init__(params, {"lr": lr})

    def step(self):
        for tensor in self.param_groups[0]["params"]:
            self.update(tensor)

    def update(self, tensor):
        tensor.sub_(tensor.grad)


class Ascends(Plain):
    def update(self, tensor):
        tensor.add_(tensor.grad)


class ReplacesData(Plain):
    def update(self, tensor):
        tensor.data = tensor - tensor.grad


class ClearsGradients(Plain):
    def step(self):
        super().step()
        self.zero_grad()


class Noisy(Plain):
    def update(self, tensor):
        tensor.sub_(tensor.grad + 0.1 * torch.randn_like(tensor))


class CountsInAttribute(Plain):
    count = 0

    def update(self, tensor):
        self.count += 1
        tensor.sub_(tensor.grad / self.count)


class DividesByZero(Plain):
    def update(self, tensor):
        tensor.sub_(tensor.grad / tensor.grad.norm())


def check(optimizer):
    return check_outer_optimizer(gt.LocalSGD(outer_optimizer=optimizer).create_outer_optimizer)


@pytest.mark.parametrize(
    "optimizer", [Plain, ClearsGradients, "sgd", "nesterov", "adam", "torch.optim:RMSprop", torch.optim.Adagrad]
)
def test_correct_optimizers_pass(optimizer):
    assert check(optimizer).status == "passed"


@pytest.mark.parametrize(
    ("optimizer", "word"),
    [
        (Ascends, "subtract"),
        (ReplacesData, "in place"),
        (Noisy, "two results"),
        (CountsInAttribute, "resume"),
        (DividesByZero, "zero"),
    ],
)
def test_check_finds_mistake(optimizer, word):
    outcome = check(optimizer)
    assert outcome.status == "failed" and word in outcome.message


@pytest.mark.extended
def test_check_of_a_strategy_includes_its_outer_optimizer():
    strategy = gt.LocalSGD(period=2, outer_optimizer=Ascends)
    report = gt.check_strategies(CurveFitTask(), strategies=[strategy], workers=2, steps=2)
    assert [outcome.check for outcome in report.outcomes if outcome.status == "failed"] == ["outer_optimizer"]
