"""The figure of `predict`: throughput against bandwidth or against the number of workers."""

from __future__ import annotations

from collections.abc import Sequence

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.reports.charts import ChartAxis, LineSeries, auto_axis, line_chart
from geartrain.reports.figure import FIGURE_WIDTH_PIXELS, Figure
from geartrain.simulator.prediction.assumptions import describe_devices
from geartrain.simulator.prediction.prediction import Prediction, describe_variant


def predictions_figure(predictions: Sequence[Prediction]) -> Figure:
    """Return a line for each strategy, with rings around inexact runs. Runs that do not fit in memory are left out."""
    fitting = [prediction for prediction in predictions if prediction.fits]
    worker_counts = sorted({prediction.spec.ranks for prediction in fitting})
    is_by_bandwidth = len({prediction.spec.bandwidth for prediction in fitting}) > 1
    if is_by_bandwidth:
        x = ChartAxis(title="bandwidth", quantity="rate", log=True)
    elif len(worker_counts) > 1:
        x = ChartAxis(title="workers", log=True, ticks=worker_counts)
    else:
        raise ConfigurationError(
            "a plot needs runs that fit in memory with several values of {} or {}",
            Option("workers"),
            Option("bandwidth"),
        )

    points_by_name: dict[str, list[tuple[float, float]]] = {}
    inexact = []
    for prediction in fitting:
        name = describe_variant(prediction, fitting, with_workers=is_by_bandwidth)
        position = prediction.spec.bandwidth if is_by_bandwidth else prediction.spec.ranks
        assert position is not None, "all runs have a bandwidth if any has"
        points_by_name.setdefault(name, []).append((position, prediction.throughput))
        if not prediction.is_exact:
            inexact.append((position, prediction.throughput))
    series = []
    for index, (name, points) in enumerate(points_by_name.items()):
        series.append(LineSeries(name=name, points=sorted(points), color=index))
    y = auto_axis([prediction.throughput for prediction in fitting], "predicted samples per second")
    chart = line_chart(series, x, y, ringed=inexact, ring_label="inexact: may need more steps")
    devices = " and ".join(dict.fromkeys(describe_devices(prediction.spec) for prediction in fitting))
    return Figure(chart.properties(width=FIGURE_WIDTH_PIXELS, title=f"{fitting[0].spec.workload.name} on {devices}"))
