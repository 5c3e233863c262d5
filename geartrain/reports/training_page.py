"""The HTML page and the figures of a single training run."""

from collections.abc import Mapping, Sequence

from geartrain.core.results.run_result import RunResult
from geartrain.reports import charts
from geartrain.reports.rendering import render_template
from geartrain.reports.views import FigureView

_MAX_CURVE_POINTS = 500
_MAX_MARKED_POINTS = 30


def training_page(result: RunResult) -> str:
    """Return the summary and the learning curves as a self-contained HTML document."""
    return render_template("train", title=result.setup.task, result=result, curves=training_figures(result))


def training_figures(result: RunResult) -> list[FigureView]:
    """Return a figure of the training loss, of each evaluation metric, and of each metric of the strategy."""
    curves = {"training loss": result.quality.losses}
    for step, metrics in result.quality.evaluations.items():
        for name, value in metrics.items():
            curves.setdefault(f"evaluation {name}", {})[step] = value
    events = _job_events(result)
    figures = [_learning_curve_figure(name, values, events) for name, values in curves.items() if values]
    return figures + strategy_metric_figures(result)


def strategy_metric_figures(result: RunResult) -> list[FigureView]:
    """Return a figure for each metric that the strategy logs."""
    return [_learning_curve_figure(name, values) for name, values in result.quality.strategy_metrics.items() if values]


def _job_events(result: RunResult) -> list[tuple[float, str]]:
    """Return one label for each step after which the nodes of an elastic job changed."""
    labels: dict[int, list[str]] = {}
    for event in result.nodes.job_events:
        if event["step"] > 0:
            labels.setdefault(event["step"], []).append(f"{event['name']} {event['kind']}")
    return [(float(step), ", ".join(texts)) for step, texts in labels.items()]


def _learning_curve_figure(
    name: str, values_by_step: Mapping[int, float], events: Sequence[tuple[float, str]] = ()
) -> FigureView:
    points = [(float(step), value) for step, value in values_by_step.items()]
    stride = 1 + len(points) // _MAX_CURVE_POINTS
    series = charts.LineSeries(name=name, points=points[::stride], color=0, markers=len(points) < _MAX_MARKED_POINTS)
    chart = charts.line_chart([series], charts.ChartAxis(title="step"), charts.ChartAxis(title=name), events=events)
    return FigureView(name.capitalize(), "", chart)
