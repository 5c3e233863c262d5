"""Tests of the exit codes, output and validation of `geartrain predict`."""

import json

import pytest

from geartrain.cli.main import main
from geartrain.common.errors import (
    ConfigurationError,
    UnitError,
    UnknownNameError,
)
from geartrain.common.op_cost import EmbeddingLookup
from geartrain.simulator.cluster import load_cluster
from geartrain.simulator.compute.parser import parse_compute
from geartrain.simulator.prediction.estimate import predict_one
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.simulator.workload.spec import Kernel, Layer, Workload
from geartrain.simulator.workload.transforms import with_zipf_embedding_lookups
from geartrain.strategies import parse
from tests.cli.calls import assert_rejected, rejection

DIGITS = ("--task", "digits", "--cluster", "ethernet-10g")
SMALL = """
name = "small"
source = "chosen"
topology = { kind = "star", link = { bandwidth = "1 Gbit/s", latency = "1 us" } }

[[nodes]]
count = "any"

[nodes.device]
name = "d"
flops = { fp32 = "1 TFLOP/s" }
memory = "100 kB"
memory_bandwidth = "1 GB/s"
source = "chosen"
"""


@pytest.fixture
def run(capsys):
    def call(*words):
        with pytest.raises(SystemExit) as caught:
            main(words)
        return caught.value.code, *capsys.readouterr()

    return call


def test_predict_json(run):
    code, out, _ = run("predict", *DIGITS, "--workers", "1,2", "--json")
    printed = json.loads(out)
    assert (code, printed["format"], printed["failed"]) == (0, 1, [])
    assert [(one["strategy"], one["ranks"], one["batch"]) for one in printed["predictions"]] == [
        ("single", 1, 32),
        ("ddp", 2, 64),
    ]
    for one in printed["predictions"]:
        parts = ("compute", "exposed_communication", "wait", "bubble", "codec")
        assert sum(one[part] for part in parts) == pytest.approx(one["step_time"])
        assert set(one["explanation"]) == {"bound", "share", "sentence", "helps"}
        assert one["memory"][0]["count"] == one["ranks"]


def test_predict_text(run):
    code, out, _ = run("predict", *DIGITS, "--workers", "2", "--strategies", "ddp,dear", "--batch", "10", "--details")
    assert code == 0
    assert "ddp on ethernet-10g with 2 workers: " in out


def test_unmodeled_lookup_skew_is_noted_once():
    lookup = EmbeddingLookup(rows=1000, width=4, per_sample=10.0, skew=1.2)
    kernel = Kernel("aten.embedding.default", (((0, 10),),), ("int64",), (0, 0), (0, 160.0), lookup=lookup)
    layer = Layer(name="table", num_kernels=1, forward_bytes=160.0, forward_kernels=(kernel,))
    workload = Workload(name="skewed", source="chosen", layers=(layer,))

    def notes(compute, workload=workload):
        question = RunSpec(
            workload=workload,
            cluster=load_cluster("ethernet-10g"),
            strategy=parse("single"),
            ranks=1,
            batch=8,
            compute_model=parse_compute(compute),
        )
        return [note for note in predict_one(question).notes if "skew" in note]

    (note,) = notes("roofline")
    assert "profile:v100" in note
    assert notes("profile:v100") == notes("roofline", with_zipf_embedding_lookups(workload, 0.0)) == []


def test_predict_labels_simulated_and_analytical_results(run):
    _, closed, _ = run("predict", *DIGITS, "--workers", "2", "--json")
    _, simulated, _ = run("predict", *DIGITS, "--workers", "2", "--simulate", "--json")
    one, other = (json.loads(text)["predictions"][0] for text in (closed, simulated))
    assert (one["estimator"], other["estimator"]) == ("analytical model", "simulated")
    assert other["step_time"] == pytest.approx(one["step_time"], rel=0.02)


def test_infeasible_run_is_reported_and_others_continue(run):
    code, out, _ = run("predict", *DIGITS, "--workers", "1,2", "--strategies", "single", "--json")
    printed = json.loads(out)
    assert (code, len(printed["predictions"]), len(printed["failed"])) == (1, 1, 1)
    assert printed["failed"][0]["ranks"] == 2 and "trains in one process" in printed["failed"][0]["error"]


@pytest.mark.extended
def test_out_of_memory_prediction_exits_with_code_1(run, tmp_path):
    small = tmp_path / "small.toml"
    small.write_text(SMALL)
    code, out, _ = run("predict", "--task", "digits", "--cluster", str(small), "--workers", "1")
    assert code == 1
    assert out.startswith("Does not fit")


@pytest.mark.parametrize(
    ("args", "error_type", "named"),
    [
        ((), ConfigurationError, ["task", "workload"]),
        (("--workload", "resnet5O"), UnknownNameError, "'resnet50'?"),
        (("--task", "resnet50"), ConfigurationError, ["workload", "task"]),
        ((*DIGITS, "--batch", "8", "--batch-per-worker", "4"), ConfigurationError, ["batch", "batch_per_worker"]),
        ((*DIGITS, "--batch", "0"), ConfigurationError, ["batch"]),
        ((*DIGITS, "--workers", "2,x"), ConfigurationError, ["workers"]),
        ((*DIGITS, "--workers", "0"), ConfigurationError, ["workers"]),
        ((*DIGITS, "--compute", "magic"), UnknownNameError, "'magic'"),
        ((*DIGITS, "--strategies", "sync"), UnknownNameError, "'sync'"),
        (("--task", "digits", "--cluster", "ethernet10g"), UnknownNameError, "'ethernet-10g'?"),
    ],
)
def test_predict_rejects_invalid_options(args, error_type, named):
    assert_rejected(["predict", *args], error_type, named)


def test_each_bandwidth_gets_a_prediction_for_each_number_of_workers(run):
    code, out, _ = run("predict", "alexnet", "--workers", "2,4", "--bandwidth", "1Gbit/s,100Gbit/s", "--json")
    times = {(row["ranks"], row["bandwidth"]): row["step_time"] for row in json.loads(out)["predictions"]}
    assert code == 0
    assert set(times) == {(2, 1.25e8), (2, 1.25e10), (4, 1.25e8), (4, 1.25e10)}
    assert times[4, 1.25e8] > times[2, 1.25e8] > 10 * times[2, 1.25e10]


@pytest.mark.extended
@pytest.mark.parametrize("lists", ["--cluster ethernet-10g --workers 2,4", "--workers 4 --bandwidth 1Gbit/s,100Gbit/s"])
def test_plot_has_a_line_for_each_strategy(lists, run, tmp_path):
    code, _, _ = run("predict", "alexnet", "--strategies", "ddp,dear", *lists.split(), "--plot", f"{tmp_path}/a.svg")
    figure = (tmp_path / "a.svg").read_text()
    assert code == 0
    assert ">ddp<" in figure and ">dear<" in figure


@pytest.mark.parametrize(("bandwidth", "error_type"), [("10", UnitError), ("0Gbit/s", ConfigurationError)])
def test_invalid_bandwidth_is_rejected(bandwidth, error_type):
    assert isinstance(rejection("predict", "alexnet", "--bandwidth", bandwidth), error_type)
