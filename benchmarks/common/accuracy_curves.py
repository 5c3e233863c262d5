"""Accuracy against simulated time, for strategies with tuned learning rates and three seeds."""

from statistics import fmean

import geartrain as gt
from benchmarks.common.results import File, Header
from benchmarks.common.tuning import format_mean
from geartrain.report.charts import ChartAxis, LineSeries, line_chart
from geartrain.report.rendering import render_svg


def train_tuned_seeds(task, lr_scales, **options):
    """Return the runs of three seeds at the learning rate with the best final accuracy on the first."""

    def train(scale, seed):
        return gt.train(task.with_lr_scale(scale), seed=seed, engine="simulated", progress=False, **options)

    trials = {scale: train(scale, 0) for scale in lr_scales}
    best = max(trials, key=lambda scale: trials[scale].metrics["accuracy"])
    return [trials[best], train(best, 1), train(best, 2)]


def accuracy_table_and_figure(trials, target, path):
    """Yield a table with the time to the `target` accuracy, and a figure. Each trial is a list of runs over seeds."""
    yield Header("strategy", "workers", "learning rate / default", "step", "test accuracy", f"time to {target}")
    series = []
    for runs in trials:
        first = runs[0]
        step_time = fmean(run.step_time for run in runs)
        curve = [
            (step * step_time, fmean(run.evaluations[step]["accuracy"] for run in runs)) for step in first.evaluations
        ]
        reached = next((f"{1e3 * seconds:.0f} ms" for seconds, value in curve if value >= target), "not reached")
        accuracy = format_mean([run.metrics["accuracy"] for run in runs])
        yield (
            f"`{first.strategy}`",
            first.workers,
            f"{first.task.lr_scale:g}",
            f"{1e3 * step_time:.2f} ms",
            accuracy,
            reached,
        )
        series.append(LineSeries(name=f"{first.strategy} on {first.workers}", points=curve, color=len(series)))
    time_axis = ChartAxis(title="simulated training time", quantity="time", log=True)
    chart = line_chart(series, time_axis, ChartAxis(title="test accuracy", include_zero=False), "Mean of three seeds")
    yield File(path, render_svg(chart.properties(width=560, height=260)))
