"""The parts of a task's model: found on the meta device, and refused where they are no chain."""

import pytest
import torch
from torch import nn

from geartrain.common.errors import TaskError
from geartrain.models.tasks import get_task
from geartrain.models.tracing.meta_device import on_meta
from geartrain.models.tracing.sequential import parts_of
from geartrain.models.tracing.tracer import task_workload
from geartrain.perf.workload.stages import chain
from tests.conformance.tasks import Chain, Curve, Golden


@pytest.mark.parametrize("name", ["digits", "characters", "packages-text"])
def test_cuts_of_the_tasks_are_chains(name):
    task = get_task(name)
    workload = task_workload(task)
    assert [part.modules for part in workload.parts] == [(cut,) for cut in task.cuts()]
    homes = [[part.holds(parameter.name) for part in workload.parts].count(True) for parameter in workload.parameters]
    assert set(homes) == {1}


def test_what_parts_hand_on():
    parts = task_workload(get_task("digits")).parts
    assert [(part.shape, part.dtype) for part in parts[:2]] == [((16, 8, 8), "float32"), ((32, 4, 4), "float32")]
    assert parts[0].numel == 1024 and parts[0].element_size == 4
    assert task_workload(Golden()).parts == ()


def test_modules_that_share_a_parameter_are_one_part_with_all_between_them_where_none_may_be_shared():
    workload = task_workload(Chain(awkward=True))
    assert [part.modules for part in chain(workload).parts] == [("0",), ("1", "2", "3", "4"), ("5",)]
    assert [part.modules for part in chain(workload, ties=True).parts if part.shared] == [("1",), ("4",)]


class Odd(Curve):
    """A chain with one thing wrong."""

    def __init__(self, cuts, model):
        super().__init__()
        object.__setattr__(self, "made", (cuts, model))

    def cuts(self):
        return self.made[0]

    def model(self, seed):
        return self.made[1]()


class Residual(nn.Module):
    """Adds the input of its first layer to what the second one returns."""

    def __init__(self):
        super().__init__()
        self.first, self.second, self.last = nn.Linear(3, 3), nn.Tanh(), nn.Linear(3, 2)

    def forward(self, x):
        return self.last(self.second(self.first(x)) + x)


@pytest.mark.parametrize(
    ("cuts", "model"),
    [
        (("0", "2"), lambda: Curve().model(0)),
        (("1", "0", "2"), lambda: Curve().model(0)),
        (("0", "1"), lambda: Curve().model(0)),
        (("first", "second", "last"), Residual),
    ],
)
def test_cuts_that_leave_something_out_are_refused(cuts, model):
    with pytest.raises(TaskError, match="are no chain"):
        task_workload(Odd(cuts, model))


class InPlace(nn.Sequential):
    """Doubles in place what its first module returned."""

    def forward(self, x):
        x = self[0](x)
        x *= 2
        return self[1](x)


def test_an_operation_in_place_between_modules_is_no_chain():
    inputs = torch.zeros(2, 3, device="meta")
    assert len(parts_of(Odd(None, None), on_meta(nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 2))), inputs)) == 2
    assert not parts_of(Odd(None, None), on_meta(InPlace(nn.Linear(3, 3), nn.Linear(3, 2))), inputs)
