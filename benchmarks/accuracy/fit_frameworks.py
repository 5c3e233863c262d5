"""Fit the timing constants of the framework profiles to measured GPU runs, and cross-validate them.

    python -m benchmarks gpu-runs --input RUNS.csv            publishes the errors
    python -m benchmarks.accuracy.fit_frameworks RUNS.csv     replaces the constants in the package

The second command takes several files, and `--frameworks` limits it to some profiles. `unseen_sources.py` measures the
error on whole repositories that were left out, which is what a new user should expect.

docs/reference/job.md describes the columns.
Each reported error is that of an ordinary prediction, with constants that were
fitted without the run's model. If a framework was measured on one model only, the run's configuration is left out.
"""

import argparse
import io
import math
import random
from collections import Counter, defaultdict
from dataclasses import asdict, replace

import numpy as np
from rich.progress import track
from scipy.optimize import least_squares

from benchmarks.accuracy.run_tables.columns import RunSettings, read_run_table
from benchmarks.accuracy.run_tables.predictions import predict_row, sort_for_cache_reuse
from benchmarks.accuracy.run_tables.row_spec import build_run_spec
from benchmarks.accuracy.run_tables.scores import (
    ALL_SOURCES,
    BASELINE_MFU,
    accuracy_by_data_source,
    rows_with_reliable_measurements,
)
from benchmarks.common.results import File, Header
from geartrain.simulator.graph.framework_profiles import FRAMEWORKS_DIR, FrameworkTiming
from geartrain.simulator.prediction.analytical import estimate_step_cost, predict
from geartrain.simulator.prediction.error_range import has_experts
from geartrain.simulator.prediction.metrics import memory_pressure_overhead, overlap_overhead

DEFAULT_TIMING = asdict(FrameworkTiming())
PRIOR_LOG_STDDEV = {
    "matmul_efficiency": 0.04,
    "attention_efficiency": 0.2,
    "memory_efficiency": 0.3,
    "collective_efficiency": 0.3,
    "overlap_slowdown": 0.7,
    "host_time": 0.8,
}
"""Prior standard deviation of each log constant. This keeps constants that few runs depend on plausible."""

MAX_EFFICIENCY = {
    "matmul_efficiency": 1.1,
    "attention_efficiency": 1.1,
    "memory_efficiency": 1.1,
    "collective_efficiency": 1.0,
}
"""Training can beat the microbenchmarks only by the error of the kernel model."""

EAGER_PROFILES = ("eager", "transformers", "deepspeed", "unsloth")
"""These run PyTorch's own kernels, as simulated scripts do, so they are fitted together. The last two inherit."""

FIXED_TIMING = {"eager": {"collective_efficiency": 1.0, "overlap_slowdown": 0.2, "host_time": 20e-6}}
"""`eager` shares only the kernels' efficiencies.

geartrain's own layouts compete with strategies outside the step graph, so all must pay the same for a collective.
"""

MAX_FITTED_CONSTANTS = 5
MAX_FITTED_RUNS = 160  # per value of the column `framework`; all runs are scored
MEASUREMENT_NOISE = 0.05
MAX_INDEPENDENT_RUNS = 40  # runs of one framework resemble each other, so more do not outweigh the prior further
HOST_TIME_FACTORS = (0.6, 1.5, 2.5, 3.5, 5.5)
GENERATED_MARKER = "\n# Written by benchmarks/accuracy/fit_frameworks.py.\n"


def timing_from_cost_factors(factors):
    """Return the timing constants at which each kind of work takes `factors` times as long as by default."""
    return {
        name: default / factor if name.endswith("efficiency") else default * factor
        for (name, default), factor in zip(DEFAULT_TIMING.items(), map(float, factors), strict=True)
    }


def cost_factors_with_host_time(host_factor):
    return np.array([host_factor if name == "host_time" else 1.0 for name in DEFAULT_TIMING])


def spec_of_row(row):
    return build_run_spec(RunSettings.from_row(row))[0]


def timing_for(spec, fitted):
    """Return all timing constants of a run, given those that were fitted to its group of frameworks."""
    return DEFAULT_TIMING | fitted | FIXED_TIMING.get(spec.framework_profile.name, {})


def can_be_fitted(row, spec):
    """Return whether a run tells the speed of its framework's profile.

    Not so if the profile only stands in for an unknown framework, or if the model has experts, whose kernels and
    dispatch no table of runs describes.
    """
    return "step_s" in row and spec.framework.options.get("measured_runs") != 0 and not has_experts(spec.workload)


