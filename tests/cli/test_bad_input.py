"""Tests that each user error gives one message, the right exit code, and no partial output."""

import io
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from geartrain.cli.main import main
from geartrain.common.errors import (
    ConfigurationError,
    StrategyError,
)
from tests.cli.calls import assert_rejected
from tests.printed_text import unwrapped
from tests.tiers import matrix_case, slow

DIGITS = ["compare", "--task", "digits", "--cluster", "ethernet-1g", "--workers", "2", "--steps", "2"]
ONE = [*DIGITS, "--strategies", "ddp"]
FAULTS = str(Path(__file__).parents[2] / "examples" / "clusters" / "faults.toml")
PREDICT = ["predict", "--workload", "alexnet", "--cluster", "ethernet-1g"]


def run_cli(capsys, *args):
    with pytest.raises(SystemExit) as system_exit:
        main(args)
    out, err = capsys.readouterr()
    return system_exit.value.code or 0, out, " ".join(err.split())


@pytest.mark.parametrize(
    ("args", "error_type", "named"),
    [
        ([*ONE, "--seeds", "-1"], ConfigurationError, ["seeds"]),
        ([*ONE, "--seeds", "9" * 30], ConfigurationError, ["seeds"]),
        ([*ONE, "--steps", "9" * 30], ConfigurationError, ["steps"]),
        ([*ONE, "--batch", "9" * 30], ConfigurationError, ["batch"]),
        ([*ONE, "--workers", "9" * 30], ConfigurationError, ["workers"]),
        ([*ONE, "--workers", "1000000"], ConfigurationError, "131,072"),
        ([*ONE, "--out", ""], ConfigurationError, "--out is empty"),
        ([*ONE, "--out=  "], ConfigurationError, "--out is empty"),
        (["report", ""], ConfigurationError, "FOLDERS is empty"),
        (["compare", "--task", "digits:hidden_size=1000000000000"], ConfigurationError, "hidden_size 1000000000000"),
        (["compare", "--task", "digits:hidden_size=1000000000"], ConfigurationError, "TiB"),
        (["predict", "--workload", "gpt2:seq_len=99999999999"], ConfigurationError, "seq_len=99999999999"),
        (["predict", "--workload", "gpt2:seq_len=999999999"], ConfigurationError, "seq_len=999999999"),
        (["predict", "--workload", "alexnet", "--workers", "1,100000000"], ConfigurationError, "100000000"),
        ([*PREDICT, "--strategies", "parameter_server:servers=1e20"], StrategyError, "'1e20'"),
        ([*PREDICT, "--strategies", "parameter_server:servers=1000000000"], StrategyError, "131072"),
        ([*PREDICT, "--strategies", "adascale:scale=inf"], StrategyError, "'inf'"),
        ([*PREDICT, "--compute", "roofline:efficiency=nan"], ConfigurationError, "'efficiency=nan'"),
        ([*ONE, "--engine", "emulated", "--cluster", FAULTS], ConfigurationError, "[[events]]"),
    ],
)
def test_out_of_range_numbers_are_rejected_early(args, error_type, named, workdir):
    assert_rejected(args, error_type, named)
    assert os.listdir(workdir) == []


CLUSTER = """
name = "c"
source = "s"
nodes = [{ count = 4, devices_per_node = 1, device = "t4" }]
topology = { kind = "star", link = { bandwidth = "1 Gbit/s", latency = "50 us" } }
"""


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("devices_per_node = 1", "devices_per_node = 2147483648", "less than or equal to 131072"),
        ("count = 4", "count = 99999999999", "is not a count; give an integer, 1 to 2,147,483,647"),
        ("1 Gbit/s", "1e-300 bit/s", "'1e-300 bit/s' is too small: a bandwidth is zero, or from 1 bit/s"),
        ("50 us", "1e300 s", "'1e300 s' is too large: a time is zero"),
    ],
)
def test_invalid_cluster_file_is_rejected(old, new, words, capsys, workdir):
    (workdir / "c.toml").write_text(CLUSTER)
    assert run_cli(capsys, "list", "clusters", "c.toml")[0] == 0
    (workdir / "c.toml").write_text(CLUSTER.replace(old, new))
    code, out, err = run_cli(capsys, "predict", "--workload", "alexnet", "--cluster", "c.toml")
    assert (code, out) == (2, "") and words in err


FAILING = """
from geartrain.tasks.digits import Digits

class Base(Digits):
    name = "failing"

def fails(self, *args, **kwargs):
    return {}["no such key"]
"""


@pytest.mark.parametrize("method", ["build_model", "batches", "build_optimizer", "batch_loss", "__post_init__"])
def test_task_setup_error_reports_source_line(method, capsys, workdir):
    (workdir / "own.py").write_text(f"{FAILING}\nclass Mine(Base):\n    {method} = fails\n")
    code, out, err = run_cli(capsys, *ONE, "--task", "own.py:Mine")
    assert (code, out) == (2, "") and 'return {}["no such key"]' in err and "own.py:8" in err and "KeyError" in err


@pytest.mark.extended
def test_failing_metric_keeps_other_results(capsys, workdir):
    (workdir / "own.py").write_text(f"{FAILING}\nclass Mine(Base):\n    evaluate = fails\n")
    code, out, err = run_cli(capsys, *ONE, "--task", "own.py:Mine", "--json")
    row = json.loads(out)["runs"][0]
    assert code == 1 and row["steps"] >= 1 and row["final_loss"] > 0 and row["metric"] is None
    assert 'own.py:8 in fails: return {}["no such key"]' in err


