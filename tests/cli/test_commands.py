import json
import re
from importlib import resources

import pytest

from geartrain import __version__
from geartrain.cli import comparison as compare
from geartrain.cli.main import main
from geartrain.common.errors import DeadlockError, RankFailed
from geartrain.perf.trace.rank_log import BlockedInterval
from geartrain.run.compare.single_run import RESULT_KEYS
from tests.perf.trace.logs import rank, record, straggler_run
from tests.printed_text import unwrapped
from tests.run.compare.fakes import FakeEngine, grid

BASE = ["compare", "--task", "digits"]


def run_cli(capsys, *args):
    with pytest.raises(SystemExit) as left:
        main(args)
    out, err = capsys.readouterr()
    return left.value.code or 0, out, err


def test_version(capsys):
    assert run_cli(capsys, "--version")[:2] == (0, f"geartrain {__version__}\n")


@pytest.mark.parametrize("name", ["strategies", "clusters", "tasks", "workloads"])
def test_lists_give_a_line_and_a_source_each(name, capsys):
    code, out, _ = run_cli(capsys, name, "--json")
    rows = json.loads(out)
    assert code == 0 and rows == sorted(rows, key=lambda row: (row["summary"].startswith("device: "), row["name"]))
    keys = ["name", "summary", "source", *(["effect", "lost worker"] if name == "strategies" else [])]
    assert all(list(row) == keys and all(row.values()) for row in rows)
    listed = re.findall(r"^  (\S+)", run_cli(capsys, name)[1], re.MULTILINE)
    assert sorted(listed) == sorted(row["name"] for row in rows)
    details = unwrapped(run_cli(capsys, name, "--details")[1])
    assert all(unwrapped(f"source: {row['source']}") in details for row in rows)


def test_strategy_list_shows_lost_worker_behavior(capsys):
    rows = {row["name"]: row["lost worker"] for row in json.loads(run_cli(capsys, "strategies", "--json")[1])}
    assert (rows["adpsgd"], rows["ddp"]) == ("survives", "restarts from checkpoint")


def test_cluster_list_includes_devices(capsys):
    devices = unwrapped(run_cli(capsys, "clusters")[1]).partition("devices, for --gpu")[2]
    assert " t4 16 GiB at 320 GB/s, fp32 8.1 TFLOP/s, fp16 65 TFLOP/s, 70 W" in devices


def test_a_device_shows_its_constants_and_how_a_cluster_file_names_it(capsys):
    lines = run_cli(capsys, "clusters", "t4", "--details")[1].splitlines()
    assert lines[0] == 't4  a device; a cluster file names it: device = "t4"'
    assert lines[1].startswith("source: NVIDIA T4 data sheet")
    assert ["memory_bandwidth", "320", "GB/s"] in [line.split() for line in lines]
    told = json.loads(run_cli(capsys, "clusters", "t4", "--json")[1])
    assert {"key": "memory_bandwidth", "value": "320 GB/s", "origin": None} in told["constants"]