def linearize_step_time(row):
    """Return tangent planes of a run's step time over the cost factors, shaped `(planes, factors + 1)`.

    A step takes as long as its critical path, so the maximum of the planes approximates it well, and is fast to fit.
    """
    spec = spec_of_row(row)
    memory = predict(spec).memory[:1]

    def step_time(factors):
        framework = spec.framework.with_options(**timing_for(spec, timing_from_cost_factors(factors)))
        varied = replace(spec, framework=framework)
        cost = estimate_step_cost(varied, spec.placement())
        return (
            cost.step_time
            + overlap_overhead(varied, cost.kernel_overlap)
            + memory_pressure_overhead(varied, memory, cost.step_time)
        )

    planes = []
    for host_factor in HOST_TIME_FACTORS:
        point = cost_factors_with_host_time(host_factor)
        seconds = step_time(point)
        if not planes or abs(planes[-1] @ [*point, 1] / seconds - 1) > 0.005:
            slopes = np.array([(step_time(point + step) - seconds) / 0.01 for step in 0.01 * np.eye(len(point))])
            planes.append(np.array([*slopes, seconds - slopes @ point]))
        else:
            planes.append(planes[-1])
    return np.array(planes)


def fit_timing(rows, planes_by_id):
    """Return at most five timing constants that minimize a robust loss of the runs' log step-time errors."""
    if not rows:
        return {}
    planes = np.array([planes_by_id[row["id"]] / float(row["step_s"]) for row in rows])
    prior = np.array([PRIOR_LOG_STDDEV[name] for name in DEFAULT_TIMING])
    runs_by_repo = Counter(row.get("repo") for row in rows)
    runs_per_repo = MAX_INDEPENDENT_RUNS / len(runs_by_repo)
    weight = np.array([min(1.0, runs_per_repo / runs_by_repo[row.get("repo")]) for row in rows])

    def residuals(log_factors, is_free):
        errors = np.log((planes @ [*np.exp(log_factors * is_free), 1]).max(axis=1)) / MEASUREMENT_NOISE
        robust = np.sign(errors) * np.sqrt(4 * weight * np.log1p(errors**2 / 3))  # Student's t, 3 degrees of freedom
        return np.concatenate([robust, log_factors / prior])

    def solve(start, is_free):
        lowest = [
            math.log(DEFAULT_TIMING[name] / MAX_EFFICIENCY[name]) if name in MAX_EFFICIENCY else -9
            for name in DEFAULT_TIMING
        ]
        return least_squares(residuals, start, bounds=(lowest, np.inf), args=(is_free,))

    is_free = np.ones(len(prior))
    # Host time has no gradient while the GPU is the bottleneck, so start from several values.
    solutions = [solve(np.log(cost_factors_with_host_time(factor)), is_free) for factor in HOST_TIME_FACTORS]
    log_factors = min(solutions, key=lambda solution: solution.cost).x
    terms = planes * [*np.exp(log_factors), 1]
    largest_shares = terms[np.arange(len(rows)), terms.sum(axis=2).argmax(axis=1), :-1].max(axis=0)
    # A cost that is within the noise in every run cannot be measured.
    deviations = abs(log_factors / prior) * (largest_shares > MEASUREMENT_NOISE)
    is_free[np.argsort(-deviations)[MAX_FITTED_CONSTANTS:]] = 0
    is_free[deviations < 0.05] = 0
    timing = timing_from_cost_factors(np.exp(solve(log_factors, is_free).x))
    return {name: float(f"{timing[name]:.3g}") for name, free in zip(timing, is_free, strict=True) if free}


def split_into_folds(rows):
    """Group runs by model or, if there is only one, by configuration regardless of the number of replicas."""
    columns = ("family", "hidden")  # models that differ only in depth would give each other away
    if len({tuple(map(row.get, columns)) for row in rows}) == 1:
        columns = ("seq", "precision", "tuning", "recompute", "compile", "tp", "pp", "cp")
    folds = defaultdict(list)
    for row in rows:
        folds[tuple(map(row.get, columns))].append(row)
    return list(folds.values())


def sample_timed_runs(rows, count):
    timed = [row for row in rows if "step_s" in row]
    return sort_for_cache_reuse(random.Random(0).sample(timed, min(count, len(timed))))


def cross_validate(rows, fitted_rows, planes_by_id):
    """Return the prediction of each run by id, with timing constants that were fitted without the run's fold."""
    predictions = {}
    for fold in split_into_folds(rows):
        timing = fit_timing([row for row in fitted_rows if row not in fold], planes_by_id)
        predictions |= {row["id"]: predict_row(row, **timing_for(spec_of_row(row), timing)) for row in fold}
    return predictions


def write_profile_timing(framework, timing, num_runs):
    path = FRAMEWORKS_DIR / f"{framework}.toml"
    lines = [f"measured_runs = {num_runs}", "", "[timing]", *(f"{key} = {value}" for key, value in timing.items()), ""]
    structure = path.read_text().partition(GENERATED_MARKER)[0]
    path.write_text(structure + GENERATED_MARKER + "\n".join(lines))


