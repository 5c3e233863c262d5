"""The HTML page and the figures of a single training run."""

from collections.abc import Mapping

from geartrain.reports import charts
from geartrain.reports.rendering import render_template
from geartrain.reports.views import FigureView
from geartrain.training.results.run_result import RunResult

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
    figures = [_learning_curve_figure(name, values) for name, values in curves.items() if values]
    return figures + strategy_metric_figures(result)


def strategy_metric_figures(result: RunResult) -> list[FigureView]:
    """Return a figure for each metric that the strategy logs."""
    return [_learning_curve_figure(name, values) for name, values in result.quality.strategy_metrics.items() if values]


def _learning_curve_figure(name: str, values_by_step: Mapping[int, float]) -> FigureView:
    points = [(float(step), value) for step, value in values_by_step.items()]
    stride = 1 + len(points) // _MAX_CURVE_POINTS
    series = charts.LineSeries(name=name, points=points[::stride], color=0, markers=len(points) < _MAX_MARKED_POINTS)
    chart = charts.line_chart([series], charts.ChartAxis(title="step"), charts.ChartAxis(title=name))
    return FigureView(name.capitalize(), "", chart)
