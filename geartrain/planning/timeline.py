"""The timeline of one training step of the planned configuration, computed analytically or by simulation."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from geartrain.auto.layout_search.candidate import PlanCandidate
from geartrain.common.number_format import format_duration
from geartrain.core.trace.chrome_trace import chrome_trace
from geartrain.core.trace.time_breakdown import compute_run_time_breakdown
from geartrain.reports.timeline import RunTimeline, TimelineInterval, TimelineRow, build_timeline, timeline_view
from geartrain.reports.views import FigureView
from geartrain.simulator.costs.resolution import resolve_parallel
from geartrain.simulator.graph.builder import build_step_graph
from geartrain.simulator.graph.mesh_comm_cost import MeshCommCostModel
from geartrain.simulator.graph.partitioned_model import partition_workload
from geartrain.simulator.graph.scheduler import OpTimeEstimator, StageTimelineSpan, simulate_step_timeline
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.simulator.prediction.simulated import run_on_meta_tensors
from geartrain.strategies.model_parallel.parallel import Parallel

_TITLE = "Timeline of a step"
_MAX_INTERVALS = 8_000


def step_timeline_figure(candidate: PlanCandidate) -> FigureView:
    """Return a figure of when the ranks compute, communicate and wait during one step."""
    strategy = candidate.layout.to_parallel_strategy() if candidate.layout else candidate.strategy
    if candidate.simulated:
        spec = candidate.simulated.spec
        record = run_on_meta_tensors(spec, steps=2)
        timeline = build_timeline(chrome_trace(record, compute_run_time_breakdown(record)), [], _MAX_INTERVALS)
        caption = f"Simulated with {spec.ranks} worker(s)."
    elif isinstance(strategy, Parallel) and strategy.replicate is None:
        timeline = _analytical_timeline(candidate.analytical.spec, strategy, candidate.step_time)
        caption = (
            "One rank of each pipeline stage. Blocking collectives within a layer, as in tensor parallelism, are "
            "drawn as compute. The slowdown from overlapping is spread evenly."
        )
    else:
        timeline = None
        caption = f"{strategy.name} was predicted by a formula, which gives no timeline."
    return FigureView(_TITLE, caption, timeline=timeline_view(timeline) if timeline else None, width="double")


def _analytical_timeline(spec: RunSpec, strategy: Parallel, step_time: float) -> RunTimeline:
    """Compute when the operators of each pipeline stage's first rank run, scaled to a step of `step_time` seconds."""
    placement = spec.placement()
    compute_model = spec.framework_compute_model
    strategy = replace(strategy, framework=spec.assumed_framework)
    layout = resolve_parallel(strategy, spec.workload, placement, spec.batch, compute_model).layout(spec.ranks)
    model = partition_workload(spec.workload, layout, spec.assumed_framework)
    local_batch = spec.batch // layout.size(layout.data_axes())
    graphs = [build_step_graph(model, stage, local_batch).nodes for stage in range(layout.pp)]
    ranks = layout.group_array(("pp",))[0].tolist()
    timers = [OpTimeEstimator(placement, rank, compute_model) for rank in ranks]
    stages = simulate_step_timeline(graphs, timers, MeshCommCostModel(layout, placement))
    scale = step_time / max(span.end for spans in stages for span in spans)
    rows = [_timeline_row(f"rank {rank}", spans, scale) for rank, spans in zip(ranks, stages, strict=True)]
    return RunTimeline(0, round(step_time * 1e9), rows, _TITLE)


def _timeline_row(name: str, spans: Iterable[StageTimelineSpan], scale: float) -> TimelineRow:
    row = TimelineRow(name)
    for span in spans:
        seconds = (span.end - span.start) * scale
        tooltip = f"{span.name}: {format_duration(seconds)}"
        interval = TimelineInterval(round(span.start * scale * 1e9), round(seconds * 1e9), span.kind, tooltip)
        row.intervals_of_kind(span.kind).append(interval)
    return row
