"""Tests for the report of a validation's output folder."""

import json
import re

import pytest

from geartrain.common.errors import TaskError
from geartrain.papers.validation.page import MAX_EXPANDED_NOTES, MAX_EXPANDED_ROWS, subsection_view, validation_sections
from geartrain.report.page import write_report
from tests.report.html_helpers import ParsedHtml
from tests.report.run_folders import make_record, make_section, make_validation_entry, write_run, write_validation


def render_folder(folder):
    return write_report(folder, sections=validation_sections([folder])).read_text()


@pytest.fixture
def validation(tmp_path):
    return write_validation(tmp_path / "checked")


def test_validation_page_summarizes_errors(validation):
    html = render_folder(validation)
    page = ParsedHtml(html)
    assert page.stack == []
    text = "".join(page.texts)
    assert "1 threshold was missed." in text
    assert "2 of 3 measurements are trustworthy. The median step time error is 16.9%" in text
    assert "the largest is +30.0% (digits, peer_to_peer, star-1g, 4 workers, alike); 1 of 2 within 12%." in text
    assert "alike: worst error: 0.3   MISSED" in text and 'class="bad"' in html
    assert "step time (host-bound)" in text and "-66.7%" in text
    assert "digits, ddp, star-1g, 4 workers, alike: 100 ms predicted, 104 ms measured (emulated), -3.8%" in text
    # The runs of a validation appear only as pairs.
    assert "Run details" not in text and "All runs" not in text
    assert html.count('<svg class="timeline"') == 1


def test_section_table_formats_units_and_marks_failures(validation):
    html = render_folder(validation)
    assert "104 ms" in html and "-4.0%" in html and ">yes<" in html
    assert re.search(r'<tr class="failed"><th scope="row">single</th><td class="numeric">–</td>', html)


def test_validation_and_other_runs_share_a_page(validation):
    write_run(validation / "other", make_record(2), strategy="other")
    text = "".join(ParsedHtml(render_folder(validation)).texts)
    assert "Validation: checked" in text and "Run details" in text and "other" in text


def test_validation_without_runs_renders(tmp_path):
    section = make_section("t", ["a"], [[1.0]])
    (tmp_path / "validation.json").write_text(json.dumps({"format": 1, "missed": 0, "sections": {"network": section}}))
    text = "".join(ParsedHtml(render_folder(tmp_path)).texts)
    assert "No thresholds were missed." in text and "1 row, 0 missed" in text


def test_known_misses_are_counted(tmp_path):
    section = {**make_section("t", ["a"], [[1.0]]), "known": 3}
    (tmp_path / "validation.json").write_text(json.dumps({"format": 1, "missed": 0, "sections": {"network": section}}))
    text = "".join(ParsedHtml(render_folder(tmp_path)).texts)
    assert "No thresholds were newly missed. 3 are known misses." in text and "1 row, 3 missed" in text


def test_long_note_list_is_collapsed(tmp_path):
    section = make_section("t", ["a"], [[1.0]], notes=[f"note {i}" for i in range(MAX_EXPANDED_NOTES + 1)])
    (tmp_path / "validation.json").write_text(json.dumps({"format": 1, "missed": 0, "sections": {"network": section}}))
    assert f"<summary>{MAX_EXPANDED_NOTES + 1} notes, 0 missed</summary>" in render_folder(tmp_path)


@pytest.mark.parametrize(
    "content", [{"format": 2, "sections": {}}, {"format": 1}, [], {"format": 1, "missed": 0, "sections": {"a": {}}}]
)
def test_malformed_validation_file_raises(tmp_path, content):
    (tmp_path / "validation.json").write_text(json.dumps(content))
    with pytest.raises(TaskError, match=r"validation\.json"):
        validation_sections([tmp_path])


def test_summary_warns_if_all_runs_are_host_bound(tmp_path):
    folder = write_validation(
        tmp_path,
        [make_validation_entry("alike", "ddp", 1.0, 2.0, untrusted_reason="host-bound: host busy 95%")],
    )
    assert "None of 1 measurements is trustworthy" in render_folder(folder)


@pytest.mark.parametrize("num", [MAX_EXPANDED_ROWS, MAX_EXPANDED_ROWS + 1])
def test_long_table_expands_the_notes_instead(num):
    missed = [f"figure {i}   MISSED" for i in range(MAX_EXPANDED_NOTES + 1)]
    rows = [(i,) for i in range(num)]
    view = subsection_view({**make_section("figures", ["figure"], rows, notes=missed, missed=len(missed)), "known": 0})
    assert (view.notes_open, view.table_open) == ((False, True) if num == MAX_EXPANDED_ROWS else (True, False))
