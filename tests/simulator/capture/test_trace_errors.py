"""Tests of the error messages for models that cannot be traced."""

import pytest
import torch
from torch import nn

from geartrain.common.errors import TaskError
from geartrain.simulator.capture.trace_errors import explain_trace_errors
from geartrain.simulator.models.tracing.traceable_model import Model, trace_model
from geartrain.simulator.models.workload_options import WorkloadOptions
from tests.tracing import trace_workload


class BranchesOnValues(nn.Linear):
    def forward(self, x):
        if x.sum() > 0:
            x = x * 2
        return super().forward(x)


class CallsItem(nn.Linear):
    def forward(self, x):
        factor = x.mean().item()
        return super().forward(x) * factor


class ToNumpy(nn.Linear):
    def forward(self, x):
        return super().forward(torch.tensor(x.numpy() * 2))


class BooleanIndexing(nn.Linear):
    def forward(self, x):
        positive = x[x > 0]
        return super().forward(x) + positive.mean()


class CreatesCpuTensor(nn.Linear):
    def forward(self, x):
        return super().forward(x) + torch.ones(2, device="cpu")


class ShapeMismatch(nn.Linear):
    def forward(self, x):
        return super().forward(x) @ x


class NestedBranch(nn.Module):
    """A wrapper whose tracing error must name the line in its submodule."""

    def __init__(self, *sizes):
        super().__init__()
        self.part = BranchesOnValues(*sizes)

    def forward(self, x):
        return self.part(x)


def trace_error_reason(kind):
    with pytest.raises(TaskError) as caught:
        trace_workload(kind(4, 2), [torch.empty(1, 4)], lambda out: out.sum(), name="mine", source="-")
    place, _, reason = str(caught.value).partition(": ")
    file, _, line = place.partition(":")
    assert file == "test_trace_errors.py"
    with open(__file__, encoding="utf-8") as source:
        assert source.read().splitlines()[int(line) - 1].strip() in reason
    return reason


@pytest.mark.parametrize("kind", [BranchesOnValues, NestedBranch])
def test_data_dependent_branch_suggests_torch_where(kind):
    assert trace_error_reason(kind) == (
        '"if x.sum() > 0:" branches on the values of a tensor, but tracing uses meta tensors; '
        "use torch.where, or select the branch with an option"
    )


@pytest.mark.parametrize(
    ("kind", "line", "reason"),
    [
        (CallsItem, "factor = x.mean().item()", "reads a number from a tensor"),
        (ToNumpy, "return super().forward(torch.tensor(x.numpy() * 2))", "reads a number from a tensor"),
        (BooleanIndexing, "positive = x[x > 0]", "has a result whose size depends on the values of a tensor"),
        (ShapeMismatch, "return super().forward(x) @ x", "fails on meta tensors: RuntimeError: "),
    ],
)
def test_error_quotes_offending_line_and_reason(kind, line, reason):
    assert trace_error_reason(kind).startswith(f'"{line}" {reason}')


def test_cpu_tensor_created_in_forward_is_traceable():
    """Position ids from `torch.arange` without a device work in real CPU runs, so they must trace."""
    assert trace_workload(
        CreatesCpuTensor(4, 2), [torch.empty(1, 4)], lambda out: out.sum(), name="mine", source="-"
    ).layers


def test_error_in_user_loss_names_its_line():
    with pytest.raises(TaskError, match=r'test_trace_errors.py:\d+: ".*loss.*" reads a number from a tensor'):
        trace_workload(nn.Linear(4, 2), [torch.empty(1, 4)], lambda loss: float(loss.sum()), name="mine", source="-")


def test_error_without_user_frame_names_the_model():
    model = Model(module=nn.Linear(4, 2), inputs=[torch.empty(1, 3)], loss=torch.sum)
    with pytest.raises(TaskError, match=r"^mine: it fails on meta tensors: RuntimeError: "):
        trace_model(model, WorkloadOptions(), name="mine", source="chosen")


def test_geartrain_errors_pass_through_unchanged():
    with pytest.raises(TaskError, match=r"^as it is$"), explain_trace_errors("mine"):
        raise TaskError("as it is")


@pytest.mark.parametrize("overflows", [lambda x: not x.isfinite().all(), lambda x: x.isinf().any() or x.isnan().any()])
def test_a_traced_step_does_not_overflow(overflows):
    class Guarded(nn.Linear):
        def forward(self, x):
            assert not overflows(x)
            return super().forward(x)

    workload = trace_workload(Guarded(4, 2), [torch.empty(1, 4)], lambda out: out.sum(), name="mine", source="-")
    assert workload.num_parameters == 10
