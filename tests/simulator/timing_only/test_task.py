"""Tests of the proxy model's parameters, charged costs and gradient order."""

import pytest
import torch
from torch import nn

from geartrain.common import compute_accounting
from geartrain.common.errors import TaskError
from geartrain.common.torch_compat import DispatchMode
from geartrain.simulator.capture.op_cost import ZERO_COST, OpCostCache
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.compute.models import DEFAULT_COMPUTE, step_times
from geartrain.simulator.models.workloads import get_workload
from geartrain.simulator.timing_only.task import TimingOnlyTask
from geartrain.simulator.workload.spec import UNUSED_PARAMS_LAYER, Layer, ParameterSpec, Workload
from tests.tracing import trace_workload

WORKLOAD = Workload(
    name="three layers",
    source="chosen",
    layers=(
        Layer(name="scale", forward_flop=1.0, backward_flop=10.0),
        Layer(name="b.fc", parameters=(ParameterSpec("b.fc.weight", (3, 2), 2), ParameterSpec("b.fc.bias", (3,), 3))),
        Layer(name="relu", forward_flop=2.0, backward_flop=20.0),
        Layer(name="a", parameters=(ParameterSpec("a.weight", (4,), 1),), forward_flop=3.0, backward_fixed_flop=30.0),
        Layer(
            name=UNUSED_PARAMS_LAYER, parameters=(ParameterSpec("c", (5,), 0),), num_kernels=0, num_backward_kernels=0
        ),
    ),
)


class OpRecorder(DispatchMode):
    def __init__(self):
        super().__init__()
        self.costs = OpCostCache()
        self.works = []

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        out = func(*args, **(kwargs or {}))
        if (work := self.costs(func, args, kwargs, out)) is not ZERO_COST:
            self.works.append(work)
        return out


class RecordingAccount:
    """A compute account that appends all charged costs to a list."""

    def __init__(self, events):
        self.add_op_time = events.append
        self.add_op_times = lambda works: events.extend(works.items)


def events_of_a_step(task, num_workers=1, batch=8):
    """Return the second step's charges and gradients in order, and any operators that really ran."""
    events = []
    model = task.build_model(0)
    optimizer = task.build_optimizer(model)
    batches = task.batches(0, num_workers, batch, 0)
    for name, p in model.named_parameters():
        p.register_post_accumulate_grad_hook(lambda p, name=name: events.append(name))
    compute_accounting.set_op_time_accumulator(RecordingAccount(events))
    try:
        for _ in range(2):
            events.clear()
            optimizer.zero_grad()
            with OpRecorder() as seen:
                task.batch_loss(model, batches.take()).backward()
                optimizer.step()
    finally:
        compute_accounting.set_op_time_accumulator(None)
    return events, seen.works


def test_proxy_parameters_match_workload():
    model = TimingOnlyTask(WORKLOAD).build_model(0)
    assert [name for name, _ in model.named_parameters()] == [p.name for p in WORKLOAD.parameters]
    assert [tuple(p.shape) for p in model.parameters()] == [p.shape for p in WORKLOAD.parameters]
    assert all(p.device.type == "meta" for p in model.parameters())


def test_impossible_parameter_order_raises():
    late = ParameterSpec("late", (1,), 1)
    layers = (Layer(name="a", parameters=(ParameterSpec("a.weight", (1,), 0), late)),)
    with pytest.raises(TaskError, match="'late'"):
        TimingOnlyTask(Workload(name="no module", source="chosen", layers=layers)).build_model(0)


def test_charges_and_gradients_come_in_order():
    events, operations = events_of_a_step(TimingOnlyTask(WORKLOAD))
    assert [event if isinstance(event, str) else event.name for event in events] == [
        *("scale forward", "b.fc forward", "relu forward", "a forward"),
        *("a backward", "a.weight", "relu backward", "b.fc backward", "b.fc.weight", "b.fc.bias", "scale backward"),
        "update",
    ]
    assert operations == []


def test_charged_step_time_matches_analytical_model():
    device = Device(
        name="d", flops={"fp32": 7.0}, memory=1, memory_bandwidth=3.0, launch_overhead=0.25, source="chosen"
    )
    events, _ = events_of_a_step(TimingOnlyTask(WORKLOAD), num_workers=3, batch=8)
    charged = sum(DEFAULT_COMPUTE.seconds(event, device) for event in events if not isinstance(event, str))
    # The parameter that takes no part has no gradient, so it is not updated.
    idle = 5 * (8 * 4) / 3.0 + device.launch_overhead
    assert charged == pytest.approx(step_times(WORKLOAD, device, samples=3).total - idle)


def test_proxy_optimizer_cost_matches_torch_sgd():
    workload = get_workload("resnet50")
    parameters = [nn.Parameter(torch.empty(p.shape, device="meta")) for p in workload.parameters]
    real = torch.optim.SGD(parameters, lr=0.1, momentum=0.9, foreach=True)
    for _ in range(2):
        for p in parameters:
            p.grad = torch.empty_like(p)
        with OpRecorder() as seen:
            real.step()
    events, _ = events_of_a_step(TimingOnlyTask(workload))
    assert events[-1].nbytes == sum(work.nbytes for work in seen.works)
    assert events[-1].flop == sum(work.flop for work in seen.works)
    assert events[-1].num_kernels == sum(work.num_kernels for work in seen.works)


def test_gradient_order_matches_real_model():
    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.last = nn.Linear(4, 1)
            self.unused = nn.Linear(1, 1)
            self.first = nn.Linear(4, 4)
            self.norm = nn.LayerNorm(4)

        def forward(self, x):
            return self.last(self.norm(torch.relu(self.first(x))) + x)

    model = Model()
    order = []
    for name, p in model.named_parameters():
        p.register_post_accumulate_grad_hook(lambda p, name=name: order.append(name.split(".")[0]))
    model(torch.zeros(3, 4)).sum().backward()
    workload = trace_workload(model, [torch.zeros(1, 4)], torch.sum, name="test", source="chosen")
    events, _ = events_of_a_step(TimingOnlyTask(workload))
    assert [event.split(".")[0] for event in events if isinstance(event, str)] == order


def test_gradients_accumulate_and_skip_frozen_parameters():
    model = TimingOnlyTask(WORKLOAD).build_model(0)
    model.get_parameter("a.weight").requires_grad_(False)
    for _ in range(2):
        model(torch.empty(2, 1, device="meta")).backward()
    assert model.get_parameter("a.weight").grad is None
    assert model.get_parameter("b.fc.weight").grad.shape == (3, 2)


def test_meta_batches_have_correct_sizes_and_weights():
    task = TimingOnlyTask(WORKLOAD)
    taken = [task.batches(rank, 3, 8, 0).take() for rank in range(3)]
    assert [(batch.num_samples, batch.weight) for batch in taken] == [(3, 3 / 8), (3, 3 / 8), (2, 2 / 8)]
    assert task.batches(0, 3, 8, 0).take(5).num_samples == 5
    assert task.evaluate(task.build_model(0)) == {}
    with pytest.raises(TaskError, match="less than one sample"):
        task.batches(0, 9, 8, 0)
