"""The README's chart of what a second machine gains on each link."""

from __future__ import annotations

from collections.abc import Mapping

import altair as alt

from geartrain.reports.charts import COLORS, PALETTE
from geartrain.reports.rendering import render_svg

_FONT_SIZE = 15


def plot_speedups(speedups: Mapping[str, Mapping[int, float]]) -> str:
    """Return an SVG image, given each method's speedup by the link's Mbit/s. The first method stands out."""
    rows = [
        {"method": method, "mbit": mbit, "speedup": speedup}
        for method, by_link in speedups.items()
        for mbit, speedup in by_link.items()
    ]
    methods = list(speedups)
    links = sorted(speedups[methods[0]])
    link_axis = alt.Axis(values=links, format=",d", grid=False, labelFlush=False)
    lines = (
        alt.Chart({"values": rows})
        .mark_line(point={"size": 70})
        .encode(
            alt.X("mbit:Q", title="link, Mbit/s", scale=alt.Scale(type="log", padding=16), axis=link_axis),
            alt.Y("speedup:Q", title="times as fast as one machine", scale=alt.Scale(domain=[0, 2])).axis(tickCount=4),
            alt.Color("method:N", title=None, scale=alt.Scale(domain=methods, range=list(PALETTE[: len(methods)]))),
            strokeWidth=alt.when(method=methods[0]).then(alt.value(4)).otherwise(alt.value(2)),
        )
    )
    no_gain = alt.Chart({"values": [{"speedup": 1}]}).mark_rule(strokeDash=[4, 4], color=COLORS["muted"])
    title = alt.Title(
        "What a second machine gains", subtitle="Measured steps of a LoRA fine-tune, on one CPU core each"
    )
    chart = alt.layer(no_gain.encode(alt.Y("speedup:Q")), lines).properties(title=title, width=420, height=220)
    padding = {"left": 14, "top": 14, "bottom": 14, "right": 34}  # a browser's font may be wider than the renderer's
    chart = chart.configure(background="white", padding=padding).configure_view(stroke=None)
    chart = chart.configure_axis(labelFontSize=_FONT_SIZE, titleFontSize=_FONT_SIZE, titleFontWeight="normal")
    chart = chart.configure_legend(labelFontSize=_FONT_SIZE, labelLimit=0, rowPadding=8)
    chart = chart.configure_title(
        anchor="start", fontSize=19, offset=12, subtitleFontSize=_FONT_SIZE - 1, subtitleColor=COLORS["muted"]
    )
    return render_svg(chart)
