"""Learning curves, the time to target against bandwidth, and their files. The runs are made up, so values are known."""

import base64
import re
import struct
from statistics import stdev

import numpy as np
import pytest

from geartrain.common.errors import ConfigurationError, TaskError
from geartrain.compare.plot import comparison_figure
from geartrain.core.results.run_result import Baseline, RunResult
from geartrain.reports.bandwidth import bandwidth_sweeps, describe_sweep, find_crossovers
from geartrain.reports.comparison_figures import MAX_CURVE_POINTS
from geartrain.reports.page import report_html
from geartrain.reports.ranking import rank_runs
from geartrain.simulator.cluster.files import load_cluster
from tests.reports.run_folders import make_setup
from tests.run_results import with_fields

MBIT = 125_000


def make_run(strategy, seed=0, cluster="ethernet-1g", time=1.0, losses=(2.0, 1.0, 0.5), **values):
    """Return a run that evaluates every ten steps, and reaches its target after `time` seconds unless that is None."""
    steps = [10 * (index + 1) for index in range(len(losses))]
    defaults = {
        "seed": seed,
        "seed_varies": True,
        "target_loss": 0.6,
        "lower_is_better": ("loss",),
        "config": {"cluster": load_cluster(cluster).model_dump(mode="json")},
        "steps": steps[-1],
        "timed_steps": steps[-1],
        "step_time": 0.1,
        "time_to_target": time,
        "steps_to_target": None if time is None else 28.0,
        "training_time": 1000.0,
        "evaluations": {step: {"accuracy": 0.5, "loss": loss} for step, loss in zip(steps, losses, strict=True)},
        "evaluation_times": {step: step / 10 for step in steps},
        "cumulative_bytes": {step: 100.0 * step for step in steps},
        "losses": dict.fromkeys(steps, 0.01),
        "loss_times": {step: step / 5 for step in steps},
    }
    return with_fields(RunResult(setup=make_setup(strategy, 2, cluster)), **defaults | values)


def plot(runs, x=None, y=None, cluster=None):
    return comparison_figure(rank_runs(runs), x, y, cluster)


def rows_of(figure, mark):
    specification = figure.chart.to_dict(validate=False)
    layers = [layer for layer in specification["layer"] if layer["mark"]["type"] == mark]
    return specification["datasets"][layers[-1]["data"]["name"]] if layers else []


def lines_of(figure):
    lines = {}
    for row in rows_of(figure, "line"):
        lines.setdefault((row["line"], row["name"]), []).append((row["x"], row["y"]))
    return [(name, points) for (_, name), points in lines.items()]


# --- learning curves ---


@pytest.mark.parametrize(
    ("x", "positions"), [("time", [1, 2, 3]), ("step", [10, 20, 30]), ("bytes", [1000, 2000, 3000])]
)
def test_curve_is_the_mean_of_the_seeds_until_the_first_stops(x, positions):
    figure = plot([make_run("ddp", 0, losses=(2.0, 0.5)), make_run("ddp", 1, losses=(3.0, 1.5, 0.4))], x)
    first, second, third = positions
    assert lines_of(figure) == [("ddp", [(first, 2.5), (second, 1.0)]), ("ddp", [(second, 1.5), (third, 0.4)])]
    band = rows_of(figure, "area")[0]
    assert (band["y"], band["y2"]) == pytest.approx((2.5 - stdev([2, 3]), 2.5 + stdev([2, 3])))


@pytest.mark.parametrize(
    ("targets", "y", "line"),
    [
        ({}, None, [0.6]),
        ({}, "metric", []),
        ({}, "training_loss", []),  # a training loss below the line would look like a target that was met
        ({"target_metric": 0.9}, None, [0.9]),
        ({"target_metric": 0.9}, "loss", [0.6]),
    ],
)
def test_target_is_drawn_only_for_the_quantity_that_it_is_about(targets, y, line):
    assert [row["y"] for row in rows_of(plot([make_run("ddp", **targets)], y=y), "rule")] == line


