"""The README's chart: what a second machine gains on each link, with the sleeping job of `link_speeds.py`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import altair as alt

from benchmarks.common.results import File, Header, Outputs
from benchmarks.speed.headline.link_speeds import BUCKET_MEGABYTES, PYTORCH_STEPS, STEPS, LinkSetting, Runs
from geartrain.reports.charts import COLORS, PALETTE
from geartrain.reports.rendering import render_svg

SETTINGS = tuple(LinkSetting(millions=10, seconds=1, mbit=mbit) for mbit in (50, 150, 400, 1000))
HIVEMIND_STEPS = 96

METHODS = ("geartrain", "tuned DDP", "DDP with PowerSGD", "hivemind")
_DASHED = METHODS[2:]
_FONT_SIZE = 15


def speedups(quick: bool) -> Outputs:
    settings = [LinkSetting(millions=1, seconds=0.5, mbit=50)] if quick else SETTINGS
    steps, pytorch_steps = (40, 6) if quick else (STEPS, PYTORCH_STEPS)
    bucket_sizes = BUCKET_MEGABYTES[-1:] if quick else BUCKET_MEGABYTES
    runs = Runs(is_check=quick)
    alone = runs.alone(settings[0], pytorch_steps).step
    by_link = {}
    yield Header("link, Mbit/s", *METHODS, "geartrain uses")
    for setting in settings:
        ours = runs.geartrain(setting, steps)
        tuned = runs.tuned_ddp(setting, pytorch_steps, "float16", bucket_sizes).step
        if 8000 * setting.gigabytes / setting.mbit < tuned:  # otherwise the link alone rules out exact gradients
            tuned = min(tuned, runs.tuned_ddp(setting, pytorch_steps, "exact", bucket_sizes).step)
        powersgd = runs.tuned_ddp(setting, pytorch_steps, "powersgd", bucket_sizes).step
        hivemind = runs.hivemind(setting, HIVEMIND_STEPS).step
        by_link[setting.mbit] = [alone / step for step in (ours.step, tuned, powersgd, hivemind)]
        yield setting.mbit, *(f"{speedup:.2f}" for speedup in by_link[setting.mbit]), f"`{ours.exchange}`"
    yield File("docs/images/second-machine.svg", plot_speedups(by_link))


def plot_speedups(by_link: Mapping[int, Sequence[float]]) -> str:
    """Return an SVG image, given the speedup of each of `METHODS` by the link's Mbit/s."""
    rows = [
        {"method": method, "mbit": mbit, "speedup": speedup}
        for mbit, speedups in by_link.items()
        for method, speedup in zip(METHODS, speedups, strict=True)
    ]
    link_axis = alt.Axis(values=sorted(by_link), format=",d", grid=False, labelFlush=False)
    dashes = [[6, 4] if method in _DASHED else [1, 0] for method in METHODS]
    lines = (
        alt.Chart({"values": rows})
        .mark_line()
        .encode(
            alt.X("mbit:Q", title="link, Mbit/s", scale=alt.Scale(type="log", nice=False), axis=link_axis),
            alt.Y("speedup:Q", title="times as fast as one machine", scale=alt.Scale(domain=[0, 2])).axis(tickCount=4),
            alt.Color("method:N", title=None, scale=alt.Scale(domain=METHODS, range=PALETTE[: len(METHODS)])),
            alt.StrokeDash("method:N", title=None, scale=alt.Scale(domain=METHODS, range=dashes)),
            strokeWidth=alt.when(method=METHODS[0]).then(alt.value(4)).otherwise(alt.value(2)),
        )
    )
    no_gain = alt.Chart({"values": [{"speedup": 1}]}).mark_rule(color=COLORS["muted"]).encode(alt.Y("speedup:Q"))
    subtitle = [
        "Measured steps of 10 million weights, with a sleep of 1 s in place of a GPU.",
        "Solid lines round gradients at most; dashed ones use rank 4 or local steps.",
    ]
    title = alt.Title("What a second machine gains", subtitle=subtitle)
    chart = alt.layer(no_gain, lines).properties(title=title, width=420, height=220)
    padding = {"left": 14, "top": 14, "bottom": 14, "right": 34}  # a browser's font may be wider than the renderer's
    chart = chart.configure(background="white", padding=padding).configure_view(stroke=None)
    chart = chart.configure_axis(labelFontSize=_FONT_SIZE, titleFontSize=_FONT_SIZE, titleFontWeight="normal")
    chart = chart.configure_legend(labelFontSize=_FONT_SIZE, labelLimit=0, rowPadding=8, symbolSize=500)
    chart = chart.configure_title(
        anchor="start", fontSize=19, offset=12, subtitleFontSize=_FONT_SIZE - 1, subtitleColor=COLORS["muted"]
    )
    return render_svg(chart)
