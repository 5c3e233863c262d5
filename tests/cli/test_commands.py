import json
from importlib import resources

import pytest

from geartrain import __version__
from geartrain.common.errors import DeadlockError
from geartrain.run.compare import compare
from tests.cli.calls import run_cli
from tests.printed_text import unwrapped
from tests.run.compare.fakes import FakeEngine, grid

BASE = ["compare", "--task", "digits"]


def test_version(capsys):
    assert run_cli(capsys, "--version")[:2] == (0, f"geartrain {__version__}\n")


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("args", "words"),
    [
        (["compare"], "either --task or --workload"),
        ([*BASE, "--workload", "resnet50"], "either --task or --workload"),
        (["compare", "--task", "digitz"], "did you mean 'digits'?"),
        (["compare", "--task", "resnet50"], "give --workload resnet50"),
        (["compare", "--workload", "digits"], "unknown workload 'digits'"),
        ([*BASE, "--strategies", "rink"], "unknown strategy 'rink'"),
        ([*BASE, "--strategies", "peer_to_peer:sort=sharded"], "'sort'"),
        ([*BASE, "--strategies", "ddp:bucket_size=25"], "unit"),
        ([*BASE, "--cluster", "ethernet-9g"], "did you mean"),
        ([*BASE, "--cluster", "none.toml"], "cannot read cluster file"),
        ([*BASE, "--workers", "2,four"], "write it like --workers 2,4,8"),
        ([*BASE, "--workers", "0"], "at least 1 worker"),
        ([*BASE, "--engine", "reel"], "did you mean 'real'?"),
        ([*BASE, "--engine", "real", "--cluster", "ethernet-1g"], "--engine real runs on this machine"),
        ([*BASE, "--engine", "real", "--compute", "roofline"], "leave it out"),
        (["compare", "--workload", "resnet50", "--engine", "real"], "shapes and no numbers"),
        ([*BASE, "--batch", "3", "--workers", "4"], "each needs at least one sample"),
        ([*BASE, "--steps", "0"], "--steps must be at least 1, got 0"),
        ([*BASE, "--out", __file__], "cannot write to the output folder"),
        ([*BASE, "--cluster", "ethernet-1g", "--compute", "guess"], "unknown compute model 'guess'"),
        ([*BASE, "--batch", "5000"], "a global batch of 5000 cannot be split"),
        ([*BASE, "--out", "/proc/none"], "cannot write to the output folder"),
        ([*BASE, "--checkpoint-every", "5"], "needs a folder to write to"),
        ([*BASE, "--evaluate-every", "-1"], "at least 1 step, got -1"),
        ([*BASE, "--charge-evaluation"], "--charge-evaluation has no effect"),
        ([*BASE, "--jobs", "0"], "--jobs 0: give at least 1"),
        ([*BASE, "--engine", "real", "--jobs", "2"], "--jobs is for simulated runs"),
        (["compare", "--workload", "resnet50", "--target-loss", "1"], "simulated for timing only"),
        (["compare", "--resume", "none"], "there is no comparison to resume in 'none'"),
    ],
)
def test_user_error_prints_one_message(args, words, capsys):
    code, out, err = run_cli(capsys, *args)
    assert code == 2
    assert words in " ".join(err.split())
    assert "Traceback" not in err and out == ""


def test_too_few_devices_are_rejected(capsys, workdir):
    preset = resources.files("geartrain.perf.cluster") / "presets" / "ethernet-1g.toml"
    (workdir / "two.toml").write_text(preset.read_text().replace('count = "any"', "count = 2"))
    code, out, err = run_cli(capsys, *BASE, "--cluster", "two.toml", "--workers", "2,3", "--strategies", "ddp")
    assert code == 2 and "3 workers need 3 devices" in err and out == ""


@pytest.mark.parametrize(("args", "code"), [(["--nonsense"], 2), (["compare", "--nonsense"], 2), (["nonsense"], 2)])
def test_unknown_commands_and_flags_are_rejected(args, code, capsys):
    left, _, err = run_cli(capsys, *args)
    assert left == code and "No such" in err


@pytest.fixture
def faked(monkeypatch):
    """Make `compare` run a fake grid, and return its engine so that tests can inject failures."""
    engine = FakeEngine()
    monkeypatch.setattr(compare, "build_grid", lambda runs, options, *_: grid(engine=engine, out=options.out))
    return engine


def test_compare_prints_a_table_and_a_verdict(faked, capsys):
    code, out, _ = run_cli(capsys, *BASE)
    assert code == 0
    assert out.startswith("fake:time=1,nbytes=1000 wins") and "nothing on ethernet-1g, simulated" in out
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
    assert "no rank can continue" in err


def test_ctrl_c_writes_what_was_measured(faked, capsys, tmp_path):
    def trouble(main, workers, run):
        if main.strategy.time == 2.0:
            raise KeyboardInterrupt

    faked.trouble = trouble
    code, out, _ = run_cli(capsys, *BASE, "--out", str(tmp_path), "--json")
    assert code == 130
    assert len(json.loads(out)["runs"]) == len(json.loads((tmp_path / "compare.json").read_text())) == 1
