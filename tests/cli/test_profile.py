"""Tests of option validation and trace import in `geartrain calibrate --profile`."""

import json

import pytest

from geartrain.cli.main import main
from geartrain.perf.compute.models import OpCost
from geartrain.perf.compute.parser import parse_compute
from tests.calibration.test_trace_import import DEVICE, GPU_EVENTS


def run(capsys, *args):
    """Run `geartrain calibrate` and return the exit code, stdout and stderr."""
    with pytest.raises(SystemExit) as done:
        main(["calibrate", *map(str, args)])
    out, err = capsys.readouterr()
    return done.value.code or 0, out, " ".join(err.split())


@pytest.fixture
def trace(tmp_path):
    path = tmp_path / "trace.json"
    path.write_text(json.dumps({"traceEvents": GPU_EVENTS}))
    return path


def test_a_trace_becomes_a_profile(tmp_path, trace, capsys):
    out = tmp_path / "traced.json"
    code, text, _ = run(capsys, "--profile", out, "--trace", trace, "--device", "h100-sxm5", "--json")
    assert code == 0
    told = json.loads(text)
    assert told["name"] == "traced" and told["queued"]
    model = parse_compute(f"profile:{out}")
    # The trace's only add moves 3 KiB in 12 us. Host overheads: 20 us between ops, 10 us before launch, 4 us to launch.
    launch = model.launches(OpCost("aten.add.Tensor", 256.0, 3072.0, key=("aten.add.Tensor", (), ())), DEVICE)[0]
    assert (launch.host, launch.device) == (pytest.approx(34e-6), pytest.approx(12e-6))
    again = run(capsys, "--profile", out, "--trace", trace, "--device", "h100-sxm5")
    assert again[0] == 2 and "--overwrite" in again[2]


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (["--profile", "here.json", "--workers", "2", "--out", "x.toml"], "leave out --workers, --out"),
        (["--profile", "here.toml"], "ends in .json"),
        (["--trace", "trace.json"], "give --profile FILE.json"),
        (["--task", "digits"], "give --profile FILE.json"),
        (["--profile", "here.json", "--batch", "8"], "give --task, too"),
        (
            ["--profile", "here.json", "--task", "digits", "--trace", "t.json", "--device", "t4"],
            "give one of them",
        ),
        (["--profile", "here.json", "--trace", "trace.json"], "--trace and --device need each other"),
    ],
)
def test_invalid_options_are_rejected(args, message, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    code, text, told = run(capsys, *args)
    assert code == 2 and text == "" and message in told