def test_long_curves_are_averaged_over_windows():
    losses = {step: float(step % 2) for step in range(1, 10 * MAX_CURVE_POINTS + 1)}
    ((_, points),) = lines_of(plot([make_run("ddp", evaluations={}).with_quality(losses=losses)], "step"))
    assert points == [(10 * (index + 1), 0.5) for index in range(MAX_CURVE_POINTS)]


def test_diverged_run_does_not_flatten_the_others():
    figure = plot([make_run("ddp"), make_run("top_k", time=None, losses=(2.0, 1e30, float("nan")))])
    assert figure.chart.to_dict()["layer"][-1]["encoding"]["y"]["scale"]["domainMax"] == 20


@pytest.mark.parametrize(
    "arguments", [{"x": "epoch"}, {"y": "f1"}, {"cluster": "p3"}, {"x": "bandwidth"}, {"y": "metric"}], ids=str
)
def test_what_was_not_recorded_cannot_be_plotted(arguments):
    with pytest.raises(ConfigurationError):
        plot([make_run("ddp", evaluations={})], **arguments)


# --- bandwidth ---

TIMES = {
    "ethernet-10g": {"ddp": 1.0, "diloco": 2.0, "top_k": 3.0},
    "ethernet-10m": {"ddp": 100.0, "diloco": 4.0, "top_k": 6.0},
    "ethernet-1g": {"ddp": 2.0, "diloco": 2.02, "top_k": 4.0},
    "ethernet-100m": {"ddp": 10.0, "diloco": 3.0, "top_k": None},
}


@pytest.fixture(scope="module")
def sweep_runs():
    runs = []
    for cluster, times in TIMES.items():
        for strategy, time in {**times, "qsgd": None}.items():
            runs += [make_run(strategy, seed, cluster, time) for seed in (0, 1)]
    return runs


def test_rings_are_the_winners_of_the_verdicts_and_a_tie_has_none(sweep_runs):
    (sweep,) = bandwidth_sweeps(rank_runs(sweep_runs))
    assert [point.verdict.winner for point in sweep] == ["diloco", "diloco", None, "ddp"]
    rings = [(row["x"] / MBIT, row["y"]) for row in rows_of(plot(sweep_runs), "point")]
    assert rings == [(10, 4.0), (100, 3.0), (10_000, 1.0)]


def test_crossover_is_exact_for_compute_plus_bytes_over_bandwidth():
    runs = []
    for cluster, gbits in {"ethernet-100m": 0.1, "ethernet-1g": 1, "ethernet-10g": 10}.items():
        runs.append(make_run("ddp", cluster=cluster, time=1 + 4 / gbits))
        runs.append(make_run("top_k", cluster=cluster, time=2 + 1 / gbits))
    (crossover,) = find_crossovers(*bandwidth_sweeps(rank_runs(runs)))
    assert vars(crossover) == {"below": "top_k", "above": "ddp", "bandwidth": pytest.approx(3000 * MBIT)}
    for _, points in lines_of(plot(runs)):
        log_bandwidths, log_times = np.log(points).T
        drawn = np.exp(np.interp(np.log(crossover.bandwidth), log_bandwidths, log_times))
        assert drawn == pytest.approx(1 + 4 / 3, rel=0.01)


def test_run_that_was_cut_short_leaves_the_crossover_open():
    runs = []
    for cluster, gbits in {"ethernet-100m": 0.1, "ethernet-10g": 10}.items():
        runs.append(make_run("ddp", cluster=cluster, time=1 + 4 / gbits))
        runs.append(make_run("top_k", cluster=cluster, time=2 + 1 / gbits))
    assert list(find_crossovers(*bandwidth_sweeps(rank_runs(runs))))
    runs.append(with_fields(runs[-1], strategy="qsgd", time_to_target=None, loss_times={1: 0.1}))
    assert not list(find_crossovers(*bandwidth_sweeps(rank_runs(runs))))


