"""The README's picture: the result of its search, beside a simulated job's memory."""

from __future__ import annotations

import altair as alt

import geartrain as gt
from benchmarks.common.results import ROOT, File, Outputs
from geartrain.common.units import format_memory, format_time
from geartrain.reports.charts import COLORS, PALETTE
from geartrain.reports.rendering import render_svg

FONT_SIZE = 15
HEIGHT = 210
ORANGE, GREEN = PALETTE[1:3]
GRAY = "#6b7785"

FIX_NAMES = {"activation_checkpointing": "with activation checkpointing", "chunked_loss": "with a chunked loss"}
COLOR = alt.Color("color:N", scale=None)


def draw_search() -> alt.LayerChart:
    task = f"{ROOT / 'examples/my_task.py'}:task"
    search = gt.search(task=task, cluster=ROOT / "examples/cluster.toml", workers=4, target_loss=0.8)
    bars = []
    for trial in search.trials:
        time = trial.statistics("time_to_target")
        if time is not None:
            name = "one worker" if trial.workers == 1 else trial.strategy
            color = GREEN if trial == search.winner else GRAY
            bars.append({"name": name, "ms": 1000 * time.mean, "label": format_time(time.mean), "color": color})
    x = alt.X("ms:Q", title="simulated ms to the same loss, each tuned", axis=alt.Axis(tickCount=5))
    rows = alt.Chart({"values": bars}).encode(y=alt.Y("name:N", axis=None, sort=None))
    title = alt.Title("Which method is fastest?", subtitle="A small classifier on four hosts at 50 Mbit/s")
    return alt.layer(
        rows.mark_bar(size=22).encode(x, COLOR),
        rows.mark_text(align="left", x=0, dy=-20, fontSize=FONT_SIZE).encode(text="name:N"),
        rows.mark_text(align="left", dx=6, fontSize=FONT_SIZE, fontWeight="bold").encode(x, text="label:N"),
    ).properties(title=title, width=330, height=HEIGHT)


def draw_memory() -> alt.LayerChart:
    run = gt.simulate(ROOT / "examples/llama_fsdp.py", gpu="h100", workers=8, shapes_only=True, repeatable=True)
    variants = {"as written": run.memory}
    variants |= {FIX_NAMES[fix.kind]: fix for fix in run.memory_advice.fixes if fix.kind in FIX_NAMES}
    bars = []
    for name, memory in variants.items():
        color = GREEN if memory.fits else ORANGE
        bars.append(
            {"name": name, "GiB": memory.required / 2**30, "label": format_memory(memory.required), "color": color}
        )
    x = alt.X("GiB:Q", title="estimated GiB per GPU", axis=alt.Axis(tickCount=5))
    rows = alt.Chart({"values": bars}).encode(y=alt.Y("name:N", axis=None, scale=alt.Scale(domain=list(variants))))
    capacity = alt.Chart({"values": [{"GiB": run.memory.limit / 2**30}]}).encode(x)
    title = alt.Title("Will my job fit?", subtitle="Llama 3 8B with FSDP on 8 H100s")
    return alt.layer(
        rows.mark_bar(size=26).encode(x, COLOR),
        rows.mark_text(align="left", x=0, dy=-24, fontSize=FONT_SIZE).encode(text="name:N"),
        rows.mark_text(align="left", x=6, fontSize=FONT_SIZE, color="white", fontWeight="bold").encode(text="label:N"),
        capacity.mark_rule(strokeDash=[4, 4]),
        capacity.mark_text(text="capacity", align="left", y=6, dx=5, fontSize=FONT_SIZE),
    ).properties(title=title, width=320, height=HEIGHT)


def picture(quick: bool) -> Outputs:
    chart = alt.hconcat(draw_search(), draw_memory(), spacing=36)
    chart = chart.configure(background="white", padding=14).configure_view(stroke=None)
    chart = chart.configure_axis(grid=False, labelFontSize=FONT_SIZE, titleFontSize=FONT_SIZE, titleFontWeight="normal")
    chart = chart.configure_title(
        anchor="start", fontSize=19, offset=16, subtitleFontSize=FONT_SIZE, subtitleColor=COLORS["muted"]
    )
    yield File("docs/images/overview.svg", render_svg(chart))
