"""The groups of a result, in the object and in its files."""

import json

import pytest

from geartrain.common import parts
from geartrain.common.errors import ConfigurationError, TaskError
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
    with pytest.raises(TaskError, match="format"):
        read_run(tmp_path)


def test_only_html_needs_the_reports(monkeypatch):
    text = str(RESULT)
    assert "<svg" in RESULT.to_html()
    monkeypatch.setattr(parts, "_read_tables", dict)
    assert str(RESULT) == text
    with pytest.raises(ConfigurationError, match="reports"):
        RESULT.to_html()