@pytest.mark.extended
@pytest.mark.parametrize("value", ["None", "0.5", '{"accuracy": "high"}'])
def test_non_numeric_metric_is_reported(value, capsys, workdir):
    (workdir / "own.py").write_text(f"{FAILING}\nclass Mine(Base):\n    def evaluate(self, model): return {value}\n")
    code, out, err = run_cli(capsys, *ONE, "--task", "own.py:Mine", "--json")
    assert code == 1 and json.loads(out)["runs"][0]["steps"] >= 1
    assert "the metric of task 'failing' returned" in unwrapped(err) and "return a dict of numbers" in unwrapped(err)


STRATEGY = """
from dataclasses import dataclass
from geartrain.strategies.data_parallel.ddp import DDP

@dataclass(frozen=True, kw_only=True)
class Mine(DDP):
    name = "mine"

    def {method}(self, *args, **kwargs):
        raise ValueError("not like this")

import geartrain as gt
if hasattr(Mine, "predict"):
    @gt.describes(Mine)
    class MineCostModel(gt.CostModel):
        step_cost = Mine.predict
"""


@pytest.mark.parametrize("method", ["predict", "resolve_options", "bind"])
def test_failing_strategy_does_not_affect_other_runs(method, capsys, workdir):
    (workdir / "own.py").write_text(STRATEGY.format(method=method))
    code, out, err = run_cli(capsys, *DIGITS, "--strategies", "ddp,own.py:Mine", "--json")
    assert code == 1 and [row["steps"] for row in json.loads(out)["runs"]] == [2, 0]
    assert "own.py:10" in err and "ValueError: not like this" in unwrapped(err)


@pytest.mark.extended
def test_resume_with_modified_task_file_is_rejected(capsys, workdir):
    (workdir / "own.py").write_text(f"{FAILING}\nclass Mine(Base):\n    pass\n")
    assert run_cli(capsys, *ONE, "--task", "own.py:Mine", "--out", "runs")[0] == 0
    assert run_cli(capsys, "compare", "--resume", "runs", "--trust")[0] == 0
    (workdir / "own.py").write_text(f"{FAILING}\nclass Mine(Base):\n    hidden: int = 8\n")
    code, out, err = run_cli(capsys, "compare", "--resume", "runs", "--trust")
    assert (code, out) == (2, "")
    assert "files own.py" in unwrapped(err)


@pytest.mark.extended
def test_report_names_corrupt_run_and_shows_the_rest(capsys, workdir):
    assert run_cli(capsys, *DIGITS, "--strategies", "ddp,dear", "--out", "runs")[0] == 0
    path = next(workdir.glob("runs/dear*/run.json"))
    path.write_text(path.read_text().replace('"steps": 2', '"steps": 3'))
    steps = next(workdir.glob("runs/ddp*/steps.jsonl"))
    steps.write_text(steps.read_text()[:-20])
    code, out, err = run_cli(capsys, "report", "runs")
    assert code == 2 and out == "runs/report.html\n"
    assert "run.json' is damaged" in unwrapped(err) and "steps.jsonl' is damaged, cut off or gone" in unwrapped(err)
    path.unlink()
    steps.with_name("run.json").write_text("{")
    code, out, err = run_cli(capsys, "report", "runs", "--out", "other.html")
    assert (
        code == 2
        and "run.json' is not a valid record of a run" in unwrapped(err)
        and not (workdir / "other.html").exists()
    )


@pytest.mark.extended
@pytest.mark.parametrize(
    ("name", "value"),
    [
        matrix_case(name, value, in_ci=name == "COLUMNS" or value == "abc")
        for name in ["COLUMNS", "LINES", "TERMINAL_WIDTH"]
        for value in ["0", "-1", "abc", "99999999999", ""]
    ],
)
def test_invalid_terminal_size_is_ignored(name, value, capsys, monkeypatch):
    whole = run_cli(capsys, "list", "clusters")[1]
    monkeypatch.setenv(name, value)
    assert run_cli(capsys, "list", "clusters")[1] == whole and "ethernet-1g" in whole
    assert "compare" in run_cli(capsys, "--help")[1]


def test_unencodable_character_is_escaped(workdir, monkeypatch):
    (workdir / "c.toml").write_text(CLUSTER.replace('"s"', '"é"'), encoding="utf-8")
    out = io.TextIOWrapper(io.BytesIO(), encoding="ascii")
    monkeypatch.setattr(sys, "stdout", out)
    with pytest.raises(SystemExit) as system_exit:
        main(["list", "clusters", "c.toml", "--details"])
    assert not system_exit.value.code and b"source: \\xe9" in out.buffer.getvalue()


@pytest.mark.extended
@pytest.mark.multi
def test_results_that_cannot_be_written_are_an_error():
    command = [sys.executable, "-m", "geartrain", "list", "clusters"]
    with open("/dev/full", "w") as full:
        done = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True)
    assert (
        done.returncode == 1 and "No space left on device" in unwrapped(done.stderr) and "Traceback" not in done.stderr
    )


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.parametrize("flags", [[], slow(["--json"])], ids=["text", "json"])
def test_files_are_written_after_the_reader_closes_the_pipe(flags, tmp_path):
    arguments = ["predict", "alexnet", "--gpu", "h100", "--workers", "1,2", "--plot", f"{tmp_path}/speed.svg", *flags]
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "w") as pipe:
        done = subprocess.run([sys.executable, "-m", "geartrain", *arguments], stdout=pipe, stderr=pipe)
    assert done.returncode == 0
    assert (tmp_path / "speed.svg").stat().st_size
