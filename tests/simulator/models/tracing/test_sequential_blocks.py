"""Tests of the detection and validation of a task's chain of blocks."""

import pytest
import torch
from torch import nn

import geartrain as gt
from geartrain.common.errors import TaskError
from geartrain.simulator.models.tracing.meta_device import copy_to_meta
from geartrain.simulator.models.tracing.sequential_blocks import sequential_blocks
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.simulator.workload.pipeline_chunks import with_sequential_blocks
from geartrain.tasks.registry import get_task
from tests.conformance.tasks import CurveFitTask, IntegerGradTask, SequentialIntegerGradTask


@pytest.mark.parametrize("name", ["digits", "characters", "packages-text"])
def test_builtin_task_split_points_form_chains(name):
    task = get_task(name)
    workload = task_workload(task)
    assert [part.modules for part in workload.blocks] == [(cut,) for cut in task.split_points()]
    homes = [
        [part.contains(parameter.name) for part in workload.blocks].count(True) for parameter in workload.parameters
    ]
    assert set(homes) == {1}


def test_blocks_record_output_shape_and_dtype():
    parts = task_workload(get_task("digits")).blocks
    assert [(part.shape, part.dtype) for part in parts[:2]] == [((16, 8, 8), "float32"), ((32, 4, 4), "float32")]
    assert parts[0].numel == 1024 and parts[0].element_size == 4
    assert task_workload(IntegerGradTask()).blocks == ()


def test_blocks_record_tied_parameters():
    workload = task_workload(SequentialIntegerGradTask(awkward=True))
    assert [part.modules for part in with_sequential_blocks(workload).blocks if part.tied_parameters] == [
        ("1",),
        ("4",),
    ]


class CustomSplitTask(CurveFitTask):
    """A task with the given split points and model, for building invalid chains."""

    def __init__(self, cuts, model):
        super().__init__()
        object.__setattr__(self, "made", (cuts, model))

    def split_points(self):
        return self.made[0]

    def build_model(self, seed):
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
        (("0", "2"), lambda: CurveFitTask().build_model(0)),
        (("1", "0", "2"), lambda: CurveFitTask().build_model(0)),
        (("0", "1"), lambda: CurveFitTask().build_model(0)),
        (("first", "second", "last"), Residual),
    ],
)
def test_incomplete_split_points_raise(cuts, model):
    with pytest.raises(TaskError, match="do not form a chain"):
        task_workload(CustomSplitTask(cuts, model))


class InPlace(nn.Sequential):
    """Doubles the output of its first module in place."""

    def forward(self, x):
        x = self[0](x)
        x *= 2
        return self[1](x)


def test_in_place_operator_between_modules_breaks_chain():
    inputs = torch.zeros(2, 3, device="meta")
    assert (
        len(
            sequential_blocks(
                CustomSplitTask(None, None), copy_to_meta(nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 2))), inputs
            )
        )
        == 2
    )
    assert not sequential_blocks(
        CustomSplitTask(None, None), copy_to_meta(InPlace(nn.Linear(3, 3), nn.Linear(3, 2))), inputs
    )


def test_no_stage_ends_before_the_first_layer_with_parameters():
    task = gt.Task(
        model=lambda: nn.Sequential(nn.Flatten(), nn.Linear(64, 512), nn.ReLU(), nn.Linear(512, 512)),
        train_data=torch.utils.data.TensorDataset(torch.ones(128, 8, 8), torch.zeros(128, dtype=torch.long)),
        loss=lambda model, batch: nn.functional.cross_entropy(model(batch[0]), batch[1]),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), 0.1),
    )
    assert [block.has_single_output for block in task_workload(task).blocks] == [False, True, True, True]
    assert gt.train(task, strategy="gear", workers=4, steps=1, engine="simulated", cluster="ethernet-1g").steps == 1
