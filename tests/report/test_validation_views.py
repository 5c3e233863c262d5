"""Tests for the report sections that compare predictions with measurements."""

import json
import re

import pytest

from geartrain.common.errors import TaskError
from geartrain.report.loader import read_runs
from geartrain.report.page import report_html, write_report
from geartrain.report.prediction_error import SavedValidationSection, compare_paired_runs, read_validations
from geartrain.report.run_pairs import pair_runs, paired_timeline
from geartrain.report.validation_views import (
    MAX_EXPANDED_NOTES,
    MAX_EXPANDED_ROWS,
    MAX_PAIRED_TIMELINES,
    accuracy_view,
    section_view,
)
from tests.report.html_helpers import ParsedHtml
from tests.report.run_folders import (
    make_record,
    make_section,
    make_validation_entry,
    write_run,
    write_validation,
)


def write_pair(folder, *, scale=1.2, engine="emulated", strategy="ddp", ranks=3, steps=4, repeat=""):
    for name, factor in (("simulated", 1.0), (engine, scale)):
        record = make_record(ranks, steps=steps, scale=factor)
        record.engine = name
        write_run(folder / f"{strategy}-{name}{repeat}", record, strategy=strategy)
    return folder


def render_folder(folder):
    runs = read_runs([folder])
    return report_html(runs, read_validations([folder], runs))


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
    with pytest.raises(TaskError, match="is not a valid result of `reproduce`"):
        write_report(tmp_path)


def test_summary_warns_if_all_runs_are_host_bound(tmp_path):
    folder = write_validation(
        tmp_path,
        [make_validation_entry("alike", "ddp", 1.0, 2.0, untrusted_reason="host-bound: host busy 95%")],
    )
    assert "None of 1 measurements is trustworthy" in render_folder(folder)


def test_runs_are_paired_by_configuration(tmp_path):
    write_pair(tmp_path)
    write_pair(tmp_path, engine="real", strategy="peer_to_peer")
    write_run(tmp_path / "lonely", make_record(3), strategy="lonely")
    pairs = pair_runs(read_runs([tmp_path]))
    assert {(pair.measured.strategy, pair.measured.engine) for pair in pairs} == {
        ("ddp", "emulated"),
        ("peer_to_peer", "real"),
    }
    assert all(pair.predicted.engine == "simulated" for pair in pairs)


def test_repeated_measurements_use_the_median(tmp_path):
    for repeat, scale in enumerate((3.0, 1.5, 1.0)):
        write_pair(tmp_path, scale=scale, repeat=str(repeat))
    (pair,) = pair_runs(read_runs([tmp_path]))
    assert pair.measured.step_time == pytest.approx(0.004 + 0.001 + 1.5 * 0.002)


def test_comparison_of_two_engines_does_not_claim_trustworthiness(tmp_path):
    write_pair(tmp_path)
    text = "".join(ParsedHtml(render_folder(tmp_path)).texts)
    assert "One configuration ran on two engines. The median step time error is 5.4%" in text
    assert "trustworthy" not in text and "host-bound" not in text
    assert "Predicted and measured, on one time axis" in text
    assert "Run details" in text


def test_single_engine_has_no_accuracy_section(tmp_path):
    write_run(tmp_path / "a", make_record(2))
    assert "Predicted and measured" not in render_folder(tmp_path)


def test_paired_timeline_shares_steps_and_axis(tmp_path):
    write_pair(tmp_path)
    (pair,) = pair_runs(read_runs([tmp_path]))
    timeline = paired_timeline(pair, 8000)
    names = [row.name for row in timeline.rows]
    assert names[0] == "simulated" and names[4] == "emulated" and len(names) == 8
    assert names[1] == "simulated, rank 0" and timeline.rows[1].label == "rank 0"
    ends = [max(item.begin + item.length for item in row.main) for row in timeline.rows if row.main]
    assert ends[:3] == pytest.approx([3 * 7.0e6] * 3, rel=1e-6) and ends[3:] == pytest.approx([3 * 7.4e6] * 3, rel=1e-6)
    assert timeline.length == max(ends)
    # A small budget leaves fewer steps, the same for both.
    few = paired_timeline(pair, 2 * 3 * 9)
    assert few.steps == 1 and few.description.startswith("step 1")


def test_missing_trace_gives_a_placeholder(tmp_path):
    write_pair(tmp_path)
    (tmp_path / "ddp-emulated" / "trace.json.gz").unlink()
    (pair,) = pair_runs(read_runs([tmp_path]))
    assert paired_timeline(pair, 8000) is None
    assert "One of the two runs has no readable trace" in render_folder(tmp_path)


def test_timelines_are_limited_to_the_largest_errors(tmp_path):
    for index in range(MAX_PAIRED_TIMELINES + 2):
        write_pair(tmp_path, strategy=f"s{index:02}", scale=1.0 + index / 100)
    view = accuracy_view(compare_paired_runs(read_runs([tmp_path])))
    assert (len(view.timelines), view.num_omitted) == (MAX_PAIRED_TIMELINES, 2)
    assert view.timelines[0][0].startswith("s13") and view.timelines[-1][0].startswith("s02")


@pytest.mark.parametrize("num", [MAX_EXPANDED_ROWS, MAX_EXPANDED_ROWS + 1])
def test_long_table_expands_the_notes_instead(num):
    missed = [f"figure {i}   MISSED" for i in range(MAX_EXPANDED_NOTES + 1)]
    rows = [(i,) for i in range(num)]
    view = section_view(
        SavedValidationSection(
            name="published", title="figures", columns=("figure",), rows=rows, notes=missed, missed=len(missed)
        )
    )
    assert (view.notes_open, view.table_open) == ((False, True) if num == MAX_EXPANDED_ROWS else (True, False))
