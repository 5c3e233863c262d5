"""Altair charts for reports, notebooks and image files.

Altair takes about a second to import, so each function imports it on demand.

Text from a run folder must only be passed as data or as a title, never as a field name or in a Vega expression.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import TYPE_CHECKING, Any, Literal

from geartrain.common.table_format import format_table_time

if TYPE_CHECKING:
    import altair as alt

WIDTH_PIXELS = 400
"""Chart width in pixels. Three charts fit side by side on a desktop, and one fills a phone screen."""

PALETTE = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#5a5a5a", "#332288")
"""Series colors: six of the colorblind-safe palette of Okabe and Ito, a gray, and Paul Tol's indigo.

Do not darken them: a darker orange looks like the vermilion to a reader with red-green color blindness.
"""

GRAY_PALETTE_INDEX = 6
"""Index in `PALETTE` of the color for baselines."""

COLORS = {
    "text": "#1b1f24",
    "muted": "#59636e",
    "grid": "#e6eaee",
    "card": "#ffffff",
    "exposed": "#d9620a",
    "wait": "#dccb60",
    **{f"c{index}": color for index, color in enumerate(PALETTE)},
}
"""All chart colors by CSS variable name.

They must be distinct, because the report's dark mode finds the elements to recolor by their color value.
"""

PHASE_COLORS = {"compute": PALETTE[0], "exposed communication": COLORS["exposed"], "wait": COLORS["wait"]}
"""Colors of the phases of a training step, in stacking order."""

BEST_RUN_LABEL_PREFIX = "\u2605 "
"""Star that marks the name of the best run."""

_MARKER_SHAPES = ("circle", "square", "triangle-up", "diamond", "cross", "triangle-down")
_DASH_PATTERNS = ([1, 0], [6, 4], [2, 3], [9, 3, 2, 3])
_THICK_LABEL = "mean"
_THIN_LABEL = "a longer seed"
_TOP_LEGEND = {"orient": "top", "direction": "horizontal", "columns": 3}  # two legends do not fit below a chart
_WRAP_LABEL_EXPRESSION = "length(datum.label) > 44 ? [slice(datum.label, 0, 44), slice(datum.label, 44)] : datum.label"
_MAX_TOOLTIPS = 30  # per line; each adds an SVG element to the page
_MAX_MARKERS = 12  # a line with more points shows a marker at only some of them
_MAX_LABEL_LENGTH = 46
_MAX_TICKS = 6
_LEGEND_PIXELS = 300
_LEGEND_SYMBOL_PIXELS = 38  # with the padding, which leaves space for a wider fallback font
_PIXELS_PER_CHARACTER = 6
_MIN_RANGE_FOR_LOG_SCALE = 30
_DISPLAY_UNITS = {
    "time": ((1.0, "s"), (1e-3, "ms"), (1e-6, "us"), (1e-9, "ns")),
    "size": ((1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB"), (1.0, "B")),
    "memory": ((2.0**40, "TiB"), (2.0**30, "GiB"), (2.0**20, "MiB"), (2.0**10, "KiB"), (1.0, "B")),
    "rate": ((1.25e8, "Gbit/s"), (1.25e5, "Mbit/s"), (125.0, "kbit/s")),
    "count": ((1e9, "billion"), (1e6, "million"), (1e3, "thousand"), (1.0, "")),
}


@dataclass(frozen=True, kw_only=True)
class ChartAxis:
    """A numeric chart axis.

    Attributes:
        title: Axis title without the unit.
        quantity: "time" (values in seconds), "size" or "memory" (bytes), "rate" (bytes per second) or "count" to
            display the values in a suitable unit. Other quantities are displayed unscaled.
        log: Whether the scale is logarithmic. Points that are not positive are then left out.
        include_zero: Whether a linear scale includes zero.
        ticks: Tick positions. Chosen automatically if empty.
        maximum: Where the axis ends, cutting off lines that go further. By default it covers all values.
    """

    title: str
    quantity: str = "number"
    log: bool = False
    include_zero: bool = True
    ticks: Sequence[float] = ()
    maximum: float | None = None


@dataclass(frozen=True, kw_only=True)
class LineSeries:
    """One line of a line chart.

    Attributes:
        name: Legend label. Lines with the same name share a color and a legend entry.
        points: `(x, y)` pairs. Points that are not finite are left out.
        color: Index of the color and the marker shape. Wraps around.
        dash: Index into solid, dashed, dotted and dash-dotted. Wraps around.
        dash_legend_label: Label for the dash pattern in a second legend, such as "4 workers". Set it on all lines or on
            none.
        markers: Whether to draw point markers.
        thin: Whether to draw it thinner than the others, as for one run beside a mean.
        band: `(x, low, high)` triples of a shaded band behind the line, such as the range over seeds.
        curve: `(x, y)` pairs that the line follows, if it is not straight between `points`. They get no markers.
    """

    name: str
    points: Sequence[tuple[float, float]]
    color: int
    dash: int = 0
    dash_legend_label: str = ""
    markers: bool = True
    thin: bool = False
    band: Sequence[tuple[float, float, float]] = ()
    curve: Sequence[tuple[float, float]] = ()


@dataclass(frozen=True, kw_only=True)
class StackedTimeBar:
    """One bar of a stacked bar chart.

    Attributes:
        name: Label above the bar. Truncated if it is too long.
        segments: Seconds or bytes of each segment.
        label_suffix: End of the label, never truncated.
        analytical_seconds: Total in seconds according to the analytical model, drawn as a diamond.
        note: Text to show instead of the total.
        is_best: Whether to mark the label with a star.
    """

    name: str
    segments: Sequence[float]
    label_suffix: str = ""
    analytical_seconds: float | None = None
    note: str = ""
    is_best: bool = False


@dataclass(frozen=True)
class HeatmapCell:
    """One cell of a heatmap. `label` is printed on it if there is space."""

    column: int
    row: int
    label: str
    tooltip: str
    opacity: float = 1.0


def auto_axis(values: Sequence[float], title: str, quantity: str = "number") -> ChartAxis:
    """Return a log axis if `values` are positive and span more than a factor of 30, else a linear axis from zero."""
    log = bool(values) and 0 < _MIN_RANGE_FOR_LOG_SCALE * min(values) < max(values)
    return ChartAxis(title=title, quantity=quantity, log=log)


def display_unit(quantity: str, value: float) -> tuple[float, str]:
    """Return the size and name of the most readable unit for `value`, such as `(1e-3, "ms")`."""
    units = _DISPLAY_UNITS.get(quantity, ((1.0, ""),))
    return next((unit for unit in units if value >= unit[0]), units[-1])


def line_chart(
    series: Sequence[LineSeries],
    x: ChartAxis,
    y: ChartAxis,
    *,
    target: float | None = None,
    ringed: Sequence[tuple[float, float]] = (),
    ring_label: str = "best strategy",
    winner_changes: Sequence[tuple[float, float]] = (),
    events: Sequence[tuple[float, str]] = (),
) -> alt.LayerChart:
    """Return a line chart with a legend, and a shaded band for each series that has one.

    Args:
        target: The height of a dashed line.
        ringed, ring_label: Points to draw a ring around, and what the legend calls them.
        winner_changes: Ranges of x to shade.
        events: Positions on the x axis to mark with a vertical line, and their labels.
    """
    points = []
    markers = []
    bands = []
    for index, line in enumerate(series):
        keys: dict[str, Any] = {"line": index, "name": line.name, "variant": line.dash_legend_label}
        keys["seeds"] = _THIN_LABEL if line.thin else _THICK_LABEL
        rows = [{**keys, "x": px, "y": py} for px, py in line.points if _is_drawable(x, px) and _is_drawable(y, py)]
        curve = [{**keys, "x": px, "y": py} for px, py in line.curve if _is_drawable(x, px) and _is_drawable(y, py)]
        points += curve or rows
        label = f"{line.name}, {line.dash_legend_label}" if line.dash_legend_label else line.name
        for position, row in enumerate(rows[:: math.ceil(len(rows) / _MAX_TOOLTIPS) or 1]):
            # Staggered markers keep identical lines distinguishable.
            visible = line.markers and (len(rows) <= _MAX_MARKERS or position % 5 == index % 5)
            tooltip = f"{label}\n{_format_value(x, row['x'])}\n{_format_value(y, row['y'])}"
            markers.append(
                {
                    **row,
                    "shape": _MARKER_SHAPES[line.color % len(_MARKER_SHAPES)],
                    "opacity": int(visible),
                    "tooltip": tooltip,
                }
            )
        bands += [
            {**keys, "x": px, "y": low, "y2": high}
            for px, low, high in line.band
            if _is_drawable(x, px) and _is_drawable(y, high)
        ]

    heights = [row["y"] for row in points]
    if target is not None and _is_drawable(y, target):
        heights.append(target)
    else:
        target = None
    if y.log:
        for row in bands:  # a wide band may reach below zero
            row["y"] = max(row["y"], min(heights, default=row["y2"]) / 2)

    styles = {line.name: line.color for line in series}
    dashes = {line.dash_legend_label or line.name: line.dash for line in series}
    has_variants = any(line.dash_legend_label for line in series)
    stroke_legend = {"symbolType": "stroke", "symbolSize": 600, "symbolStrokeWidth": 2}
    dash = _categorical_encoding("variant" if has_variants else "name", dashes, _DASH_PATTERNS)
    shape = _categorical_encoding("name", styles, _MARKER_SHAPES)
    if has_variants:
        dash["legend"] = stroke_legend | _TOP_LEGEND
    elif len(set(dashes.values())) > 1:  # a legend symbol can show either the marker or the dash pattern
        dash["legend"] = stroke_legend
        shape = _unscaled_encoding("shape", "nominal")
    else:
        dash["legend"] = None
    shared = {
        "x": _axis_encoding("x", x, [row["x"] for row in points]),
        "y": _axis_encoding("y", y, heights),
        "color": _categorical_encoding("name", styles, PALETTE) | {"legend": _series_legend(list(styles))},
    }
    stroke = {"strokeDash": dash}
    if any(line.thin for line in series):
        width = _categorical_encoding("seeds", {_THICK_LABEL: 0, _THIN_LABEL: 1}, (2, 0.6))
        stroke["strokeWidth"] = width | {"legend": _TOP_LEGEND | {"symbolType": "stroke", "symbolSize": 600}}
    clip = {} if y.maximum is None else {"clip": True}
    layers = []
    if winner_changes:
        layers.append(_winner_change_layer(winner_changes, shared["x"]))
    if events:
        layers += _event_layers(events, shared["x"])
    if bands:
        area = {"type": "area", "fillOpacity": 0.2, **clip}
        layers.append(_single_mark_chart(bands, area, y2={"field": "y2"}, detail={"field": "line"}, **shared))
    if target is not None:
        layers += _target_layers(target, f"target {target:g}", shared["y"])
    layers.append(_single_mark_chart(points, {"type": "line", **clip}, detail={"field": "line"}, **stroke, **shared))
    marker = {"type": "point", "size": 45, **clip}
    layers.append(_single_mark_chart(markers, marker, shape=shape, opacity=_unscaled_encoding("opacity"), **shared))
    if ringed:
        rings = [{"x": px, "y": py, "role": ring_label} for px, py in ringed]
        ring = {"type": "point", "size": 300, "strokeWidth": 1.2, "opacity": 1}
        legend = _TOP_LEGEND | {"symbolSize": 150}
        outline = _color_encoding("role", {ring_label: COLORS["text"]}) | {"legend": legend}
        layers.append(_single_mark_chart(rings, ring, stroke=outline, x=shared["x"], y=shared["y"]))
    return _overlay_layers(layers, height=200)


def _series_legend(names: Sequence[str]) -> dict[str, Any]:
    """Return a legend with as many columns as fit below the narrowest chart."""
    widths = [_PIXELS_PER_CHARACTER * len(name) + _LEGEND_SYMBOL_PIXELS for name in names]
    columns = len(names)
    if sum(widths) > _LEGEND_PIXELS:
        columns = max(1, _LEGEND_PIXELS // max(widths))
    return {"labelExpr": _WRAP_LABEL_EXPRESSION, "direction": "horizontal", "columns": columns, "columnPadding": 22}


def _target_layers(target: float, text: str, y: Mapping[str, Any]) -> list[alt.Chart]:
    rows = [{"y": target, "label": text}]
    rule = {"type": "rule", "color": COLORS["text"], "strokeDash": [4, 3]}
    # Curves start far from the target, so the left end of its line is free.
    label = {"type": "text", "align": "left", "baseline": "bottom", "x": 4, "dy": -2}
    return [_single_mark_chart(rows, rule, y=y), _single_mark_chart(rows, label, y=y, text={"field": "label"})]


def _event_layers(events: Sequence[tuple[float, str]], x: Mapping[str, Any]) -> list[alt.Chart]:
    rows = [{"x": position, "label": text, "tooltip": text} for position, text in events]
    rule = {"type": "rule", "color": COLORS["muted"], "strokeDash": [2, 3]}
    layers = [_single_mark_chart(rows, rule, x=x)]
    if len(events) <= _MAX_MARKERS:  # more labels would overlap
        label = {"type": "text", "align": "left", "baseline": "bottom", "angle": 90, "y": 4, "dy": -2, "limit": 190}
        layers.append(_single_mark_chart(rows, label, x=x, text={"field": "label"}))
    return layers


def _winner_change_layer(ranges: Sequence[tuple[float, float]], x: Mapping[str, Any]) -> alt.Chart:
    rows = [{"x": low, "x2": high, "role": "crossover"} for low, high in ranges]
    legend = _TOP_LEGEND | {"symbolType": "square", "symbolSize": 150}
    fill = _color_encoding("role", {"crossover": COLORS["grid"]}) | {"legend": legend}
    return _single_mark_chart(rows, {"type": "rect"}, x=x, x2={"field": "x2"}, fill=fill)


def stacked_time_chart(bars: Sequence[StackedTimeBar], colors: Mapping[str, str] = PHASE_COLORS) -> alt.LayerChart:
    """Return horizontal stacked bars of times. `colors` maps segment names to colors, in order."""
    segments = []
    labels = []
    estimates = []
    for row, bar in enumerate(bars):
        total = sum(bar.segments)
        full_name = bar.name + bar.label_suffix
        limit = _MAX_LABEL_LENGTH - len(bar.label_suffix)
        name = bar.name if len(bar.name) <= limit else bar.name[: limit - 1] + "…"
        label = (BEST_RUN_LABEL_PREFIX if bar.is_best else "") + name + bar.label_suffix
        labels.append({"row": row, "label": label, "total": bar.note or format_table_time(total)})
        for phase, seconds, end in zip(colors, bar.segments, accumulate(bar.segments), strict=True):
            if seconds > 0:
                share = f"{seconds / total:.1%} of {format_table_time(total)}"
                tooltip = f"{full_name}\n{phase}: {format_table_time(seconds)} ({share})"
                segments.append({"row": row, "phase": phase, "x": end - seconds, "x2": end, "tooltip": tooltip})
        if bar.analytical_seconds is not None:
            tooltip = f"{full_name}\nanalytical model: {format_table_time(bar.analytical_seconds)}"
            estimates.append(
                {"row": row, "x": bar.analytical_seconds, "source": "analytical model", "tooltip": tooltip}
            )

    totals = [max(sum(bar.segments), bar.analytical_seconds or 0.0) for bar in bars]
    x = _axis_encoding("x", ChartAxis(title="time", quantity="time"), totals)
    y = {"field": "row", "type": "ordinal", "axis": None}
    color = _color_encoding("phase", colors) | {"legend": {"direction": "horizontal"} if len(colors) > 1 else None}
    layers = [
        _single_mark_chart(segments, {"type": "bar", "size": 15}, x=x, x2={"field": "x2"}, y=y, color=color),
        _single_mark_chart(labels, {"type": "text", "align": "left", "x": 0, "dy": -16}, y=y, text={"field": "label"}),
        _single_mark_chart(
            labels, {"type": "text", "align": "right", "x": "width", "dy": -16}, y=y, text={"field": "total"}
        ),
    ]
    if estimates:
        diamond = {"type": "point", "size": 130, "fill": COLORS["text"], "stroke": COLORS["card"], "opacity": 1}
        shape = _categorical_encoding("source", {"analytical model": 0}, ["diamond"]) | {"legend": _TOP_LEGEND}
        layers.append(_single_mark_chart(estimates, diamond, x=x, y=y, shape=shape))
    return _overlay_layers(layers, height=42 * len(bars))


def bar_chart(bars: Sequence[tuple[str, float, str]], axis: ChartAxis) -> alt.LayerChart:
    """Return a horizontal bar for each `(label, value, tooltip)`, from top to bottom."""
    rows = [{"label": label, "x": value, "tooltip": tooltip} for label, value, tooltip in bars]
    x = _axis_encoding("x", axis, [value for _, value, _ in bars])
    y = {"field": "label", "type": "nominal", "sort": None, "title": None, "axis": {"labelOverlap": False}}
    return _overlay_layers(
        [_single_mark_chart(rows, {"type": "bar", "color": PALETTE[2]}, x=x, y=y)], height=18 * len(bars)
    )


def histogram_chart(
    counts: Mapping[str, Mapping[int, int]], bin_width: int, colors: Mapping[str, str], x_title: str, y_title: str
) -> alt.LayerChart:
    """Return a stacked histogram of non-negative integers. `counts` maps each category to its counts by bin index."""
    rows: list[dict[str, Any]] = []
    for category, bins in counts.items():
        for index, count in sorted(bins.items()):
            start = index * bin_width
            span = str(start) if bin_width == 1 else f"{start} to {start + bin_width - 1}"
            tooltip = f"{x_title} {span}: {count:,} {category}"
            rows.append({"x": start, "y": count, "category": category, "tooltip": tooltip})
    domain = list(range(0, max(row["x"] for row in rows) + 1, bin_width))
    x = {"field": "x", "type": "ordinal", "title": x_title, "scale": {"domain": domain}, "axis": {"labelAngle": 0}}
    y = {"field": "y", "type": "quantitative", "title": y_title, "axis": {"tickMinStep": 1}}
    return _overlay_layers(
        [_single_mark_chart(rows, {"type": "bar"}, x=x, y=y, color=_color_encoding("category", colors))], height=170
    )


def heatmap_chart(
    cells: Sequence[HeatmapCell],
    *,
    columns: Sequence[str],
    rows: Sequence[str],
    x_title: str,
    y_title: str,
) -> alt.LayerChart:
    """Return a grid of colored cells.

    Args:
        cells: The cells to fill. Their labels may have several lines.
        columns: Column labels from left to right.
        rows: Row labels from top to bottom.
        x_title: Title of the columns.
        y_title: Title of the rows.
    """
    import altair as alt

    # Stacked charts share their parameters, so those of other labels need other names.
    suffix = f"labels_{zlib.crc32(repr((list(columns), list(rows))).encode())}"

    def position(field: str, labels: Sequence[str], title: str) -> dict[str, Any]:
        # Cells are placed by index because rounded labels can repeat.
        axis = {"labelExpr": f"{field}_{suffix}[datum.value]", "labelAngle": 0, "title": title}
        axis |= {"grid": len(labels) <= 16, "tickBand": "extent", "zindex": 0}
        return {"field": field, "type": "ordinal", "scale": {"domain": list(range(len(labels)))}, "axis": axis}

    x = position("column", columns, x_title)
    y = position("row", rows, y_title)
    color = alt.value(PALETTE[0])
    rect = {"type": "rect", "stroke": COLORS["card"], "strokeWidth": 0.5}
    layers = [
        _single_mark_chart(
            [vars(cell) for cell in cells], rect, x=x, y=y, color=color, opacity=_unscaled_encoding("opacity")
        )
    ]
    cell_width = (WIDTH_PIXELS - 60) / len(columns)
    cell_height = min(34, WIDTH_PIXELS / len(rows))
    longest = max((len(line) for cell in cells for line in cell.label.splitlines()), default=0)
    if cell_width >= 6 * longest and cell_height >= 12 * max((cell.label.count("\n") + 1 for cell in cells), default=1):
        labels = [
            {
                "column": cell.column,
                "row": cell.row,
                "label": cell.label,
                "fill": COLORS["card" if cell.opacity > 0.65 else "text"],
            }
            for cell in cells
        ]
        dy = -6 if any("\n" in cell.label for cell in cells) else 0
        text = {"type": "text", "lineBreak": "\n", "fontSize": 11, "dy": dy}
        layers.append(
            _single_mark_chart(
                labels, text, x=x, y=y, text={"field": "label"}, fill=_unscaled_encoding("fill", "nominal")
            )
        )
    chart = _overlay_layers(layers, height=round(cell_height * len(rows)))
    chart.params = [
        alt.VariableParameter(name=f"column_{suffix}", value=list(columns)),
        alt.VariableParameter(name=f"row_{suffix}", value=list(rows)),
    ]
    return chart


def stack_charts(charts: Mapping[str, alt.LayerChart]) -> alt.VConcatChart:
    """Stack charts vertically, each with its key as the title and with its own legend."""
    import altair as alt

    panels = []
    for title, chart in charts.items():
        panel = chart.copy(deep=False)
        panel.title = title
        panel.config = alt.Undefined
        panel.autosize = alt.Undefined
        panels.append(panel)
    stacked: alt.VConcatChart = alt.vconcat(*panels, config=_theme()).resolve_scale(
        color="independent", shape="independent", strokeDash="independent"
    )
    return stacked


def _single_mark_chart(rows: Sequence[Mapping[str, Any]], mark: Mapping[str, Any], **encoding: Any) -> alt.Chart:
    """Return a chart with one mark type. A "tooltip" field also becomes the ARIA label, which pages show on hover."""
    import altair as alt

    has_tooltips = bool(rows) and "tooltip" in rows[0]
    if has_tooltips:
        encoding |= {"tooltip": {"field": "tooltip"}, "description": {"field": "tooltip"}}
    # `Chart.encode` matches each channel against the schema, which would double the time to build a report.
    channels = alt.FacetedEncoding()
    for name, definition in encoding.items():
        channels[name] = definition
    properties: dict[str, Any] = {"mark": {**mark, "aria": has_tooltips}, "encoding": channels}
    return alt.Chart({"values": list(rows)}, **properties)


def _overlay_layers(layers: Sequence[alt.Chart], *, height: int) -> alt.LayerChart:
    """Overlay `layers` and apply the theme. `height` is that of the plot area in pixels."""
    import altair as alt

    return alt.LayerChart(
        layer=list(layers),
        width=WIDTH_PIXELS,
        height=height,
        autosize={"type": "fit-x", "contains": "padding"},
        config=_theme(),
    )


def _theme() -> dict[str, Any]:
    muted = COLORS["muted"]
    labels = {"labelColor": muted, "titleColor": muted, "labelFontSize": 12, "titleFontSize": 12}
    lines = dict.fromkeys(("gridColor", "domainColor", "tickColor"), COLORS["grid"])
    return {
        "background": COLORS["card"],
        "view": {"stroke": None},
        "title": {"color": COLORS["text"], "anchor": "start"},
        "text": {"color": COLORS["text"], "fontSize": 12},
        "axis": {**labels, **lines, "labelOverlap": True, "labelSeparation": 6},
        "legend": {
            **labels,
            "orient": "bottom",
            "direction": "vertical",
            "offset": 8,
            "columnPadding": 26,  # leaves space for a wider fallback font
            "labelLimit": WIDTH_PIXELS - 90,
            "symbolLimit": 0,
            "symbolOpacity": 1,
            "symbolBaseStrokeColor": muted,
        },
    }


def _axis_encoding(field: str, axis: ChartAxis, values: Iterable[float]) -> dict[str, Any]:
    """Return the encoding of a numeric axis. The data stays in SI units, and only the tick labels are scaled."""
    values = [value for value in values if axis.maximum is None or value <= axis.maximum]
    if axis.maximum is not None:
        values.append(axis.maximum)
    factor, unit = display_unit(axis.quantity, max(values, default=0.0))
    title = axis.title + (f" ({unit})" if unit else "") + (", log scale" if axis.log else "")
    guide: dict[str, Any] = {"title": title, "tickCount": 5, "labelExpr": f"format(datum.value / {factor}, ',.6~r')"}
    ticks = list(axis.ticks)
    if values and not ticks:
        ticks = _round_ticks(axis, min(values), max(values), factor)
    if ticks:
        guide["values"] = ticks
        del guide["tickCount"]
    scale: dict[str, Any] = {"zero": axis.include_zero}
    if axis.log and values:
        scale = {"type": "log", "nice": False, "padding": 12}
    if axis.maximum is not None:
        scale["domainMax"] = axis.maximum
    return {"field": field, "type": "quantitative", "scale": scale, "axis": guide}


def _round_ticks(axis: ChartAxis, low: float, high: float, unit: float) -> list[float]:
    """Return ticks that are round numbers in the displayed unit, such as GiB for data in bytes, or none for Vega's."""
    if axis.log and high > 5 * low:
        powers = range(math.floor(math.log10(low / unit)), math.ceil(math.log10(high / unit)) + 1)
        digits = (1,) if high > 300 * low else (1, 2, 5)
        return [digit * 10.0**power * unit for power in powers for digit in digits]
    if math.log10(unit).is_integer():  # Vega's ticks are round in the unit of the data, and so in this one
        return []
    if axis.include_zero and not axis.log:
        low = min(low, 0)
    span = (high - low or abs(high) or unit) / unit
    power = 10.0 ** math.floor(math.log10(span / _MAX_TICKS))
    step = next(digit * power for digit in (1, 2, 5, 10) if digit * power * _MAX_TICKS >= span) * unit
    # Vega extends the scale beyond the data, and drops the ticks that are still outside it.
    return [index * step for index in range(math.floor(low / step) - 1, math.ceil(high / step) + 2)]


def _categorical_encoding(field: str, indices: Mapping[str, int], choices: Sequence[Any]) -> dict[str, Any]:
    """Return an Altair encoding that gives each category of `field` a fixed color, shape or dash pattern.

    The category `value` gets `choices[indices[value]]`.
    """
    scale = {"domain": list(indices), "range": [choices[index % len(choices)] for index in indices.values()]}
    return {"field": field, "type": "nominal", "scale": scale, "title": None}


def _color_encoding(field: str, colors: Mapping[str, str]) -> dict[str, Any]:
    return _categorical_encoding(field, {name: index for index, name in enumerate(colors)}, list(colors.values()))


def _unscaled_encoding(field: str, data_type: Literal["quantitative", "nominal"] = "quantitative") -> dict[str, Any]:
    return {"field": field, "type": data_type, "scale": None}


def _is_drawable(axis: ChartAxis, value: float) -> bool:
    return math.isfinite(value) and (value > 0 or not axis.log)


def _format_value(axis: ChartAxis, value: float) -> str:
    factor, unit = display_unit(axis.quantity, abs(value))
    return f"{axis.title}: {value / factor:.5g} {unit}".rstrip()
