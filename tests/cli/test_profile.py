"""Tests of option validation and trace import in `geartrain calibrate --profile`."""

import json

import pytest

from geartrain.common.op_cost import OpCost
from geartrain.simulator.compute.parser import parse_compute
from tests.cli.calls import named_options, rejection, run_cli
from tests.simulator.calibration.test_trace_import import DEVICE, GPU_EVENTS


@pytest.fixture
def trace(tmp_path):
    path = tmp_path / "trace.json"
    path.write_text(json.dumps({"traceEvents": GPU_EVENTS}))
    return path


def test_a_trace_becomes_a_profile(tmp_path, trace, capsys):
    out = tmp_path / "traced.json"
    code, text, _ = run_cli(capsys, "calibrate", "--profile", out, "--trace", trace, "--device", "h100-sxm5", "--json")
    assert code == 0
    printed = json.loads(text)
    assert printed["name"] == "traced" and printed["queued"]
    model = parse_compute(f"profile:{out}")
    # The trace's only add moves 3 KiB in 12 us. Host overheads: 20 us between ops, 10 us before launch, 4 us to launch.
    launch = model.launches(OpCost("aten.add.Tensor", 256.0, 3072.0, key=("aten.add.Tensor", (), ())), DEVICE)[0]
    assert (launch.host, launch.device) == (pytest.approx(34e-6), pytest.approx(12e-6))
    again = run_cli(capsys, "calibrate", "--profile", out, "--trace", trace, "--device", "h100-sxm5")
    assert again[0] == 2 and "--overwrite" in again[2]


@pytest.mark.parametrize(
    ("args", "options"),
    [
        ("--profile here.json --workers 2 --out x.toml", ["workers", "out"]),
        ("--profile here.toml", ["profile"]),
        ("--trace trace.json", ["trace"]),
        ("--profile here.json --trace trace.json", ["trace", "device"]),
        ("--profile here.json --trace t.json --device t4 --quick", ["quick", "trace"]),
    ],
)
def test_invalid_options_are_rejected(args, options, workdir):
    assert named_options(rejection("calibrate", *args.split())) == options
    assert list(workdir.iterdir()) == []
