"""Tests for timing the operations of real training steps."""

import itertools
import time

import pytest

from geartrain.common.errors import TaskError
from geartrain.common.op_cost import OpCost
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.compute.models import MeasuredCompute
from geartrain.simulator.compute.op_table import TimingTable
from geartrain.simulator.runs.op_timing import _build_timing_entries, measure_op_timing_table, time_call
from geartrain.tasks.digits import Digits


def test_measured_table_round_trips():
    table = measure_op_timing_table(Digits(), [8, 16], repeats=2)
    assert table.num_threads == 1
    shapes = {key[1][0] for key in table.entries if key[0] == "aten.convolution.default"}
    assert shapes == {(8, 1, 8, 8), (8, 16, 8, 8), (16, 1, 8, 8), (16, 16, 8, 8)}
    assert all(entry.seconds > 0 for entry in table.entries.values())
    assert TimingTable.from_dict(table.to_dict()) == table


def test_corrected_op_times_sum_to_step_time():
    works = [OpCost(name, flop=1.0, nbytes=4.0, key=(name, (), ())) for name in ("a", "b")]
    times = [(works[0], 1.0), (works[1], 3.0), (works[0], 1.0), (works[1], 5.0)]  # two steps
    entries = _build_timing_entries(times, step_time=7.0, repeats=2)
    assert [entry.seconds for entry in entries.values()] == [2.0, 5.0]
    model = MeasuredCompute(TimingTable("here", "today", 1, "by hand", entries))
    device = Device(name="any", flops={"fp32": 1.0}, memory=1, memory_bandwidth=1.0, source="chosen")
    assert sum(model.seconds(work, device) for work in works) == 7.0


def test_empty_batch_sizes_raises():
    with pytest.raises(TaskError, match="batch size"):
        measure_op_timing_table(Digits(), [])


def test_time_that_other_programs_take_is_not_counted(monkeypatch):
    hours = itertools.count(step=3600.0)
    monkeypatch.setattr(time, "perf_counter", lambda: next(hours))
    table = measure_op_timing_table(Digits(), [2], repeats=1)
    assert max(entry.seconds for entry in table.entries.values()) < 60


def test_time_off_the_core_is_not_counted():
    assert time_call(lambda: time.sleep(0.2)) < 0.1
