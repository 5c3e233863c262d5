"""Tests of compute models, their string forms and step times."""

import json

import pytest

from geartrain.common.errors import ConfigurationError, UnitError, UnknownNameError
from geartrain.common.op_cost import OpCost
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.compute.models import (
    ConstantCompute,
    MeasuredCompute,
    Roofline,
    optimizer_step_op_cost,
    step_times,
)
from geartrain.simulator.compute.op_table import OpTimingEntry, TimingTable
from geartrain.simulator.compute.parser import parse_compute
from geartrain.simulator.workload.spec import Layer, ParameterSpec, Workload

DEVICE = Device(
    name="by hand",
    flops={"fp32": 100.0, "fp16": 400.0},
    memory=1000,
    memory_bandwidth=10.0,
    launch_overhead=0.5,
    source="chosen",
)
TABLE = TimingTable(
    host="here",
    date="2030-01-02",
    num_threads=1,
    description="by hand",
    entries={
        ("aten.mm.default", ((2, 3), (3, 4), (2, 4)), ("float32",) * 3): OpTimingEntry(
            seconds=2.0, flop=48.0, nbytes=104.0
        ),
        ("aten.relu.default", ((4,), (4,)), ("float32",) * 2): OpTimingEntry(seconds=1.0, flop=4.0, nbytes=32.0),
    },
)


@pytest.mark.parametrize(
    ("work", "seconds"),
    [
        (OpCost("compute-bound", flop=200.0, nbytes=10.0), 0.5 + 2.0),
        (OpCost("memory-bound", flop=100.0, nbytes=30.0), 0.5 + 3.0),
        (OpCost("half precision", flop=200.0, nbytes=0.0, dtype="fp16"), 0.5 + 0.5),
        (OpCost("three kernels", flop=0.0, nbytes=10.0, num_kernels=3), 1.5 + 1.0),
        (OpCost("nothing", flop=0.0, nbytes=0.0, num_kernels=0), 0.0),
    ],
    ids=lambda value: getattr(value, "name", None),
)
def test_roofline_matches_hand_calculation(work, seconds):
    assert Roofline().seconds(work, DEVICE) == seconds


def test_efficiency_slows_arithmetic_only():
    assert Roofline(0.5).seconds(OpCost("mm", flop=200.0, nbytes=10.0), DEVICE) == 0.5 + 4.0
    assert Roofline(0.5).seconds(OpCost("copy", flop=0.0, nbytes=10.0), DEVICE) == 0.5 + 1.0


def test_unlisted_dtype_uses_fp32_rate_and_warns_once():
    work = OpCost("mm", flop=200.0, nbytes=0.0, dtype="fp8")
    with pytest.warns(UserWarning, match="'by hand' .*fp8"):
        assert Roofline().seconds(work, DEVICE) == 0.5 + 2.0
    assert Roofline().seconds(work, DEVICE) == 0.5 + 2.0  # a second warning would be an error here


def test_constant_counts_kernels():
    assert ConstantCompute(2.0).seconds(OpCost("mm", flop=1e9, nbytes=1e9, num_kernels=3), DEVICE) == 6.0


@pytest.mark.parametrize("text", ["roofline", "roofline:efficiency=0.5", "constant:10 us"])
def test_compute_model_string_round_trips(text):
    assert str(parse_compute(text)) == text


@pytest.mark.parametrize(
    ("text", "error", "message"),
    [
        ("rofline", UnknownNameError, "did you mean 'roofline'"),
        ("constant", UnknownNameError, "constant:10 us"),
        ("constant:10", UnitError, "has no unit"),
        ("roofline:efficency=1", ConfigurationError, "efficiency=0.5"),
        ("roofline:efficiency=2", ConfigurationError, "fraction"),
        ("measured", ConfigurationError, "profile:NAME"),
    ],
)
def test_invalid_compute_model_string_raises(text, error, message, workdir):
    with pytest.raises(error, match=message):
        parse_compute(text)


def test_measured_model_uses_table_from_callback():
    assert parse_compute("measured", lambda: TABLE) == MeasuredCompute(TABLE)


def test_table_round_trip():
    assert TimingTable.from_dict(TABLE.to_dict()) == TABLE
    model = MeasuredCompute(TABLE)
    key = next(iter(TABLE.entries))
    assert model.seconds(OpCost("aten.mm.default", flop=48.0, nbytes=104.0, key=key), DEVICE) == 2.0
    assert len(model.report()) == 1


@pytest.mark.parametrize("text", ["[]", "{}", '{"format": "geartrain times 1", "entries": [{}]}'])
def test_invalid_table_file_raises(text, workdir):
    with pytest.raises(ConfigurationError, match="table of times"):
        TimingTable.from_dict(json.loads(text))


def test_unmeasured_operator_is_estimated_by_class_and_reported():
    # Best rates of the table: 24 FLOP/s, 52 B/s; the shortest time stands for the launch: 1 s.
    model = MeasuredCompute(TABLE)
    product = OpCost("aten.mm.default", flop=96.0, nbytes=104.0, key=("aten.mm.default", ((4, 3),), ("float32",)))
    scale = 2.0 / (1.0 + max(48 / 24, 104 / 52))
    assert model.seconds(product, DEVICE) == model.seconds(product, DEVICE) == pytest.approx(scale * (1.0 + 96 / 24))
    convolution = OpCost("aten.convolution.default", flop=200.0, nbytes=0.0)
    assert model.seconds(convolution, DEVICE) == Roofline().seconds(convolution, DEVICE)
    assert "2 operations" in model.report()[1]


def test_step_times_match_hand_calculation():
    layer = Layer(
        name="fc",
        parameters=(ParameterSpec("weight", (5, 2), 0),),
        forward_flop=100.0,
        backward_flop=200.0,
        forward_fixed_flop=50.0,
        backward_fixed_bytes=1000.0,
    )
    workload = Workload(name="one layer", source="chosen", layers=(layer,))
    times = step_times(workload, DEVICE, samples=2)
    assert times.forward == (0.5 + 2.5,)
    assert times.backward == (1.0 + 100.0,)
    assert times.update == 1.5 + 8 * 40 / 10
    assert times.total == 3.0 + 101.0 + 33.5
    assert optimizer_step_op_cost(workload, 5).nbytes == optimizer_step_op_cost(workload).nbytes / 2
