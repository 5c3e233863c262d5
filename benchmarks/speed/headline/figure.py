"""The README's bar chart of the time that each method takes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import altair as alt

from benchmarks.speed.headline.finetune import STEPS
from benchmarks.speed.headline.runs import MBIT, ROUND_TRIP_SECONDS
from geartrain.reports.charts import COLORS, PALETTE
from geartrain.reports.rendering import render_svg

_FONT_SIZE = 14
_GRAY = "#b4bcc6"


@dataclass(frozen=True, kw_only=True)
class Bar:
    """One method. `note` follows its time."""

    label: str
    seconds: float
    note: str
    is_ours: bool = False


def plot_times(bars: Sequence[Bar]) -> str:
    """Return an SVG image, with the shortest bar first."""
    rows = []
    for bar in sorted(bars, key=lambda bar: bar.seconds):
        text = f"{bar.seconds:,.0f} s"
        if bar.note:
            text += f", {bar.note}"
        color = PALETTE[2] if bar.is_ours else _GRAY
        rows.append({"label": bar.label, "seconds": bar.seconds, "text": text, "color": color})
    base = alt.Chart({"values": rows}).encode(
        alt.Y("label:N", sort=None, title=None, axis=alt.Axis(ticks=False, domain=False, labelPadding=8)),
        alt.X("seconds:Q", axis=None, scale=alt.Scale(nice=False)),
    )
    marks = base.mark_bar(size=34).encode(alt.Color("color:N", scale=None))
    texts = base.mark_text(align="left", dx=6, fontSize=_FONT_SIZE, color=COLORS["text"]).encode(alt.Text("text:N"))
    subtitle = [
        f"Measured from command to exit: distilgpt2 with LoRA, {STEPS} steps,",
        f"one CPU core per machine, {MBIT} Mbit/s, {1000 * ROUND_TRIP_SECONDS:.0f} ms round trips",
    ]
    title = alt.Title("The same fine-tune on two machines", subtitle=subtitle)
    # The README shows it beside the recording of the demo, so it has the same shape.
    chart = alt.layer(marks, texts).properties(title=title, width=240, height=alt.Step(54))
    padding = {"left": 24, "top": 14, "bottom": 14, "right": 34}  # a browser's font may be wider than the renderer's
    chart = chart.configure(background="white", padding=padding).configure_view(stroke=None)
    chart = chart.configure_axis(labelFontSize=_FONT_SIZE)
    chart = chart.configure_title(
        anchor="start", fontSize=19, offset=12, subtitleFontSize=_FONT_SIZE - 1, subtitleColor=COLORS["muted"]
    )
    return render_svg(chart)
