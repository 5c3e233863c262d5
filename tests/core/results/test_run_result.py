"""The groups of a result, in the object and in its files."""

import json

import pytest

from geartrain.common import parts
from geartrain.common.errors import ConfigurationError, FormatVersionError
from geartrain.reports.loader import read_run
from tests.run_results import make_result

RESULT = make_result(workers=2, steps=1, losses={1: 0.5}, step_time=0.25, messages=6, residual=8, lost_workers={1: "x"})


def test_file_and_json_output_have_the_groups_of_the_object(tmp_path):
    written = RESULT.write(tmp_path, {})
    assert read_run(tmp_path) == written
    for content in (json.loads((tmp_path / "run.json").read_text()), written.as_json()):
        assert content["setup"]["workers"] == 2
        assert content["quality"]["losses"] == {"1": 0.5}
        assert content["timing"]["step_time"] == 0.25
        assert content["traffic"]["messages"] == 6
        assert content["memory"]["residual"] == 8
        assert content["nodes"]["lost_workers"] == {"1": "x"}


def test_field_of_another_group_cannot_be_set():
    with pytest.raises(TypeError, match="step_time"):
        RESULT.with_quality(step_time=1.0)


def test_file_of_the_flat_format_is_rejected(tmp_path):
    (tmp_path / "run.json").write_text(json.dumps({"format": 2, "command": "train", "strategy": "ddp"}))
    with pytest.raises(FormatVersionError, match="format 2"):
        read_run(tmp_path)


def test_only_html_needs_the_reports(monkeypatch):
    text = str(RESULT)
    assert "<svg" in RESULT.to_html()
    monkeypatch.setattr(parts, "_read_tables", dict)
    assert str(RESULT) == text
    with pytest.raises(ConfigurationError, match="reports"):
        RESULT.to_html()


def test_final_summary_repeats_only_the_warnings_and_the_chosen_strategy():
    result = RESULT.replace(chosen="diloco", choice={"Chose": "diloco: <time>", "Baseline": "<baseline>"})
    result = result.replace(notes=("<early>", "<late>"), startup_notes=("<early>", "<warning>"))
    result = result.with_warnings(["<warning>"])
    values = ["diloco", "<late>", "<warning>", "<early>", "<time>", "<baseline>"]
    assert [str(result).count(value) for value in values] == [1] * 6
    assert [str(result.without_startup_text()).count(value) for value in values] == [1, 1, 1, 0, 0, 0]


@pytest.mark.parametrize(("name", "is_held_out"), [("loss", True), ("training_set_loss", False)])
def test_only_held_out_metrics_are_labeled_as_evaluation(name, is_held_out):
    result = RESULT.with_quality(metrics={name: 3.25})
    assert ("evaluation" in result.headline()) == is_held_out
    assert str(result).count("3.25") == 1


def test_summary_stays_short_and_names_the_last_failed_node():
    events = [{"step": step, "kind": "failed", "name": f"spot-{step}"} for step in range(70)]
    events += [{"step": 80, "kind": "joined", "name": "pc"}] * 90
    text = str(RESULT.with_nodes(job_events=events))
    assert all(value in text for value in ("70", "90", "spot-69"))
    assert len(text.splitlines()) <= 20
