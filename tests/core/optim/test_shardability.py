"""Only optimizers that are known or declared to allow it are split."""

import types

import pytest
import torch
from torch import nn

import geartrain as gt
from geartrain.common.errors import StrategyError
from geartrain.core.optim.shardability import check_optimizer_shardable, is_optimizer_shardable
from geartrain.strategies import parse
from geartrain.trainer.loop.trainer import Trainer

ALL = {"element", "tensor", "model", "partial_steps"}


def allowed(optimizer):
    return {scope for scope in ALL if is_optimizer_shardable(optimizer, scope)}


def make(optimizer_class):
    return optimizer_class([nn.Parameter(torch.ones(2, 2))])


class LateAdapter(torch.optim.SGD):
    """Is plain SGD for longer than any trial would run."""

    def step(self, closure=None):
        group = self.param_groups[0]
        group["count"] = group.get("count", 0) + 1
        if group["count"] > 1000:
            group["lr"] = 1 / sum(float(parameter.grad.norm()) for parameter in group["params"])
        super().step(closure)


def test_known_optimizers():
    assert allowed(make(torch.optim.AdamW)) == ALL
    assert allowed(make(torch.optim.Adafactor)) == ALL - {"element"}
    assert allowed(gt.MuonWithAdamW(nn.Linear(2, 2))) == ALL - {"element"}
    assert allowed(make(LateAdapter)) == set()
    assert allowed(make(type("SGD", (LateAdapter,), {}))) == set()


@pytest.mark.parametrize("base", [torch.optim.Adam, torch.optim.Rprop])
def test_subclass_inherits_only_while_it_runs_the_same_code(base):
    class Configured(base):
        def __init__(self, parameters):
            super().__init__(parameters, lr=0.5)

        def describe(self):
            return "mine"

    class Mixin:
        def _init_group(self, *args):
            return super()._init_group(*args)

    assert allowed(make(Configured)) == ALL
    assert allowed(make(type("Mixed", (Mixin, Configured), {}))) == set()


def test_step_of_an_instance_is_unknown_unless_a_scheduler_wrapped_it():
    plain = make(torch.optim.SGD)
    patched = make(torch.optim.SGD)
    patched.step = types.MethodType(lambda self: None, patched)
    assert allowed(patched) == set()
    for optimizer in (plain, patched):
        torch.optim.lr_scheduler.StepLR(optimizer, 1)
    assert (allowed(plain), allowed(patched)) == (ALL, set())


@pytest.mark.parametrize(
    ("declaration", "expected"),
    [("element", {"element", "tensor", "model"}), ("tensor", {"tensor", "model"}), ("model", {"model"})],
)
def test_declaration(declaration, expected):
    declared_class = type("Declared", (LateAdapter,), {"update_scope": declaration})
    instance = make(LateAdapter)
    instance.update_scope = declaration
    assert allowed(instance) == expected
    assert allowed(make(declared_class)) == expected
    assert allowed(make(type("Same", (declared_class,), {}))) == expected
    assert allowed(make(type("Changed", (declared_class,), {"step": lambda self: None}))) == set()


def test_invalid_declaration_is_an_error():
    optimizer = make(LateAdapter)
    optimizer.update_scope = "elementwise"
    with pytest.raises(StrategyError, match="'elementwise'"):
        check_optimizer_shardable(optimizer, "element", "fsdp")


def make_task():
    return gt.Task(
        model=lambda: nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4)),
        train_data=list(torch.ones(8, 4)),
        loss=lambda model, batch: model(batch).square().mean(),
        optimizer=lambda model: LateAdapter(model.parameters()),
    )


@pytest.mark.parametrize(
    "strategy", ["fsdp", "pipeline", "parameter_server:servers=2,partition=tensors", "async_sgd", "peer_to_peer"]
)
def test_unknown_optimizer_is_refused_before_any_rank_starts(strategy):
    with pytest.raises(StrategyError, match="update_scope"):
        Trainer(strategy=parse(strategy), task=make_task(), steps=1, batch=8).check(2)


def test_unknown_outer_optimizer_needs_the_whole_model():
    assert gt.DiLoCo(outer_optimizer=LateAdapter).requirements.whole_model
    gt.DiLoCo(outer_optimizer=LateAdapter).check_task(make_task(), 2)
    with pytest.raises(StrategyError, match="update_scope"):
        gt.DiLoCo(outer_optimizer=LateAdapter, fragments=2).check_task(make_task(), 2)
