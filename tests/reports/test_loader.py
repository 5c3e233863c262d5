import json
import math

import pytest

from geartrain.common.errors import TaskError
from geartrain.reports.loader import read_run, read_runs, read_trace
from tests.reports.html_helpers import runs_table_html
from tests.reports.run_folders import make_record, write_grid, write_run


def test_saved_run_round_trips(tmp_path):
    run = read_run(write_run(tmp_path, make_record(2, delay=0.001, server=True), analytical_step_time=0.01))
    assert (run.setup.strategy, run.setup.engine, run.setup.cluster, run.setup.workers) == (
        "ddp",
        "simulated",
        "ethernet-1g",
        1,
    )
    assert run.setup.subject == "digits"
    assert run.timing.step_time == pytest.approx(0.007)
    assert run.timing.wait == pytest.approx(0.001)
    assert run.throughput == pytest.approx(8 / 0.007)
    assert run.timing.analytical_model_error == pytest.approx(-0.3)
    assert run.traffic.max_bytes_sent == 2000  # the server sends twice what the worker does
    assert run.nodes.waits == [(0, 1, pytest.approx(0.004))]
    assert run.quality.metric_name == "accuracy"
    assert read_trace(run)["traceEvents"]


def test_compression_columns_appear_only_with_a_codec(tmp_path):
    summary = {"codec": 0.001, "communication": 0.002, "hidden_communication": 0.0005, "residual": 2048}
    runs = [
        read_run(write_run(tmp_path / "a", make_record(2), **summary)),
        read_run(write_run(tmp_path / "b", make_record(2))),
    ]
    assert "<th" in runs_table_html(runs[1:]) and "codec" not in runs_table_html(runs[1:])
    for expected in ("codec", "1 ms", "in flight", "2 ms", "hidden comm.", "500 us", "residual memory", "2 KiB"):
        assert f">{expected}<" in runs_table_html(runs)


def test_metric_that_is_not_a_number_is_read_back(tmp_path):
    run = read_run(write_run(tmp_path, make_record(2), metrics={"loss": math.nan}))
    assert math.isnan(run.quality.metric)


def test_comparison_keeps_its_order_and_lists_failed_runs(tmp_path):
    write_grid(tmp_path, strategies=("ddp", "peer_to_peer"), ranks=(2, 4), failed=("ring",))
    runs = read_runs([tmp_path])
    names = [(run.setup.strategy, run.setup.workers) for run in runs]
    assert names == [(name, workers) for workers in (2, 4) for name in ("ddp", "peer_to_peer", "ring")]
    assert [run.setup.strategy for run in runs if run.error] == ["ring", "ring"]


def test_merged_folders_count_each_run_once(tmp_path):
    grid = write_grid(tmp_path / "grid", ranks=(2,))
    other = write_run(tmp_path / "other", make_record(2), strategy="ad_psgd")
    assert len(read_runs([grid, other, grid / "ddp--2"])) == 3


def test_missing_values_load_as_none(tmp_path):
    (tmp_path / "run.json").write_text(json.dumps({"setup": {"command": "compare", "strategy": "x"}}))
    (tmp_path / "trace.json.gz").write_bytes(b"no gzip")
    run = read_run(tmp_path)
    assert (
        run.setup.strategy,
        run.timing.step_time,
        run.throughput,
        run.timing.analytical_model_error,
        list(run.quality.losses),
    ) == (
        "x",
        None,
        None,
        None,
        [],
    )
    assert read_trace(run) is None


@pytest.mark.parametrize(("content", "expected"), [("{", "it is not JSON"), ("[1]", "expected an object, got")])
def test_corrupt_run_file_raises_with_its_path(tmp_path, content, expected):
    (tmp_path / "run.json").write_text(content)
    with pytest.raises(TaskError, match=expected) as caught:
        read_runs([tmp_path])
    assert "run.json" in str(caught.value)


def test_folder_without_runs_raises(tmp_path):
    with pytest.raises(TaskError, match="there is no run in"):
        read_runs([tmp_path])
