"""Tests of `geartrain reproduce`: section selection, one small end-to-end case, and invalid options."""

import json
from pathlib import Path

import pytest

import geartrain as gt
from geartrain.cli.main import main
from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.papers.reproduce import parse_selection
from geartrain.perf.trace.run_files import RUN_FILE, STEPS_FILE, TRACE_FILE
from tests.cli.calls import rejection

GRID = """
[trust]
factor = 0.001
host_busy = 2.0

[thresholds]
median = 2.0
worst = 2.0

[[task]]
task = "digits"
batch_per_worker = 2
flops = "100 MFLOP/s"
memory_bandwidth = "1 GB/s"

[[grid]]
name = "tiny"
tasks = ["digits"]
strategies = ["ddp"]
workers = [2]
bandwidths = ["100 Mbit/s"]
steps = 3
quick = true
"""


@pytest.fixture
def files(tmp_path):
    folder = tmp_path / "files"
    folder.mkdir()
    (folder / "emulated-grid.toml").write_text(GRID)
    return folder


def reproduce(*args):
    with pytest.raises(SystemExit) as system_exit:
        main(["reproduce", *map(str, args)])
    return system_exit.value.code


def test_only_flag_selects_sections_and_papers():
    assert parse_selection(None) == (("network", "published", "emulated", "real"), ())
    assert parse_selection("emulated, network") == (("network", "emulated"), ())
    assert parse_selection("hw-scaling,universal-perf") == (("published",), ("hw-scaling", "universal-perf"))
    assert parse_selection("hw-scaling,published") == (("published",), ("hw-scaling",))
    with pytest.raises(ConfigurationError) as caught:
        parse_selection("network,,")
    assert caught.value.options[0] == Option("only", "network,,")


def test_network_section_runs_alone(capsys, tmp_path):
    assert reproduce("--quick", "--only", "network", "--out", tmp_path, "--json") == 0
    printed = json.loads(capsys.readouterr().out)
    assert list(printed["sections"]) == ["network"] and printed["missed"] == 0
    assert json.loads((tmp_path / "validation.json").read_text()) == printed


@pytest.mark.parametrize("only", ["netwrk", "published,netwrk"])
def test_unknown_section_is_rejected(only):
    error = rejection("reproduce", "--only", only)
    assert error.given == "netwrk" and "network" in error.known


@pytest.mark.parametrize(
    ("args", "named"),
    [
        ("--only emulated --files nowhere", "nowhere/emulated-grid.toml"),
        ("--only published --files nowhere", "'nowhere'"),
        ("--resume nowhere", "'nowhere'"),
        ("--out a --resume b", 'out="a" and resume="b"'),
    ],
)
def test_invalid_folders_are_rejected(args, named, workdir):
    assert named in str(rejection("reproduce", *args.split()))
    assert list(Path().iterdir()) == []


def test_options_that_do_not_apply_are_rejected():
    assert Option("quick") in rejection("reproduce", "--runs", "a.csv", "--quick").options
    with pytest.raises(ConfigurationError) as caught:
        gt.reproduce(resume=True)
    assert caught.value.options == (Option("resume", True), Option("out"))


def test_checking_nothing_exits_with_code_2(monkeypatch, capsys, tmp_path, files):
    monkeypatch.setattr(
        "geartrain.papers.validation.simulator_accuracy.engine_unavailable_reason", lambda engine: "no rights"
    )
    assert reproduce("--quick", "--only", "emulated", "--files", files) == 2
    assert "nothing was checked" in capsys.readouterr().err
    assert reproduce("--quick", "--only", "emulated,network", "--files", files) == 0


def test_resume_requires_existing_validation(capsys, tmp_path):
    assert reproduce("--quick", "--only", "network", "--resume", tmp_path) == 2
    assert "there is no validation to resume" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


@pytest.mark.emu
@pytest.mark.xdist_group("processes")
def test_small_emulated_case_runs_end_to_end(capsys, tmp_path, files):
    out = tmp_path / "out"
    assert reproduce("--quick", "--only", "emulated", "--files", files, "--out", out, "--json") == 0
    captured = capsys.readouterr()
    printed = json.loads(captured.out)
    (cell,) = printed["sections"]["emulated"]["details"]["cases"]
    assert cell["trustworthy"] and cell["failed"] is None and cell["ranks"] == 2
    assert cell["simulated"]["bytes_sent"] == cell["measured"]["bytes_sent"] == 4 * 38_282
    parts = ("compute", "exposed_communication", "wait")
    for kind in ("simulated", "measured"):
        assert 0 < sum(cell[kind][part] for part in parts) <= cell[kind]["step_time"] * (1 + 1e-9)
        assert {path.name for path in (out / cell["folders"][kind]).iterdir()} == {RUN_FILE, STEPS_FILE, TRACE_FILE}
    # A two-rank ring sends half the gradients twice over each link.
    assert cell["bandwidth_term"] == pytest.approx(4 * 38_282 / (100e6 / 8 * 1448 / 1538), rel=1e-6)
    assert 0 < cell["small_collective"] < 1 and 0 < cell["host_busy"] <= 1
    assert [bar["met"] for bar in printed["sections"]["emulated"]["details"]["thresholds"]] == [True] * 5
    assert "1/1 tiny: ddp" in captured.err and "left" in captured.err

    assert reproduce("--quick", "--only", "emulated", "--files", files, "--resume", out) == 0
    again = capsys.readouterr()
    assert "(read)" in again.err and "Simulated against emulated" in again.out
    assert json.loads((out / "validation.json").read_text())["sections"] == printed["sections"]


@pytest.mark.slow
@pytest.mark.emu
@pytest.mark.xdist_group("processes")
def test_missed_threshold_exits_with_code_1(capsys, files):
    strict = GRID.replace("factor = 0.001", "factor = 1e9")
    (files / "emulated-grid.toml").write_text(strict)
    assert reproduce("--quick", "--only", "emulated", "--files", files, "--details") == 1
    captured = capsys.readouterr()
    assert "tiny: share of trustworthy cases, at least 0.5: 0   MISSED" in captured.out
    assert "host-bound: the transfer takes" in captured.out
    assert captured.out.startswith("4 accuracy targets missed")
