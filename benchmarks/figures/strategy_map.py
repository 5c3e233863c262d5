"""The map in "Choose a strategy": the fastest exact strategy by bandwidth and model size."""

from __future__ import annotations

import math
from dataclasses import replace

import altair as alt

from benchmarks.common.results import File, Outputs
from geartrain.papers.shared.checks import MIN_GAIN
from geartrain.papers.shared.lab import FullSizeJob
from geartrain.papers.shared.setups import changed_cluster
from geartrain.papers.shared.tuning import best_exact, step_time, tune
from geartrain.reports.rendering import render_svg

WORKERS = 8
BANDWIDTHS = ("100 Mbit/s", "1 Gbit/s", "10 Gbit/s", "100 Gbit/s")
LOCAL_BATCHES = {"resnet18": 64, "resnet50": 32, "gpt2": 4, "gpt2-medium": 4, "gpt2-xl": 1}
COLORS = {"one worker": "#e6eaee", "split the model": "#f7d3b5", "split the batch": "#bfdff2"}


def find_winner(job: FullSizeJob) -> dict[str, str]:
    """Return the fastest exact strategy, its kind and its speedup over one worker. The simpler one wins a tie."""
    alone = replace(job, workers=1)
    alone_time = step_time(alone, best_exact(alone))
    assert math.isfinite(alone_time), "the model must fit on one worker"
    best = job.spec(str(best_exact(job))).strategy
    ddp = job.spec(str(tune(job, "ddp"))).strategy
    if step_time(job, ddp) < MIN_GAIN * step_time(job, best):
        best = ddp
    speedup = alone_time / step_time(job, best)
    if speedup < MIN_GAIN:
        return {"winner": "single", "kind": "one worker", "speedup": "1x"}
    _, replicas = best.data_shard(0, job.workers)
    kind = "split the batch" if replicas == job.workers else "split the model"
    return {"winner": best.name, "kind": kind, "speedup": f"{speedup:.1f}x"}


def picture(quick: bool) -> Outputs:
    cells = []
    for model in ["resnet18"] if quick else LOCAL_BATCHES:
        for bandwidth in BANDWIDTHS:
            cluster = changed_cluster("ethernet-10g", topology={"link": {"bandwidth": bandwidth}})
            job = FullSizeJob(workload=model, cluster=cluster, workers=WORKERS, batch=WORKERS * LOCAL_BATCHES[model])
            row = f"{model}, {job.spec('ddp').workload.num_parameters / 1e6:,.0f}M"
            cells.append({"model": row, "bandwidth": bandwidth, **find_winner(job)})
    base = alt.Chart({"values": cells}).encode(
        x=alt.X("bandwidth:N", sort=None, title="link bandwidth", axis=alt.Axis(labelAngle=0)),
        y=alt.Y("model:N", sort=None, title="model, parameters", axis=alt.Axis(titlePadding=25)),
    )
    scale = alt.Scale(domain=list(COLORS), range=list(COLORS.values()))
    colors = alt.Color("kind:N", scale=scale, legend=alt.Legend(orient="bottom", title=None, columnPadding=25))
    chart = alt.layer(
        base.mark_rect(stroke="white", strokeWidth=2).encode(colors),
        base.mark_text(dy=-8, fontSize=12, fontWeight="bold").encode(text="winner:N"),
        base.mark_text(dy=9, fontSize=12).encode(text="speedup:N"),
    )
    title = alt.Title("The fastest exact strategy on eight V100 machines", subtitle="Predicted speedup over one worker")
    chart = chart.properties(title=title, width=460, height=250).configure(background="white", padding=12)
    yield File("docs/images/strategy-map.svg", render_svg(chart.configure_axis(labelFontSize=12, titleFontSize=12)))
