"""The README's picture: the result of its search."""

from __future__ import annotations

import altair as alt

import geartrain as gt
from benchmarks.common.results import ROOT, File, Outputs
from geartrain.common.units import format_time
from geartrain.reports.charts import COLORS, PALETTE
from geartrain.reports.rendering import render_svg

FONT_SIZE = 15
HEIGHT = 210
GREEN = PALETTE[2]
GRAY = "#6b7785"

COLOR = alt.Color("color:N", scale=None)


def draw_search() -> alt.LayerChart:
    task = f"{ROOT / 'examples/my_task.py'}:task"
    search = gt.search(task=task, cluster=ROOT / "examples/cluster.toml", workers=4, target_loss=0.8)
    bars = []
    for entry in search.entries:
        time = entry.statistics("time_to_target")
        if time is not None:
            name = "one worker" if entry.workers == 1 else entry.strategy
            color = GREEN if entry == search.winner else GRAY
            bars.append({"name": name, "ms": 1000 * time.mean, "label": format_time(time.mean), "color": color})
    x = alt.X("ms:Q", title="simulated ms to the same loss, each tuned", axis=alt.Axis(tickCount=5))
    rows = alt.Chart({"values": bars}).encode(y=alt.Y("name:N", axis=None, sort=None))
    title = alt.Title("Which method is fastest?", subtitle="A small classifier on four nodes at 50 Mbit/s")
    return alt.layer(
        rows.mark_bar(size=22).encode(x, COLOR),
        rows.mark_text(align="left", x=0, dy=-20, fontSize=FONT_SIZE).encode(text="name:N"),
        rows.mark_text(align="left", dx=6, fontSize=FONT_SIZE, fontWeight="bold").encode(x, text="label:N"),
    ).properties(title=title, width=520, height=HEIGHT)


def picture(quick: bool) -> Outputs:
    chart = draw_search().configure(background="white", padding=14).configure_view(stroke=None)
    chart = chart.configure_axis(grid=False, labelFontSize=FONT_SIZE, titleFontSize=FONT_SIZE, titleFontWeight="normal")
    chart = chart.configure_title(
        anchor="start", fontSize=19, offset=16, subtitleFontSize=FONT_SIZE, subtitleColor=COLORS["muted"]
    )
    yield File("docs/images/overview.svg", render_svg(chart))
