"""Tests for building report sections and resuming a validation, without actual runs."""

import itertools
import json

import pytest
from rich.console import Console

from geartrain.common.errors import ConfigurationError
from geartrain.engines.emulated.engine import EmulatedEngine
from geartrain.papers.validation import simulator_accuracy
from geartrain.papers.validation.case_config import STUDIES_DIR, VALIDATION_CONFIG_FILE, load_validation_config
from geartrain.papers.validation.case_runner import (
    CaseRunner,
    ValidationCaseResult,
    busiest_link_seconds,
    mean_step_breakdown,
)
from geartrain.papers.validation.report_section import (
    ValidationSection,
    section_items,
    validation_json,
)
from geartrain.papers.validation.simulator_accuracy import (
    TABLE_COLUMNS,
    accuracy_report_section,
    describe_outcome,
    run_cases,
)
from geartrain.perf.cluster import Placement
from geartrain.report.result import print_display_items
from tests.papers.validation.outcomes import case, outcome
from tests.perf.trace.logs import BlockedInterval, rank, record

FILE = load_validation_config(STUDIES_DIR / VALIDATION_CONFIG_FILE)
KEYS = [
    "grid",
    "engine",
    "task",
    "strategy",
    "cluster",
    "workers",
    "ranks",
    "batch",
    "steps",
    "simulated",
    "measured",
    "errors",
    "bandwidth_term",
    "small_collective",
    "host_busy",
    "folders",
    "failed",
    "config",
    "trustworthy",
    "why_not",
]


class ProgressLog:
    def __init__(self):
        self.lines = []

    def start(self, what):
        self.lines.append(what)

    def done(self, what):
        self.lines.append(what)


def section():
    bound = outcome(2.0, 4.0, on=case("parameter_server"), host_busy=0.9)
    lost = ValidationCaseResult(case=case("peer_to_peer"), failed="rank 1 was lost\n  see there")
    return accuracy_report_section("emulated", FILE, [outcome(1.02, 1.0), bound, lost])


def test_a_section_shows_every_cell_with_its_error():
    found = section()
    assert [row[TABLE_COLUMNS.index("trustworthy")] for row in found.rows] == [
        "yes",
        "host-bound: host busy 90%",
        "failed",
    ]
    assert found.rows[0][7] == pytest.approx(0.02) and found.rows[1][7] == -0.5 and found.rows[2][7] is None
    assert found.missed == 2  # a third of the cases is trustworthy, and one failed
    assert "g: cases that failed, none: 1 (g: peer_to_peer, digits, 2 workers, ethernet-1g)   MISSED" in found.notes


def test_json_has_its_keys():
    whole = json.loads(json.dumps(validation_json({"emulated": section()}, quick=True)))
    assert list(whole) == ["format", "versions", "quick", "missed", "sections"]
    assert (whole["format"], whole["quick"], whole["missed"]) == (1, True, 2)
    emulated = whole["sections"]["emulated"]
    assert list(emulated) == ["title", "columns", "rows", "notes", "missed", "known", "details"]
    assert list(emulated["details"]) == ["cases", "thresholds", "order"]
    entry = emulated["details"]["cases"][1]
    assert list(entry) == KEYS
    assert (entry["ranks"], entry["trustworthy"], entry["simulated"]["step_time"]) == (3, False, 2.0)
    assert emulated["details"]["order"] == [{"group": ["g", "digits", "ethernet-1g", 2], "tau": 1.0}]


def test_a_real_cell_is_shown_without_a_verdict():
    found = accuracy_report_section(
        "real", FILE, [outcome(2.0, 1.0, on=case(engine="real", judged=False), host_busy=None)]
    )
    assert (found.missed, found.rows[0][-1], found.rows[0][-2]) == (0, "-", None)
    assert found.details["cases"][0]["trustworthy"] is None


def test_table_shows_units_and_percentages():
    found = ValidationSection(
        title="T", columns=("a [s]", "b [%]", "c"), rows=[(0.0021, 0.5, True), (1.0, None, "[x]")]
    )
    console = Console(width=60, record=True)
    print_display_items(console, section_items(found))
    lines = [line.split() for line in console.export_text().splitlines()]
    assert ["[ms]", "[%]", "c"] in lines and ["2.1", "+50.0", "yes"] in lines and ["1000", "-", "[x]"] in lines