def test_workload_list_shows_parameter_count(capsys):
    assert "25.6M parameters" in run_cli(capsys, "workloads")[1]


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("args", "words"),
    [
        (["compare"], "either --task or --workload"),
        ([*BASE, "--workload", "resnet50"], "either --task or --workload"),
        (["compare", "--task", "digitz"], "did you mean 'digits'?"),
        (["compare", "--task", "resnet50"], "give --workload resnet50"),
        (["compare", "--workload", "digits"], "unknown workload 'digits'"),
        ([*BASE, "--strategies", "ring"], "unknown strategy 'ring'"),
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
        (["simulate", "none.py"], "there is no script 'none.py'"),
        (["run", "none.py"], "there is no script 'none.py'"),
        (["run", "--workers", "0", __file__], "at least 1 rank"),
        (["simulate", "--trace", "/", __file__], "it is a folder"),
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
    monkeypatch.setattr(compare, "grid_from_options", lambda asked: grid(engine=engine, out=asked.out))
    return engine


def test_compare_prints_a_table_and_a_verdict(faked, capsys):
    code, out, _ = run_cli(capsys, *BASE)
    assert code == 0
    assert out.startswith("fake:time=1,nbytes=1000 wins") and "nothing on ethernet-1g, simulated" in out
    assert "its busiest rank sends 1 kB per step instead of 4 kB." in unwrapped(out)


def test_compare_json_is_a_list_of_cells(faked, capsys):
    code, out, _ = run_cli(capsys, *BASE, "--json")
    rows = json.loads(out)
    assert code == 0 and [list(row) for row in rows] == [list(RESULT_KEYS)] * 2


def test_failed_run_sets_exit_code(faked, capsys):
    def trouble(main, workers, run):
        if main.strategy.time == 2.0:
            raise DeadlockError("no rank can continue")

    faked.trouble = trouble
    code, out, err = run_cli(capsys, *BASE, "--json")
    assert code == 1
    assert [row["step_time"] for row in json.loads(out)] == [1.0, None]
    assert "no rank can continue" in err


def test_ctrl_c_writes_what_was_measured(faked, capsys, tmp_path):
    def trouble(main, workers, run):
        if main.strategy.time == 2.0:
            raise KeyboardInterrupt

    faked.trouble = trouble
    code, out, _ = run_cli(capsys, *BASE, "--out", str(tmp_path), "--json")
    assert code == 130
    assert len(json.loads(out)) == len(json.loads((tmp_path / "compare.json").read_text())) == 1


@pytest.fixture
def script(tmp_path, monkeypatch):
    """Return a script path and a dict that sets the fake launcher's result or error and records its arguments."""
    path = tmp_path / "script.py"
    path.write_text("")
    given = {}

    def launch(name, args, *, ranks, timeout, module, max_restarts):
        given.update(args=list(args), ranks=ranks, timeout=timeout, max_restarts=max_restarts)
        print("the script's output")
        if "error" in given:
            raise given["error"]
        return given.get("record") or straggler_run()

    monkeypatch.setattr("geartrain.engines.real.engine.launch_script", launch)
    return str(path), given


def test_run_ends_with_a_summary(script, capsys):
    path, given = script
    code, out, _ = run_cli(capsys, "run", "--workers", "2", path)
    lines = [line.rstrip() for line in out.splitlines()]
    assert code == 0 and given["ranks"] == 2
    assert lines[0] == "the script's output"
    assert lines[1].startswith("10 s in total, slowed most by")
    assert lines[3].startswith("Straggler rank 1 ") and "exposed comm." not in out
    detailed = run_cli(capsys, "run", "--details", path)[1]
    assert "exposed comm." in detailed and max(map(len, detailed.splitlines())) <= 80


def test_arguments_after_script_are_passed_through(script, capsys):
    path, given = script
    rest = ["--workers", "7", "--json", "--", "-x", "--trace=a", "b c"]
    assert run_cli(capsys, "run", "--workers", "3", path, *rest)[0] == 0
    assert given == {"args": rest, "ranks": 3, "timeout": 8.0, "max_restarts": 0}


def test_json_mode_redirects_script_output_to_stderr(script, capfd):
    path, _ = script
    code, out, err = run_cli(capfd, "run", "--json", path)
    summary = json.loads(out)
    assert code == 0 and summary["time"] == 10.0 and len(summary["ranks"]) == 2
    assert "the script's output" in err


def test_trace_is_written_where_asked(script, capsys, tmp_path):
    path, _ = script
    assert run_cli(capsys, "run", "--trace", str(tmp_path / "t.json"), path)[0] == 0
    assert json.loads((tmp_path / "t.json").read_text())["traceEvents"]


def test_interrupted_script_reports_partial_results(script, capsys, tmp_path):
    path, given = script
    given["record"] = record(rank(0, blocked=[BlockedInterval(0.0, 1.0, None, "", "sleep")]))
    given["record"].interrupted = "SIGINT"
    code, out, err = run_cli(capsys, "run", "--trace", str(tmp_path / "t.json"), path)
    assert code == 130 and " s in total" in out and "SIGINT" in err
    assert (tmp_path / "t.json").exists()


def test_failed_rank_prints_one_message(script, capsys):
    path, given = script
    given["error"] = RankFailed("rank 1 raised ValueError: [red]no[/red]", rank=1)
    code, _, err = run_cli(capsys, "run", path)
    assert code == 1
    assert err.strip() == "RankFailed: rank 1 raised ValueError: [red]no[/red]"


def test_a_failed_run_leaves_its_trace(script, capsys, tmp_path):
    path, given = script
    given["error"] = RankFailed("rank 1 was killed", rank=1)
    given["error"].record = straggler_run()
    code, out, err = run_cli(capsys, "run", "--trace", str(tmp_path / "t.json"), path)
    assert code == 1 and out == "the script's output\n" and "rank 1 was killed" in err
    assert json.loads((tmp_path / "t.json").read_text())["traceEvents"]
