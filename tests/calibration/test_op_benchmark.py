"""Tests for recording a step's operations and benchmarking each in isolation."""

import pytest
import torch

from geartrain.calibration import op_benchmark
from geartrain.calibration.host_overheads import SmallOpsTask, measure_overheads
from geartrain.calibration.op_benchmark import (
    count_page_faults,
    measure_operations,
    measure_page_fault_time,
    time_call,
)
from geartrain.calibration.step_recorder import RecordedOp, RecordedStep, RecordedTensor, record_step
from geartrain.models.tasks.registry import get_task
from geartrain.perf.compute.models import OpCost
from geartrain.strategies import parse
from geartrain.training.trainer import Trainer


def record_task(task, batch=4, strategy="single", workers=1, numbers=False):
    training = Trainer(strategy=parse(strategy), task=task, steps=1, batch=batch)
    return record_step(training, workers, real_tensors=numbers)


def op_names(calls, phase):
    return [call.cost.name.split(".")[1] for call in calls if call.phase == phase]


@pytest.fixture(scope="module")
def small():
    return record_task(SmallOpsTask(blocks=0))


def test_operations_are_recorded_in_order_by_phase(small):
    """A 16 x 16 linear layer on 4 samples with cross entropy and momentum matches a handwritten list."""
    step = [call for call in small.ops if "_to_copy" not in call.cost.name]
    assert op_names(step, "forward") == ["addmm", "_log_softmax", "nll_loss_forward"]
    assert op_names(step, "backward") == ["nll_loss_backward", "_log_softmax_backward_data", "mm", "sum"]
    assert op_names(step, "update") == ["mul_", "add_", "add_"] * 2


def test_reuse_distance_is_bytes_since_last_access(small):
    """The momentum of the weight is multiplied, then added to: what lies between is the multiplication, 2 x 1 KiB."""
    update = [call for call in small.ops if call.phase == "update"]
    moved = sum(call.cost.nbytes for call in small.ops)
    assert update[1].args[0].reuse_distance == update[0].cost.nbytes == 2048
    # Since its last use, one full step has passed, minus the update's first two operations.
    assert update[0].args[0].reuse_distance == moved - update[0].cost.nbytes - update[1].cost.nbytes
    assert {call.args[0].shape for call in update} == {(16, 16), (16,)}


def test_allocations_and_frees_are_recorded(small):
    sizes = {call.cost.name.split(".")[1]: [nbytes for _, nbytes in call.memory_events if nbytes] for call in small.ops}
    assert sizes["addmm"] == [256] and sizes["mm"] == [1024] and sizes["mul_"] == []
    taken = [number for call in (*small.earlier_ops, *small.ops) for number, nbytes in call.memory_events if nbytes]
    given = [number for call in (*small.earlier_ops, *small.ops) for number, nbytes in call.memory_events if not nbytes]
    assert len(set(taken)) == len(taken) and set(given) < set(taken)
    assert count_page_faults(small)[-1] == 0  # an update in place takes no memory


@pytest.mark.parametrize(("name", "batch"), [("digits", 8), ("packages-text", 8)])
def test_every_operation_of_a_task_runs_by_itself(name, batch):
    found = record_task(get_task(name), batch, numbers=True)
    table = measure_operations([found], repeats=1, seconds=0.0)
    assert set(table.entries) == {call.cost.key for call in found.ops}
    assert "could not" not in table.description and all(entry.seconds > 0 for entry in table.entries.values())


def test_recording_includes_strategy_operations():
    alone = {call.cost.name for call in record_task(SmallOpsTask(blocks=0)).ops}
    together = {call.cost.name for call in record_task(SmallOpsTask(blocks=0), 8, "ddp", 2).ops}
    assert alone - together == set() and "aten.copy_.default" in together - alone


def test_failing_operation_is_skipped_and_reported():
    wrong = RecordedTensor((3, 4), (4, 1), torch.float32, 0.0)
    work = OpCost("aten.mm.default", 1.0, 1.0, key=("aten.mm.default", ((3, 4), (3, 4), (3, 4)), ("float32",) * 3))
    call = RecordedOp(torch.ops.aten.mm.default, [wrong, wrong], {}, work, 0.0)
    table = measure_operations([RecordedStep([], [call])])
    assert table.entries == {} and "isolation: aten.mm.default" in table.description


def test_pool_size_reproduces_reuse_distance(monkeypatch):
    """At 1 KiB per call, a reuse distance of 3 KiB needs four copies; the cache size caps the count."""
    monkeypatch.setattr(op_benchmark, "last_level_cache_bytes", lambda: 4096)
    assert [op_benchmark._num_tensor_copies(distance, 1024) for distance in (0, 1023, 3072, 1e9, float("inf"))] == [
        1,
        1,
        4,
        9,
        9,
    ]


def test_time_call_uses_given_clock():
    """The fake clock advances by one on every read."""
    ticks = iter(range(1000))
    shape = RecordedTensor((2,), (1,), torch.float32, 0.0)
    call = RecordedOp(torch.ops.aten.relu.default, [shape], {}, OpCost("relu", 2.0, 16.0), 0.0)
    assert time_call(call, repeats=5, seconds=1000.0, clock=lambda: float(next(ticks))) == [1.0] * 5


def test_page_fault_time_is_plausible():
    assert 1e-8 < measure_page_fault_time() < 1e-4


@pytest.mark.slow
@pytest.mark.multi
def test_measured_overheads_are_plausible():
    over = measure_overheads()
    assert 0 <= over.between < 1e-3 and set(over.inside) == {"step"}
    assert all(0 <= seconds < 1e-2 for seconds in over.before.values())
    assert over.before["aten.convolution_backward.default"] == over.before["aten.mm.default"]
