"""Tests of `geartrain plan`, including running the plans that it prints."""

import json
import re
import shlex

import pytest

from geartrain.cli.main import main
from geartrain.common.errors import (
    ConfigurationError,
    UnknownNameError,
)
from tests.cli.calls import assert_rejected
from tests.printed_text import unwrapped


def run(words, capsys):
    """Run the CLI and return the exit code and captured output."""
    try:
        main(words)
        code = 0
    except SystemExit as end:
        code = int(end.code or 0)
    return code, capsys.readouterr()


@pytest.mark.extended
def test_saved_plan_runs_unchanged(tmp_path, capsys):
    given = ["plan", "--task", "digits", "--cluster", "ethernet-100g", "--workers", "2", "--batch", "1024"]
    code, output = run([*given, "--out", str(tmp_path / "plan"), "--json"], capsys)
    assert code == 0
    found = json.loads(output.out)
    assert found["task"] == "digits"
    assert found["simulated"]["step_time"] == pytest.approx(found["step_time"])
    assert set(path.name for path in (tmp_path / "plan").iterdir()) >= {"plan.html", "plan.json"}

    command = found["command"]
    code, output = run([*shlex.split(command)[1:], "--steps", "3", "--json"], capsys)
    assert code == 0
    (ran,) = json.loads(output.out)["runs"]
    assert (ran["strategy"], ran["workers"], ran["steps"]) == (found["strategy"], found["ranks"], 3)
    assert ran["final_loss"] > 0


@pytest.mark.extended
def test_explanation_ends_with_the_command(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "160")
    code, output = run(["plan", "--task", "digits", "--cluster", "ethernet-1g", "--workers", "2", "--details"], capsys)
    assert code == 0
    workers = re.match(r"About .*? on ethernet-1g with (\d) worker", unwrapped(output.out))[1]
    strategy = re.search(r"^Layout +(\S+)", output.out, re.MULTILINE)[1]
    command = f"geartrain compare --task digits --cluster ethernet-1g --workers {workers} --batch 64"
    assert f"{command} --strategies {strategy}" in unwrapped(output.out.replace("\\\n", ""))


@pytest.mark.parametrize(
    ("args", "error_type", "named"),
    [
        (["--task", "digits", "--min-efficiency", "1.2"], ConfigurationError, ["min_efficiency"]),
        (["--task", "digits", "--workers", "0"], ConfigurationError, ["workers"]),
        (["--task", "digits", "--workers", "8", "--batch", "4"], ConfigurationError, ["batch"]),
        (["--task", "digits", "--tokens", "many"], ConfigurationError, "many"),
        (["--task", "digits", "--tokens", "1B"], ConfigurationError, ["tokens", "examples"]),
        (["--task", "digits", "--max-time", "1h"], ConfigurationError, ["max_time", "tokens", "examples", "data"]),
        (["--task", "digits", "--gpu", "h100", "--cluster", "local"], ConfigurationError, ["gpu", "cluster"]),
        (["--task", "digits", "--gpu", "h100,a100", "--price", "2"], ConfigurationError, "h100=2"),
        (["--task", "digits", "--gpu", "h100", "--price", "a100=2"], ConfigurationError, ["price", "gpu"]),
        (["--task", "digits", "--gpu", "h100", "--price", "nan"], ConfigurationError, "nan"),
        (["--task", "digits", "--emit", "deepsped"], UnknownNameError, "'deepspeed'?"),
        (["--workers", "2"], ConfigurationError, ["task", "workload"]),
    ],
)
def test_invalid_request_is_rejected(args, error_type, named):
    assert_rejected(["plan", *args], error_type, named)


def test_options_of_a_single_plan_are_rejected_for_several_workloads():
    args = ["plan", "--workload", "gpt2", "--workload", "alexnet", "--price", "2", "--details"]
    assert_rejected(args, ConfigurationError, ["price", "details"])