def plot_predicted_against_measured(rows, predictions):
    """Return a PNG image with one panel per source."""
    import altair as alt

    points = defaultdict(list)
    for method in ("40 % MFU", "geartrain"):
        for row in rows:
            measured = float(row.get("step_s", 0))
            baseline = measured * float(row.get("mfu", 0)) / BASELINE_MFU
            predicted = predictions[row["id"]].step_time if method == "geartrain" else baseline
            if measured and predicted:
                points[row.get("source", "runs")].append({"measured": measured, "predicted": predicted, "by": method})
    panels = []
    for source, values in sorted(points.items()):
        seconds = [point[key] for point in values for key in ("measured", "predicted")]
        limits = [0.8 * min(seconds), 1.25 * max(seconds)]
        style = {"scale": alt.Scale(type="log", domain=limits, nice=False), "axis": alt.Axis(grid=False, tickCount=4)}
        axes = alt.X("measured:Q", title="measured (s)", **style), alt.Y("predicted:Q", title="predicted (s)", **style)
        color = alt.Color("by:N", title=None, scale=alt.Scale(range=["#e69f00", "#0072b2"]))
        diagonal = alt.Chart(alt.Data(values=[{"measured": limit, "predicted": limit} for limit in limits]))
        dots = alt.Chart(alt.Data(values=values), title=source, width=170, height=170).mark_circle(size=18)
        panels.append(diagonal.mark_line(color="gray", strokeWidth=1).encode(*axes) + dots.encode(*axes, color))
    image = io.BytesIO()
    alt.concat(*panels, columns=4).configure_legend(orient="top").save(image, format="png", scale_factor=0.85)
    return image.getvalue()


def group_by_framework(rows):
    """Return the runs of each framework profile, and those of them that it can be fitted to."""
    groups = defaultdict(lambda: ([], []))
    for row in sort_for_cache_reuse(rows):
        spec = spec_of_row(row)
        name = spec.framework_profile.name
        runs, fittable = groups["eager" if name in EAGER_PROFILES else name]
        runs.append(row)
        if can_be_fitted(row, spec):
            fittable.append(row)
    return dict(sorted(groups.items()))


def linearize_sample(name, rows):
    """Return a sample of a framework's runs, and their `linearize_step_time` by id."""
    sample = []
    for framework in sorted({row["framework"] for row in rows}):
        sample += sample_timed_runs([row for row in rows if row["framework"] == framework], MAX_FITTED_RUNS)
    return sample, {row["id"]: linearize_step_time(row) for row in track(sample, name, transient=True)}


def format_percent(fraction, decimals=0):
    return "-" if fraction is None else f"{100 * fraction:.{decimals}f} %"


def held_out_errors(path, quick):
    rows = rows_with_reliable_measurements(read_run_table(path))[: 2 if quick else None]
    predictions = {}
    for name, (runs, fittable) in group_by_framework(rows).items():
        predictions |= cross_validate(runs, *linearize_sample(name, fittable))
    scores = accuracy_by_data_source(rows, [predictions[row["id"]] for row in rows])
    yield Header(
        "source", "framework", "runs", "median error", "90th percentile", "median error of 40 % MFU", "said to fit"
    )
    for source, score in scores.items():
        runs = [row for row in rows if source in (ALL_SOURCES, row["source"])]
        link = f"[{source}](https://github.com/{runs[0]['repo']})"
        labels = ("all", "") if source == ALL_SOURCES else (link, runs[0]["framework"])
        shares = map(format_percent, (score.p90_error, score.baseline_median_error, score.ran_and_fit))
        yield *labels, f"{sum('step_s' in row for row in runs):,}", format_percent(score.median_error, 1), *shares
    total = scores[ALL_SOURCES]
    yield (
        f"Of the runs that ran out of memory, {format_percent(total.oom_detected, 1)} are predicted not to fit. "
        f"The median error of the peak memory is {format_percent(total.memory_error, 1)}."
    )
    yield File("docs/images/accuracy.png", plot_predicted_against_measured(rows, predictions))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tables", nargs="+", metavar="RUNS.csv")
    parser.add_argument("--frameworks", nargs="+", metavar="NAME")
    options = parser.parse_args()
    rows = []
    for path in options.tables:
        rows += rows_with_reliable_measurements(read_run_table(path))
    for name, (_, fittable) in group_by_framework(rows).items():
        if fittable and name in (options.frameworks or [name]):
            timing = fit_timing(*linearize_sample(name, fittable))
            for profile in ("eager", "transformers") if name == "eager" else (name,):
                write_profile_timing(profile, timing | FIXED_TIMING.get(profile, {}), len(fittable))
            print(f"{name}: {timing}")


if __name__ == "__main__":
    main()
