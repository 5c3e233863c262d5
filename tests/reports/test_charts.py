"""Tests for the Altair charts, mostly on the SVG that they render to."""

import math
import re
import subprocess
import sys
from dataclasses import replace
from xml.etree import ElementTree

import pytest

from geartrain.reports.charts import (
    COLORS,
    ChartAxis,
    HeatmapCell,
    LineSeries,
    StackedTimeBar,
    auto_axis,
    bar_chart,
    heatmap_chart,
    line_chart,
    stack_charts,
    stacked_time_chart,
)
from geartrain.reports.rendering import render_svg

X, Y = ChartAxis(title="time", quantity="time"), ChartAxis(title="loss")
LINE = LineSeries(name="a", points=[(0.001, 4.0), (0.002, 2.0)], color=0)
BANDED = replace(LINE, band=[(0.001, 3.0, 5.0), (0.002, 1.0, 3.0)])


def find_marks(chart, kind):
    root = ElementTree.fromstring(render_svg(chart))
    return [mark for group in root.iter() if f"mark-{kind} role-mark" in group.get("class", "") for mark in group]


def numbers(text):
    return [float(number) for number in re.findall(r"-?[\d.]+", text)]


def test_only_a_wide_positive_range_gets_a_log_axis():
    assert [auto_axis([low, 100.0], "t").log for low in (1.0, 0.0, 50.0)] == [True, False, False]


@pytest.mark.extended
def test_line_tooltips_have_values_with_units():
    assert find_marks(line_chart([LINE], X, Y), "symbol")[0].get("aria-label") == "a\ntime: 1 ms\nloss: 4"


def test_band_surrounds_its_line_in_the_same_color():
    assert not find_marks(line_chart([LINE], X, Y), "area")
    chart = line_chart([BANDED], X, Y)
    (area,), (line,) = find_marks(chart, "area"), find_marks(chart, "line")
    band_y, line_y = numbers(area.get("d"))[1::2], numbers(line.get("d"))[1::2]
    assert 0 <= min(band_y) < min(line_y) < max(line_y) < max(band_y)
    assert area.get("fill") == line.get("stroke")


@pytest.mark.parametrize(("suffix", "magic"), [("pdf", b"%PDF"), ("png", b"\x89PNG"), ("svg", b"<svg")])
def test_chart_saves_to_a_file(tmp_path, suffix, magic):
    path = tmp_path / f"loss.{suffix}"
    line_chart([BANDED], X, Y).save(path)
    assert path.read_bytes().startswith(magic)


@pytest.mark.parametrize("log", [False, True])
@pytest.mark.parametrize("points", [[(1.0, 0.0)], [(1.0, 3.0), (2.0, 3.0)], [(1.0, math.nan), (2.0, math.inf)]])
def test_degenerate_lines_render(points, log):
    assert "NaN" not in render_svg(line_chart([replace(LINE, points=points)], X, replace(Y, log=log)))


def test_bar_segments_are_proportional_and_may_be_empty():
    chart = stacked_time_chart(
        [StackedTimeBar(name="a", segments=(1, 2, 1)), StackedTimeBar(name="b", segments=(0, 0, 0))]
    )
    compute, exposed, _ = find_marks(chart, "rect")
    assert numbers(exposed.get("d"))[2] == pytest.approx(2 * numbers(compute.get("d"))[2], abs=0.02)
    assert "50.0% of 4 s" in exposed.get("aria-label")


def test_long_bar_label_is_truncated_before_its_suffix():
    svg = render_svg(
        stacked_time_chart([StackedTimeBar(name="n" * 80, segments=(1, 0, 0), label_suffix=", 4 workers")])
    )
    assert "…, 4 workers<" in svg and "n" * 80 + ", 4 workers" in svg


@pytest.mark.parametrize("text", ["</text><img src=x>\"'&\\", "a\x00\x1b\ud800\u2028b", "__proto__"])
def test_hostile_labels_render_as_text(text):
    cell = HeatmapCell(0, 0, "A", text)
    for chart in (
        line_chart([replace(LINE, name=text, dash_legend_label=text)], X, Y),
        stacked_time_chart([StackedTimeBar(name=text, segments=(1, 0, 0))]),
        bar_chart([(text, 1.0, text)], X),
        heatmap_chart([cell], columns=[text], rows=[text], x_title="x", y_title="y"),
    ):
        tags = {node.tag.partition("}")[2] for node in ElementTree.fromstring(render_svg(chart)).iter()}
        assert {"path", "text"} <= tags <= {"svg", "g", "rect", "path", "line", "text", "tspan"}


def test_charts_use_only_colors_that_dark_mode_replaces():
    assert len(set(COLORS.values())) == len(COLORS)
    bar = StackedTimeBar(name="a", segments=(1, 1, 1), analytical_seconds=3)
    for chart in (line_chart([replace(BANDED, dash_legend_label="v")], X, Y), stacked_time_chart([bar])):
        used = set(re.findall(r' (?:fill|stroke)="([^"]+)"', render_svg(chart)))
        assert used <= {*COLORS.values(), "none", "transparent"}


@pytest.mark.multi
def test_importing_the_report_does_not_import_altair():
    code = "import sys, geartrain.reports.page; assert not {'altair', 'vl_convert'} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=90)


@pytest.mark.parametrize("quantity", ["memory", "rate", "size", "time"])
@pytest.mark.parametrize(("log", "include_zero"), [(False, True), (False, False), (True, False)])
@pytest.mark.parametrize(("low", "high"), [(3.1e9, 8.5e10), (7.7e5, 9.9e5)])
def test_axis_labels_are_round(quantity, log, include_zero, low, high):
    x = ChartAxis(title="x", quantity=quantity, log=log, include_zero=include_zero)
    svg = render_svg(line_chart([replace(LINE, points=[(low, 1.0), (high, 1.0)])], x, Y))
    x_labels = re.search(r"role-axis-label.*?</g>", svg)[0]
    digits = [re.sub(r"[.,]", "", label).strip("0") for label in re.findall(r">([\d.,]+)</text>", x_labels)]
    assert len(digits) >= 2 and max(map(len, digits)) <= 2


def test_stacked_heatmaps_keep_their_own_labels():
    cell = HeatmapCell(0, 0, "1", "a cell")
    charts = {}
    for title, label in {"first": "apples", "second": "pears", "third": "pears"}.items():
        charts[title] = heatmap_chart([cell], columns=[label], rows=["row"], x_title="", y_title="")
    svg = render_svg(stack_charts(charts))
    assert (svg.count(">apples<"), svg.count(">pears<")) == (1, 2)
