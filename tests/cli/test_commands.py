import json
from importlib import resources

import pytest

from geartrain import __version__
from geartrain.common.errors import (
    ClusterError,
    ConfigurationError,
    DeadlockError,
    StrategyError,
    TaskError,
    UnknownNameError,
)
from geartrain.compare import compare
from tests.cli.calls import assert_rejected, run_cli
from tests.compare.fakes import FakeEngine, grid
from tests.printed_text import unwrapped

BASE = ["compare", "--task", "digits"]


def test_version(capsys):
    assert run_cli(capsys, "--version")[:2] == (0, f"geartrain {__version__}\n")


@pytest.mark.parametrize(
    ("args", "error_type", "named"),
    [
        (["compare"], ConfigurationError, ["task", "workload"]),
        ([*BASE, "--workload", "resnet50"], ConfigurationError, ["task", "workload"]),
        (["compare", "--task", "digitz"], UnknownNameError, "'digitz'"),
        (["compare", "--task", "resnet50"], ConfigurationError, ["workload", "task"]),
        (["compare", "--workload", "digits"], UnknownNameError, "'digits'"),
        ([*BASE, "--strategies", "rink"], UnknownNameError, "'rink'"),
        ([*BASE, "--strategies", "peer_to_peer:sort=sharded"], UnknownNameError, "'sort'"),
        ([*BASE, "--strategies", "ddp:bucket_size=25"], StrategyError, "'25'"),
        ([*BASE, "--cluster", "ethernet-9g"], UnknownNameError, "'ethernet-9g'"),
        ([*BASE, "--cluster", "none.toml"], ClusterError, "'none.toml'"),
        ([*BASE, "--workers", "2,four"], ConfigurationError, ["workers"]),
        ([*BASE, "--workers", "0"], ConfigurationError, ["workers"]),
        ([*BASE, "--engine", "reel"], UnknownNameError, "'reel'"),
        ([*BASE, "--engine", "real", "--cluster", "ethernet-1g"], ConfigurationError, ["engine", "cluster"]),
        ([*BASE, "--engine", "real", "--compute", "roofline"], ConfigurationError, ["compute", "engine"]),
        (["compare", "--workload", "resnet50", "--engine", "real"], ConfigurationError, ["workload", "engine", "task"]),
        ([*BASE, "--batch", "3", "--workers", "4"], TaskError, "4 workers"),
        ([*BASE, "--steps", "0"], ConfigurationError, ["steps"]),
        ([*BASE, "--out", __file__], TaskError, ["out"]),
        ([*BASE, "--cluster", "ethernet-1g", "--compute", "guess"], UnknownNameError, "'guess'"),
        ([*BASE, "--batch", "5000"], TaskError, "5000"),
        ([*BASE, "--out", "/proc/none"], TaskError, ["out"]),
        ([*BASE, "--checkpoint-every", "5"], ConfigurationError, ["checkpoint_every", "out"]),
        ([*BASE, "--evaluate-every", "-1"], ConfigurationError, ["evaluate_every"]),
        ([*BASE, "--count-evaluation"], ConfigurationError, ["count_evaluation", "target_metric", "evaluate_every"]),
        ([*BASE, "--jobs", "0"], ConfigurationError, ["jobs"]),
        ([*BASE, "--engine", "real", "--jobs", "2"], ConfigurationError, ["jobs"]),
        (
            ["compare", "--workload", "resnet50", "--target-loss", "1"],
            ConfigurationError,
            ["checkpoint_every", "target_loss", "target_metric", "evaluate_every"],
        ),
        (["compare", "--resume", "none"], ConfigurationError, "grid.json"),
    ],
)
def test_invalid_comparison_is_rejected(args, error_type, named):
    assert_rejected(args, error_type, named)


def test_user_error_prints_one_message_with_flags(capsys):
    code, out, err = run_cli(capsys, *BASE, "--count-evaluation")
    assert (code, out) == (2, "")
    assert unwrapped(err) == "--count-evaluation has no effect without --target-metric or --evaluate-every"


def test_too_few_devices_are_rejected(capsys, workdir):
    preset = resources.files("geartrain.simulator.cluster") / "presets" / "ethernet-1g.toml"
    (workdir / "two.toml").write_text(preset.read_text().replace('count = "any"', "count = 2"))
    code, out, err = run_cli(capsys, *BASE, "--cluster", "two.toml", "--workers", "2,3", "--strategies", "ddp")
    assert code == 2 and "3 workers need 3 devices" in unwrapped(err) and out == ""


@pytest.mark.parametrize(("args", "code"), [(["--nonsense"], 2), (["compare", "--nonsense"], 2), (["nonsense"], 2)])
def test_unknown_commands_and_flags_are_rejected(args, code, capsys):
    exit_code, _, err = run_cli(capsys, *args)
    assert exit_code == code and "No such" in err


@pytest.fixture
def faked(monkeypatch):
    """Make `compare` run a fake grid, and return its engine so that tests can inject failures."""
    engine = FakeEngine()
    monkeypatch.setattr(compare, "build_grid", lambda runs, options, *_, **__: grid(engine=engine, out=options.out))
    return engine


def test_compare_prints_a_table_and_a_verdict(faked, capsys):
    code, out, _ = run_cli(capsys, *BASE)
    assert code == 0
    assert "fake:time=1,nbytes=1000 is the best" in out and "nothing on ethernet-1g, simulated" in out
    assert "its busiest rank sends 1 kB per step instead of 4 kB." in unwrapped(out)


def test_compare_json_has_the_verdicts_and_the_runs(faked, capsys):
    code, out, _ = run_cli(capsys, *BASE, "--json")
    printed = json.loads(out)
    assert code == 0 and [row["step_time"] for row in printed["runs"]] == [1.0, 2.0]
    assert [verdict["winner"] for verdict in printed["verdicts"]] == ["fake:time=1,nbytes=1000"]


def test_failed_run_sets_exit_code(faked, capsys):
    def trouble(main, workers, run):
        if main.strategy.time == 2.0:
            raise DeadlockError("no rank can continue")

    faked.trouble = trouble
    code, out, err = run_cli(capsys, *BASE, "--json")
    assert code == 1
    assert [row["step_time"] for row in json.loads(out)["runs"]] == [1.0, None]
    assert "no rank can continue" in unwrapped(err)


def test_ctrl_c_writes_what_was_measured(faked, capsys, tmp_path):
    def trouble(main, workers, run):
        if main.strategy.time == 2.0:
            raise KeyboardInterrupt

    faked.trouble = trouble
    code, out, _ = run_cli(capsys, *BASE, "--out", str(tmp_path), "--json")
    assert code == 130
    assert len(json.loads(out)["runs"]) == len(json.loads((tmp_path / "compare.json").read_text())) == 1
