import pytest

from geartrain.core.trace.chrome_trace import chrome_trace
from geartrain.core.trace.summary import summarise
from geartrain.core.trace.time_breakdown import compute_run_time_breakdown
from geartrain.reports.timeline import TimelineInterval, build_timeline, select_ranks_to_display, timeline_view
from geartrain.reports.views import FigureView
from tests.reports.html_helpers import figure_html
from tests.reports.run_folders import make_record


def make_timeline(record, max_intervals=10_000):
    parts = compute_run_time_breakdown(record)
    return build_timeline(chrome_trace(record, parts), summarise(record, parts)["ranks"], max_intervals)


def test_window_covers_three_steps_after_warm_up():
    timeline = make_timeline(make_record(2, steps=5, delay=0.001))
    assert timeline.description == "steps 1 to 3 on all 2 ranks"
    assert (timeline.begin, timeline.length) == (7_000_000, 21_000_000)
    assert timeline.rows[0].main[:1] == [TimelineInterval(0, 4_000_000, "compute", "compute")]
    kinds = [item.kind for item in timeline.rows[0].main]
    assert kinds.count("wait") == kinds.count("exposed") == 3
    assert timeline.rows[1].steps[0].tooltip == "step 1, loss 1"


def test_single_step_is_shown():
    assert make_timeline(make_record(2, steps=1)).description == "step 0 on all 2 ranks"


def test_tooltips_have_operation_names_and_sizes():
    tips = {item.tooltip for item in make_timeline(make_record(2)).rows[1].in_flight}
    assert tips == {"all_reduce\nsends 2 kB in 2 message(s)\ntensor of 4 kB\nbetween ranks 0, 1"}


def test_background_tasks_are_hidden_for_many_ranks():
    few, many = make_timeline(make_record(3, background=True)), make_timeline(make_record(20, background=True))
    assert "background task averaging: mix <b>models</b>" in {item.tooltip for item in few.rows[0].background}
    assert not any(row.background for row in many.rows)
    assert many.description == "steps 1 to 3 on all 20 ranks, without background tasks"


def test_small_interval_budget_shortens_the_window():
    assert make_timeline(make_record(2, steps=5), max_intervals=20).description == "steps 1 to 2 on all 2 ranks"
    part = make_timeline(make_record(8, steps=5), max_intervals=20)
    assert part.description == "the first part of step 1 on all 8 ranks"
    assert sum(len(row.main) + len(row.in_flight) + len(row.steps) for row in part.rows) <= 20


@pytest.mark.parametrize(("count", "shown"), [(64, 64), (65, 12), (1000, 12)])
def test_large_runs_show_extreme_and_median_ranks(count, shown):
    ranks = [{"rank": i, "role": "worker", "wait": float(count - i)} for i in range(count)]
    chosen = select_ranks_to_display(ranks)
    assert len(chosen) == shown
    assert {0, count - 1} <= set(chosen)
    if shown < count:
        assert count // 2 in chosen


def test_selected_ranks_include_servers():
    ranks = [{"rank": i, "role": "server" if i == 99 else "worker", "wait": 1.0} for i in range(100)]
    assert 99 in select_ranks_to_display(ranks)


def test_empty_trace_has_no_timeline():
    assert build_timeline({"traceEvents": []}, [], 100) is None
    assert build_timeline({}, [], 100) is None


def test_view_escapes_its_data_and_lists_all_kinds():
    timeline = make_timeline(make_record(2, steps=3, background=True))
    html = figure_html(FigureView("Timeline", "", timeline=timeline_view(timeline)))
    assert "\\u003cb\\u003emodels" in html and "<b>models" not in html
    for kind in ("compute", "exposed", "wait", "in_flight", "background"):
        assert f'class="kind-{kind}"' in html
