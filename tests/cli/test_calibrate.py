"""Tests of the output, files and validation of `geartrain calibrate` and `geartrain clusters NAME`."""

import json
import re

import pytest

from geartrain.calibration.benchmark_runners import BenchmarkInterrupted, EngineBenchmarkRunner
from geartrain.perf.cluster import find_provenance, load_cluster
from tests.cli.test_commands import run_cli
from tests.printed_text import unwrapped

OFFICE = ["calibrate", "--engine", "simulated", "--cluster", "examples/clusters/slow-office.toml"]


def test_a_cluster_file_is_written_and_shown(tmp_path, capsys):
    out = tmp_path / "found.toml"
    code, text, told = run_cli(capsys, *OFFICE, "--workers", "4", "--sizes", "1 KiB", "--out", str(out), "--details")
    assert code == 0 and str(out) in told
    assert "all_to_all" in text and "median error 0%" in text
    found, given = load_cluster(out), load_cluster("examples/clusters/slow-office.toml")
    assert found.topology.link.bandwidth == pytest.approx(given.topology.link.goodput, rel=1e-6)
    assert [override.node for override in found.overrides.links] == [3]
    code, text, _ = run_cli(capsys, "clusters", str(out), "--json")
    shown = json.loads(text)
    origins = {row["key"]: row["origin"] for row in shown["constants"]}
    assert code == 0 and all(origins.values()) and shown["measured"]["ranks"] == 4
    assert origins["topology.link.bandwidth"] == find_provenance("topology.link.bandwidth", found.origins)
    _, text, _ = run_cli(capsys, "clusters", str(out), "--details")
    assert "topology.link.latency" in text and "measured: under a virtual clock" in text


def test_json_without_out_writes_no_file(tmp_path, capsys):
    code, text, told = run_cli(capsys, *OFFICE, "--workers", "2", "--sizes", "64 B,1 KiB", "--json")
    found = json.loads(text)
    assert code == 0 and "no file written" in told
    assert {row["size"] for row in found["collectives"]} == {4, 64, 1024}
    row = next(row for row in found["collectives"] if row["kind"] == "all_gather")
    assert row["bus_bandwidth"] == pytest.approx(row["size"] / row["time"] / 2)
    assert abs(row["error"]) < 1e-6


def test_single_rank_measures_only_the_device(capsys):
    code, text, told = run_cli(capsys, *OFFICE, "--workers", "1")
    assert code == 0 and "one rank: only its device was measured" in told and "all_reduce" not in text


def test_a_preset_is_shown_without_origins(capsys):
    code, text, _ = run_cli(capsys, "clusters", "ethernet-10g", "--details")
    assert code == 0 and "topology.link.bandwidth" in text and "source: " in text and "origin" not in text


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (["--engine", "simulatd"], "did you mean 'simulated'"),
        (["--engine", "simulated"], "needs the cluster to build"),
        (["--cluster", "local"], "the real engine measures this machine"),
        (["--workers", "0"], "give at least 1"),
        (["--sizes", "4"], "has no unit"),
        (["--sizes", "0 B"], "no bandwidth"),
        (["--out", "found.txt"], r"ends in \.toml"),
        ([*OFFICE[1:], "--workers", "7"], "use at most 6 workers"),
        (["--engine", "emulated", "--cluster", "absent"], "unknown cluster preset"),
    ],
)
def test_invalid_options_are_rejected(args, message, capsys):
    code, text, told = run_cli(capsys, "calibrate", *args)
    assert code == 2 and text == "" and re.search(message, told)


@pytest.mark.parametrize("there", ["found.toml", "found.compute.json"])
def test_existing_files_require_overwrite_flag(there, tmp_path, capsys):
    (tmp_path / there).write_text("mine", encoding="utf-8")
    more = ["--workers", "2", "--sizes", "64 B", "--out", str(tmp_path / "found.toml")]
    code, _, told = run_cli(capsys, *OFFICE, *more)
    assert code == 2 and "--overwrite" in told and (tmp_path / there).read_text(encoding="utf-8") == "mine"
    assert run_cli(capsys, *OFFICE, *more, "--overwrite")[0] == 0
    assert load_cluster(tmp_path / "found.toml").name == "found"


def test_options_conflicting_with_launcher_are_rejected(monkeypatch, capsys):
    for name, value in {"RANK": "0", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1"}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(
        "geartrain.engines.real.script_context.script_context", lambda: type("Ctx", (), {"num_workers": 2})()
    )
    code, _, told = run_cli(capsys, "calibrate", "--workers", "3")
    assert code == 2 and "the launcher started 2" in told
    code, _, told = run_cli(capsys, *OFFICE)
    assert code == 2 and "call it once, without a launcher" in unwrapped(told)


@pytest.mark.parametrize("what", [BenchmarkInterrupted, KeyboardInterrupt])
def test_ctrl_c_writes_nothing(what, tmp_path, monkeypatch, capsys):
    def interrupted(self, program):
        raise what("Ctrl-C")

    monkeypatch.setattr(EngineBenchmarkRunner, "run", interrupted)
    out = tmp_path / "found.toml"
    code, text, told = run_cli(capsys, *OFFICE, "--out", str(out))
    assert code == 130 and text == "" and "nothing written" in told and not out.exists()
