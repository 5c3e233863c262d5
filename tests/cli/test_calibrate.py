"""Tests of the output, files and validation of `geartrain calibrate` and `geartrain list clusters NAME`."""

import json

import pytest

import geartrain as gt
from geartrain.common.errors import ConfigurationError, PlacementError, UnitError, UnknownNameError
from geartrain.common.options import Option
from geartrain.simulator.calibration.benchmark_runners import EngineBenchmarkRunner
from geartrain.simulator.cluster import find_provenance, load_cluster
from tests.cli.calls import named_options, rejection, run_cli

OFFICE = ["calibrate", "--engine", "simulated", "--cluster", "examples/clusters/slow-office.toml"]


def test_a_cluster_file_is_written_and_shown(tmp_path, capsys):
    out = tmp_path / "found.toml"
    code, text, err = run_cli(capsys, *OFFICE, "--workers", "4", "--sizes", "1 KiB", "--out", str(out), "--details")
    assert code == 0 and str(out) in err
    assert "all_to_all" in text and "median error 0%" in text
    found, given = load_cluster(out), load_cluster("examples/clusters/slow-office.toml")
    assert found.topology.link.bandwidth == pytest.approx(given.topology.link.goodput, rel=1e-6)
    assert [override.node for override in found.overrides.links] == [3]
    code, text, _ = run_cli(capsys, "list", "clusters", str(out), "--json")
    shown = json.loads(text)
    origins = {row["key"]: row["origin"] for row in shown["constants"]}
    assert code == 0 and all(origins.values()) and shown["measured"]["ranks"] == 4
    assert origins["topology.link.bandwidth"] == find_provenance("topology.link.bandwidth", found.origins)
    _, text, _ = run_cli(capsys, "list", "clusters", str(out), "--details")
    assert "topology.link.latency" in text and "measured: under a virtual clock" in text


@pytest.mark.extended
def test_json_without_out_writes_no_file(tmp_path, capsys):
    code, text, err = run_cli(capsys, *OFFICE, "--workers", "2", "--sizes", "64 B,1 KiB", "--json")
    found = json.loads(text)
    assert code == 0 and "no file written" in err
    assert {row["size"] for row in found["collectives"]} == {4, 64, 1024}
    row = next(row for row in found["collectives"] if row["kind"] == "all_gather")
    assert row["bus_bandwidth"] == pytest.approx(row["size"] / row["time"] / 2)
    assert abs(row["error"]) < 1e-6


def test_single_rank_measures_only_the_device(capsys):
    code, text, _ = run_cli(capsys, *OFFICE, "--workers", "1", "--json")
    found = json.loads(text)
    assert (code, found["collectives"]) == (0, []) and any("one rank" in note for note in found["notes"])


def test_a_preset_is_shown_without_origins(capsys):
    code, text, _ = run_cli(capsys, "list", "clusters", "ethernet-10g", "--details")
    assert code == 0 and "topology.link.bandwidth" in text and "source: " in text and "origin" not in text


@pytest.mark.parametrize(
    ("args", "error_type", "options"),
    [
        (["--engine", "simulatd"], UnknownNameError, []),
        (["--engine", "simulated"], ConfigurationError, ["engine", "cluster"]),
        (["--cluster", "local"], ConfigurationError, ["cluster", "engine", "engine"]),
        (["--workers", "0"], ConfigurationError, ["workers"]),
        (["--sizes", "4"], UnitError, []),
        (["--sizes", "0 B"], UnitError, ["sizes"]),
        (["--out", "found.txt"], ConfigurationError, ["out"]),
        (["--overwrite"], ConfigurationError, ["overwrite"]),
        ([*OFFICE[1:], "--workers", "7"], PlacementError, []),
        (["--engine", "emulated", "--cluster", "absent"], UnknownNameError, []),
    ],
)
def test_invalid_options_are_rejected(args, error_type, options):
    error = rejection("calibrate", *args)
    assert (type(error), named_options(error)) == (error_type, options)


def test_a_result_in_python_saves_the_same_file(tmp_path, capsys):
    run_cli(capsys, *OFFICE, "--workers", "2", "--sizes", "64 B", "--out", tmp_path / "lab.toml")
    gt.calibrate(engine="simulated", cluster=OFFICE[-1], workers=2, sizes=[64], name="lab").save(tmp_path / "python")
    assert load_cluster(tmp_path / "python/lab.toml").topology == load_cluster(tmp_path / "lab.toml").topology


@pytest.mark.extended
def test_existing_files_require_overwrite_flag(tmp_path, capsys):
    (tmp_path / "found.toml").write_text("mine", encoding="utf-8")
    more = ["--workers", "2", "--sizes", "64 B", "--out", str(tmp_path / "found.toml")]
    code, _, err = run_cli(capsys, *OFFICE, *more)
    assert code == 2 and "--overwrite" in err and (tmp_path / "found.toml").read_text(encoding="utf-8") == "mine"
    assert run_cli(capsys, *OFFICE, *more, "--overwrite")[0] == 0
    assert load_cluster(tmp_path / "found.toml").name == "found"


def test_options_conflicting_with_launcher_are_rejected(monkeypatch):
    for name, value in {"RANK": "0", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1"}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(
        "geartrain.simulator.calibration.calibrate.script_context", lambda: type("Ctx", (), {"num_workers": 2})()
    )
    assert rejection("calibrate", "--workers", "3").options == (Option("workers", 3),)
    assert rejection(*OFFICE).options == (Option("engine", "simulated"),)


def test_ctrl_c_writes_nothing(tmp_path, monkeypatch, capsys):
    def interrupted(self, program):
        raise KeyboardInterrupt("Ctrl-C")

    monkeypatch.setattr(EngineBenchmarkRunner, "run", interrupted)
    out = tmp_path / "found.toml"
    code, text, err = run_cli(capsys, *OFFICE, "--out", str(out))
    assert code == 130 and text == "" and "nothing written" in err and not out.exists()
