"""The optimizer step handles weights that are not contiguous, or not real."""

import math
from functools import partial

import pytest
import torch
from torch import nn

import geartrain as gt
from geartrain.common.op_cost import host_optimizer_step_cost
from geartrain.core.gradients import backward
from geartrain.core.gradients.backward import (
    first_element,
    is_nonfinite,
    match_parameter_strides,
    step_optimizer,
    step_optimizer_on_host,
    weighted_backward,
)
from geartrain.simulator.compute.models import Roofline
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from tests.trainer.loops import CLUSTER, run

IMAGES = torch.randn(4, 3, 2, 2, generator=torch.Generator().manual_seed(0))
train = partial(gt.train, workers=2, batch=4, engine="simulated", cluster="ethernet-10g")


def convolution():
    return nn.Conv2d(3, 2, 2).to(memory_format=torch.channels_last)


def transposed_linear():
    model = nn.Linear(2, 2)
    model.weight = nn.Parameter(model.weight.detach().t())
    return model


def squared_output(model, batch):
    return model(batch.to(model.weight.dtype)).abs().square().mean()


def fused_sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9, fused=not model.weight.is_complex())


def take_steps(model, optimizer):
    for _ in range(3):
        optimizer.zero_grad()
        squared_output(model, IMAGES).backward()
        optimizer.step()


@pytest.mark.parametrize("build", [convolution, transposed_linear, lambda: nn.Linear(2, 2, dtype=torch.cfloat)])
def test_resumed_task_equals_a_plain_loop(build, tmp_path):
    task = gt.Task(model=build, train_data=list(IMAGES), loss=squared_output, optimizer=fused_sgd)
    expected = task.build_model(0)
    take_steps(expected, fused_sgd(expected))
    for steps in (2, 3):
        result = train(task, steps=steps, out=tmp_path, resume=True)
    torch.testing.assert_close(result.model.weight, expected.weight)


@pytest.mark.parametrize("text", ["ddp", "dear"])
def test_attached_loop_equals_a_plain_loop(text):
    def main(ctx):
        model = convolution()
        expected = convolution()
        optimizer = fused_sgd(model)
        with gt.attach(model, optimizer, strategy=parse(text), ctx=ctx):
            expected.load_state_dict(model.state_dict())
            take_steps(model, optimizer)
        take_steps(expected, fused_sgd(expected))
        torch.testing.assert_close(model.weight, expected.weight)

    run(main)


@pytest.mark.parametrize("weight", [0, 0.5, 1, 2, torch.tensor(0.25, dtype=torch.float64)])
def test_weighted_gradient_is_added_to_the_earlier_one(weight):
    parameter = nn.Parameter(torch.ones(1))
    parameter.grad = torch.ones(1)
    weighted_backward(3 * parameter.sum(), weight)
    assert parameter.grad.item() == 1 + 3 * weight


@pytest.mark.parametrize("dtype", [torch.float32, torch.cfloat])
@pytest.mark.parametrize("value", [1, math.inf, math.nan])
def test_only_the_first_element_is_the_flag(dtype, value):
    tensor = torch.full((2, 3), math.nan, dtype=dtype)[:, 1:].T
    first_element(tensor).fill_(value)
    assert tensor[0, 0].real.item() == pytest.approx(value, nan_ok=True)
    assert is_nonfinite(tensor) == (value != 1)


class Assigning(torch.optim.Optimizer):
    """Assigns to `p.data`, and keeps the gradient and the previous weight without copying them."""

    def __init__(self, parameters):
        super().__init__(parameters, {})

    def step(self):
        for parameter in self.param_groups[0]["params"]:
            if parameter.grad is not None:
                self.state[parameter].update(steps=1, gradient=parameter.grad, previous=parameter.data)
                parameter.data = parameter.data - parameter.grad


def test_assigned_weights_stay_in_their_memory_and_the_state_does_not_alias_it():
    flat = torch.tensor([5.0, 7.0])
    used, unused = (nn.Parameter(view) for view in flat.split(1))
    used.grad = torch.tensor([2.0])
    optimizer = Assigning([used, unused])
    step_optimizer(optimizer)
    used.grad.zero_()
    assert flat.tolist() == [3, 7]
    assert used.data_ptr() == flat.data_ptr()
    assert optimizer.state[used] == {"steps": 1, "gradient": 2, "previous": 5}


def test_weight_that_a_step_hook_assigns_stays_in_its_memory():
    flat = torch.tensor([5.0])
    parameter = nn.Parameter(flat[:])
    optimizer = torch.optim.SGD([parameter])
    optimizer.register_step_post_hook(lambda *_: setattr(parameter, "data", parameter.data.clamp(max=1)))
    step_optimizer(optimizer)
    assert flat.item() == 1


def test_gradient_and_state_get_the_strides_of_their_parameter():
    values = torch.arange(6.0).view(2, 3)
    parameter = nn.Parameter(torch.zeros(3, 2).T)
    parameter.grad = values.clone()
    optimizer = torch.optim.SGD([torch.zeros(1), nn.Parameter(torch.zeros(3, 2).T), parameter])
    rows = torch.ones(3)
    matching = torch.zeros_like(parameter)
    state = optimizer.state[parameter] = {"moment": values.double(), "rows": rows, "matching": matching, "steps": 1}
    match_parameter_strides(optimizer)
    torch.testing.assert_close(parameter.grad, values)
    torch.testing.assert_close(state["moment"], values.double())
    assert parameter.grad.stride() == state["moment"].stride() == (1, 2)
    assert state["rows"] is rows
    assert state["matching"] is matching


def simulated_step_times(step, kind, **options):
    """Return the virtual time of steps between which the state, the gradients and the options change."""

    def main(ctx):
        parameters = [nn.Parameter(torch.ones(size)) for size in (8, 4096, 64)]
        optimizer = kind(parameters, **options)
        times = []
        # RAdam changes its operators in the sixth step.
        for used, weight_decay in [([1], 0)] * 7 + [([2], 0)] * 4 + [([2], 0.5)] * 3 + [([1, 2], 0.5)]:
            for index, parameter in enumerate(parameters):
                parameter.grad = torch.ones_like(parameter) if index in used else None
            optimizer.param_groups[0]["weight_decay"] = weight_decay
            begin = ctx.clock.now()
            step(optimizer)
            times.append(ctx.clock.now() - begin)
        return times

    return SimulatedEngine(Roofline()).run(main, CLUSTER, workers=1).results[0]


@pytest.mark.parametrize(
    ("kind", "options"), [(torch.optim.SGD, {"momentum": 0.5}), (torch.optim.RAdam, {}), (torch.optim.Adam, {})]
)
def test_reused_costs_equal_those_of_a_plain_step(kind, options):
    expected = simulated_step_times(kind.step, kind, **options)
    assert min(expected) > 0
    assert simulated_step_times(step_optimizer, kind, **options) == pytest.approx(expected)


def test_step_on_the_host_is_charged_for_the_updated_weights_and_their_state(monkeypatch):
    costs = []
    monkeypatch.setattr(backward, "add_simulated_op_time", costs.append)
    used = nn.Parameter(torch.ones(8))
    optimizer = torch.optim.Adam([used, nn.Parameter(torch.ones(100))], lr=0.25)
    step_optimizer_on_host(optimizer)
    used.grad = torch.ones(8)
    step_optimizer_on_host(optimizer)
    assert used.tolist() == pytest.approx([0.75] * 8)
    assert costs == [host_optimizer_step_cost(32, 2)]