def test_a_section_without_rows_says_why(capsys):
    empty = ValidationSection(title="T", columns=("a",), rows=[], notes=["not run: no links here"])
    print_display_items(Console(), section_items(empty))
    assert capsys.readouterr().out.strip().splitlines() == ["T", "not run: no links here"]


def test_row_length_mismatch_raises():
    with pytest.raises(ValueError, match=r"1 values .* 2 columns"):
        ValidationSection(title="T", columns=("a", "b"), rows=[("x",)])


def test_the_bandwidth_term_is_that_of_the_busiest_link():
    run = record()
    run.link_bytes = {"node-0.up": 3e6, "node-1.down": 6e6}
    rate = {link.name: link.capacity for link in Placement(case().cluster, 2).links}["node-1.down"]
    assert busiest_link_seconds(case(), run) == pytest.approx(6e6 / rate / 3)
    run.link_bytes = {}
    assert busiest_link_seconds(case(), run) is None


def test_resume_loads_finished_cases(tmp_path, monkeypatch):
    ran = []

    def fake(self, one):
        ran.append(str(one.strategy))
        return outcome(1.02, 1.0, on=one, folders={"simulated": "runs/a"})

    monkeypatch.setattr(CaseRunner, "_run", fake)
    both = [case("ddp"), case("peer_to_peer")]
    first = run_cases(both[:1], tmp_path, False, ProgressLog())
    progress_log = ProgressLog()
    second = run_cases(both, tmp_path, True, progress_log)
    assert ran == ["ddp", "peer_to_peer"]
    assert second.outcomes[0] == first.outcomes[0]
    assert "(read)" in progress_log.lines[1] and "(read)" not in progress_log.lines[3]
    run_cases([case("ddp", steps=4)], tmp_path, True, ProgressLog())
    assert ran[-1] == "ddp", "of another configuration"


def test_interrupt_keeps_finished_cases(tmp_path, monkeypatch):
    def fake(self, one):
        if str(one.strategy) == "peer_to_peer":
            raise KeyboardInterrupt
        return outcome(on=one)

    monkeypatch.setattr(CaseRunner, "_run", fake)
    found = run_cases([case("ddp"), case("peer_to_peer")], tmp_path, False, ProgressLog())
    assert found.interrupted and [str(one.case.strategy) for one in found.outcomes] == ["ddp"]
    assert [path.name for path in (tmp_path / "cases").iterdir()] == [f"{case().name}.json"]


def test_unavailable_engine_is_reported(monkeypatch):
    def refused(self, *args, **options):
        raise ConfigurationError("no network namespaces here")

    monkeypatch.setattr(EmulatedEngine, "run", refused)
    found = simulator_accuracy.engine_unavailable_section("emulated")
    assert found.missed == 0 and "no network namespaces here" in found.notes[0]
    assert simulator_accuracy.engine_unavailable_section("real") is None


def test_outcome_is_summarized_in_one_line():
    assert describe_outcome(ValidationCaseResult(case=case(), failed="lost\nmore")).endswith(
        "ethernet-1g: failed: lost"
    )
    assert describe_outcome(outcome(1.1, 1.0)).endswith("1.1 s simulated, 1 s measured, +10.0%")


def test_phases_average_workers_and_step_time_uses_slowest():
    """In step 1 rank 0 computes for 3 s and waits for 1 s, rank 1 computes for 6 s; step 0 warms up."""
    first = rank(0, blocked=[BlockedInterval(1.0, 2.0, None, "", "queue")], steps=[(0.0, 1.0), (1.0, 5.0)])
    second = rank(1, steps=[(0.0, 1.0), (1.0, 7.0)])
    server = rank(2, steps=[(0.0, 1.0), (1.0, 9.0)], role="server")
    run = record(first, second, server)
    found = mean_step_breakdown(run)
    assert (found.step_time, found.compute, found.wait, found.exposed_communication) == (6.0, 4.5, 0.5, 0.0)
    assert mean_step_breakdown(None) is None


@pytest.mark.parametrize(("steps", "counted"), [(1, 1), (2, 1), (3, 2), (6, 4), (8, 5)])
def test_a_third_of_the_steps_warms_up(steps, counted):
    """Warm-up steps take 9 s and the others 1 s. A single-step run has no warm-up."""
    warm_up = steps - counted
    ends = list(itertools.accumulate(9.0 if step < warm_up else 1.0 for step in range(steps)))
    one = rank(0, steps=list(zip([0.0, *ends], ends, strict=False)))
    assert mean_step_breakdown(record(one)).step_time == 1.0