def test_win_that_turns_into_a_tie_has_a_crossover(sweep_runs):
    verdicts = rank_runs([run for run in sweep_runs if run.setup.cluster != "ethernet-10g"])
    (crossover,) = find_crossovers(*bandwidth_sweeps(verdicts))
    assert crossover.below == "diloco" and 900 * MBIT < crossover.bandwidth < 1000 * MBIT


@pytest.mark.parametrize(
    ("last_time", "bandwidths"), [(1.98, ["10 Mbit", "100 Mbit", "1 Gbit"]), (1.0, ["10 Mbit", "1 Gbit"])]
)
def test_winner_that_keeps_first_place_gets_a_range_of_bandwidths(last_time, bandwidths):
    runs = []
    for cluster, time in {"ethernet-10m": 1.0, "ethernet-100m": 1.0, "ethernet-1g": last_time}.items():
        for seed in (0, 1):
            runs += [make_run("ddp", seed, cluster, 2.0), make_run("diloco", seed, cluster, time)]
    (answer,) = describe_sweep(*bandwidth_sweeps(rank_runs(runs)))
    assert answer.startswith("diloco") and re.findall(r"\d+ .bit", answer) == bandwidths


def test_several_numbers_of_workers_add_their_scaling():
    run = make_run("ddp", batch=8, samples_per_step=8, baseline=Baseline(4.0, fits=True))
    runs = [with_fields(run, workers=2, step_time=2.0), with_fields(run, workers=4, step_time=1.0)]
    assert len(plot(runs).chart.vconcat) == 2
    assert lines_of(plot(runs, "workers")) == [("ddp", [(2, 4), (4, 8)]), ("one worker", [(2, 2), (4, 2)])]


def test_line_breaks_where_a_strategy_misses_the_target(sweep_runs):
    figure = plot(sweep_runs)
    pieces = [(points[0][0] / MBIT, points[-1][0] / MBIT) for name, points in lines_of(figure) if name == "top_k"]
    assert pieces == [(10, 10), (1000, 10_000)]
    assert "qsgd (not reached)" in figure.chart.to_json()


def test_clusters_that_differ_in_more_than_bandwidth_share_no_line():
    runs = [make_run("ddp", cluster=cluster) for cluster in ("ethernet-1g", "dgx-h100", "sites-14")]
    assert not bandwidth_sweeps(rank_runs(runs))
    assert len(plot(runs).chart.vconcat) == 3
    assert lines_of(plot(runs, cluster="dgx-h100"))


@pytest.mark.extended
def test_report_has_the_bandwidth_figure():
    runs = [make_run("ddp", cluster=cluster, evaluations={}, losses=(1.0,)) for cluster in ("ethernet-1g", "p3")]
    assert "Time to target vs. bandwidth" in report_html([*runs, make_run("ddp", cluster="ethernet-10g")])


# --- files and notebooks ---


def test_files_are_as_wide_as_a_column(sweep_runs, tmp_path):
    figure = plot(sweep_runs)
    pdf, png, svg = (figure.save(tmp_path / "new" / f"a.{kind}").read_bytes() for kind in ("pdf", "png", "svg"))
    assert float(re.search(rb"/MediaBox ?\[0 0 ([\d.]+)", pdf)[1]) == pytest.approx(3.25 * 72, abs=1)
    assert struct.unpack(">I", png[16:20])[0] == pytest.approx(3.25 * 300, abs=2)
    assert b'width="234pt"' in svg
    with pytest.raises(TaskError):
        figure.save(tmp_path / "new" / "a.svg")
    with pytest.raises(ConfigurationError):
        figure.save(tmp_path / "a.jpg")


def test_notebook_gets_an_image_and_no_script():
    data, _ = plot([make_run("ddp")])._repr_mimebundle_()
    assert set(data) == {"image/png", "text/plain"}
    assert base64.b64decode(data["image/png"]).startswith(b"\x89PNG")
