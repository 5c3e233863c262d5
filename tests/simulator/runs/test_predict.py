"""Tests of `geartrain.predict` and its text, notebook, data frame, file and HTML outputs."""

import csv
import json
import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest

import geartrain as gt
from geartrain.common.errors import ConfigurationError, TaskError
from tests.printed_text import unwrapped


@pytest.fixture(scope="module")
def found():
    return gt.predict(workload="alexnet", cluster="ethernet-10g", strategies=["ddp", gt.Single()], workers=[1, 2])


def test_each_run_has_prediction_or_failure_reason(found):
    assert [(str(one.spec.strategy), one.spec.ranks, one.spec.batch) for one in found] == [
        ("ddp", 1, 32),
        ("single", 1, 32),
        ("ddp", 2, 64),
    ]
    assert len(found) == 3 and found[-1].spec.ranks == 2
    assert [str(one).partition(":")[0] for one in found.failed] == ["single on ethernet-10g with 2 worker(s)"]


def test_run_predict_matches_predict(found):
    run = gt.Run(workload="alexnet", cluster="ethernet-10g", workers=2)
    assert run.predict().step_time == found[-1].step_time


def test_run_predict_explains_and_advises_like_predict():
    job = {"workload": "gpt2", "gpu": "2x4090", "batch": 256}
    (expected,) = gt.predict(**job, strategies="ddp")
    prediction = gt.Run(**job).predict()
    assert expected.explanation and expected.remedies
    assert (prediction.explanation, prediction.remedies) == (expected.explanation, expected.remedies)


def test_repr_has_table_and_explanations(found):
    assert repr(found).startswith("Fastest is ")
    text = unwrapped(found.details())
    assert "ddp on ethernet-10g with 2 workers: network bandwidth: " in text and "trains in one process" in text


def test_a_notebook_shows_a_table(found):
    markup = found._repr_html_()
    assert markup.count("<tr>") == 1 + len(found) and "<script" not in markup


def test_names_are_escaped_in_html():
    workload = gt.Run(workload="alexnet", workers=1).workload
    shown = gt.Run(workload=replace(workload, unmodeled_ops=("<script>alert(1)</script>",)), workers=1).predict()
    assert "<script>alert" not in shown._repr_html_() and "&lt;script&gt;" in shown._repr_html_()


def test_save_and_report(found, tmp_path):
    assert found.save(tmp_path / "new") == tmp_path / "new"
    told = json.loads((tmp_path / "new/predictions.json").read_text())
    assert [one["step_time"] for one in told["predictions"]] == [one.step_time for one in found]
    with (tmp_path / "new/predictions.csv").open() as file:
        rows = list(csv.DictReader(file))
    assert [float(row["step_time"]) for row in rows] == [one.step_time for one in found]
    page = found.report(tmp_path / "page.html")
    assert page.read_text().startswith("<!doctype html>")
    with pytest.raises(TaskError, match="this is a folder"):
        found.report(tmp_path)


def test_pandas(found, monkeypatch):
    """Uses a fake module, because pandas is not a dependency."""
    frame = SimpleNamespace(DataFrame=SimpleNamespace(from_records=lambda records: records))
    monkeypatch.setitem(sys.modules, "pandas", frame)
    assert found.to_pandas() == found.records()
    monkeypatch.setitem(sys.modules, "pandas", None)
    with pytest.raises(ConfigurationError, match="needs pandas, which is not installed"):
        found.to_pandas()


def test_errors_name_arguments_and_not_flags():
    """The same message names `--compute` on the command line."""
    with pytest.raises(ConfigurationError, match=r"takes no time by constant:0 s; give another compute$"):
        gt.Run(workload="alexnet", workers=1, compute="constant:0 s").predict()
