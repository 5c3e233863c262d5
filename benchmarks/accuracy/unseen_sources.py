"""The error of step times and of their ranges on repositories that were left out of every fit.

    python -m benchmarks unseen-sources --input FOLDER     publishes the errors
    python -m benchmarks.accuracy.unseen_sources FOLDER    replaces the widths of the ranges in the package

FOLDER has tables of measured runs as CSV files. Each repository is predicted with timing constants that were fitted to
the other repositories of its framework, or with the defaults if there are none. Its ranges have widths that were fitted
to the errors on all other repositories, each of which is in turn predicted without itself and the scored one.
"""

import argparse
import json
import math
from collections import Counter, defaultdict
from dataclasses import asdict, dataclass, replace
from functools import cache
from pathlib import Path

import numpy as np
from rich.progress import track
from scipy.optimize import minimize

from benchmarks.accuracy.fit_frameworks import (
    fit_timing,
    format_percent,
    group_by_framework,
    linearize_sample,
    spec_of_row,
    timing_for,
)
from benchmarks.accuracy.run_tables.columns import read_run_table
from benchmarks.accuracy.run_tables.predictions import predict_rows, sort_for_cache_reuse
from benchmarks.accuracy.run_tables.scores import ALL_SOURCES, accuracy_by_data_source, rows_with_reliable_measurements
from benchmarks.common.results import Header
from geartrain.common.errors import GeartrainError
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.error_range import ERROR_WIDTHS_FILE, CauseWeights, CauseWidth, error_range

COVERAGE = 0.8
PRIOR_WIDTH = 0.2
"""The width of a cause that no run shows, on either side, except for the two below."""
PRIOR_FASTER = {"experts": 0.4}
"""Megatron-Bridge's runs with experts, which are not scored here, are often 1.5 times as fast as predicted."""
PRIOR_SLOWER = {"pcie": 1.5}
"""nccl-tests on two PCIe servers differ 16-fold; see docs/explanation/time.md."""
PRIOR_STRENGTH = 0.05
"""The weight of those guesses against the runs of one repository, which together have the weight 1.

Most causes show in only one or two repositories. Smaller values gave worse interval scores on left-out ones.
"""


@dataclass(frozen=True)
class Outcome:
    """A run, the logarithm of its measured over its predicted time, its causes of error and its range's floor."""

    row: dict
    log_ratio: float
    causes: CauseWeights
    floor: float = 0.0

    @property
    def error(self):
        return abs(math.exp(-self.log_ratio) - 1)


def read_timed_runs(folder):
    """Return the runs that have a step time, each with the name of its file as `table`, and the rejected ones."""
    rows = []
    rejected = []
    for path in sorted(folder.glob("*.csv")):
        for row in sort_for_cache_reuse(rows_with_reliable_measurements(read_run_table(path))):
            if "step_s" not in row:
                continue
            row = {"repo": row["source"], **row, "table": path.name}
            try:
                spec_of_row(row)
            except GeartrainError:
                rejected.append(row)
            else:
                rows.append(row)
    return rows, rejected


def predict_without_own_repository(rows):
    """Return each run's `Outcome` by a second repository that is left out too. None stands for all others."""
    outcomes = []
    for name, (runs, fittable) in group_by_framework(rows).items():
        repos = {row["repo"] for row in fittable}
        sample = []
        planes = {}
        if len(repos | {row["repo"] for row in runs}) > 1:
            sample, planes = linearize_sample(name, fittable)

        @cache
        def options_without(left_out, name=name, sample=sample, planes=planes):
            others = [row for row in sample if row["repo"] not in left_out]
            return fit_timing(others, planes), len(others)

        for row in track(runs, name, transient=True):
            spec = spec_of_row(row)
            by_repo = {}
            for other in (None, *sorted(repos - {row["repo"]})):
                timing, num_runs = options_without(frozenset({row["repo"], other} & repos))
                num_runs = min(num_runs, spec.framework_profile.measured_runs)  # 0 if the profile is a stand-in
                framework = spec.framework.with_options(**timing_for(spec, timing), measured_runs=num_runs)
                step = predict(replace(spec, framework=framework))
                log_ratio = math.log(float(row["step_s"]) / step.step_time)
                by_repo[other] = Outcome(row, log_ratio, step.error_causes, step.hardware_floor)
            outcomes.append(by_repo)
    return outcomes


def equal_repository_weights(repos):
    counts = Counter(repos)
    return np.array([1 / counts[repo] for repo in repos])


def fit_widths(outcomes):
    """Fit each side of the range by quantile regression, in which every repository counts the same."""
    causes = list(outcomes[0].causes)
    applies = np.array([list(outcome.causes.values()) for outcome in outcomes])
    log_ratios = np.array([outcome.log_ratio for outcome in outcomes])
    weights = equal_repository_weights([outcome.row["repo"] for outcome in outcomes])
    level = (1 + COVERAGE) / 2

    def fit_side(errors, priors):
        def loss(log_widths):
            excess = errors - np.sqrt(((applies * np.exp(log_widths)) ** 2).sum(axis=1))
            pinball = (level - 0.5) * excess + np.hypot(excess, 0.005) / 2  # with a rounded corner
            return weights @ pinball + PRIOR_STRENGTH * ((log_widths - start) ** 2).sum()

        start = np.log([priors.get(cause, PRIOR_WIDTH) for cause in causes])
        return np.exp(minimize(loss, start).x).round(3).tolist()

    widths = zip(causes, fit_side(-log_ratios, PRIOR_FASTER), fit_side(log_ratios, PRIOR_SLOWER), strict=True)
    return {cause: CauseWidth(faster, slower) for cause, faster, slower in widths}


@dataclass(frozen=True)
class Score:
    """A run's relative error, whether its range holds the measured time, and the ratio of the range's ends."""

    row: dict
    error: float
    inside: bool
    ratio: float


def score_runs(outcomes, rejected):
    """Return the `Score` of each run, with widths that were fitted without its repository. Rejected runs are misses."""
    scores = [Score(row, math.inf, False, math.inf) for row in rejected]
    for repo in sorted({by_repo[None].row["repo"] for by_repo in outcomes}):
        own = [by_repo[None] for by_repo in outcomes if by_repo[None].row["repo"] == repo]
        others = [by_repo.get(repo, by_repo[None]) for by_repo in outcomes if by_repo[None].row["repo"] != repo]
        widths = fit_widths(others or own)
        for outcome in own:
            errors = error_range(outcome.causes, widths, outcome.floor)
            inside = errors.low <= math.exp(outcome.log_ratio) <= errors.high
            scores.append(Score(outcome.row, outcome.error, inside, errors.high / errors.low))
    return scores


def group_scores(scores, column):
    groups = defaultdict(list)
    for score in scores:
        groups[score.row[column]].append(score)
    return dict(sorted(groups.items()))


def summarize(scores):
    errors = [score.error for score in scores]
    return (
        f"{len(scores):,}",
        format_percent(np.median(errors), 1),
        format_percent(np.quantile(errors, 0.9, method="inverted_cdf")),
        format_percent(np.mean([score.inside for score in scores])),
        f"{np.median([score.ratio for score in scores]):.2f}",
    )


def median_source_error(scores):
    by_source = group_scores(scores, "source").values()
    return format_percent(np.median([np.median([score.error for score in group]) for group in by_source]), 1)


def report(scores):
    yield Header("source", "runs", "median error", "90th percentile", "inside the range", "median high / low")
    for table, in_table in group_scores(scores, "table").items():
        for source, in_source in group_scores(in_table, "source").items():
            repo = in_source[0].row["repo"]
            yield source if repo == source else f"[{source}](https://github.com/{repo})", *summarize(in_source)
        yield f"**all of {table}**", *summarize(in_table)
        other_gpus = [score for score in in_table if "a100" not in score.row["device"]]
        if other_gpus:
            yield "**the same without the A100**", *summarize(other_gpus)
    yield "**all**", *summarize(scores)
    parts = [f"{median_source_error(group)} in {table}" for table, group in group_scores(scores, "table").items()]
    yield f"The median source has a median error of {median_source_error(scores)}: {', and '.join(parts)}."


def describe_memory(rows):
    """Memory has no constants that are fitted by source, so nothing is left out here."""
    scores = accuracy_by_data_source(rows, predict_rows(rows))
    total = scores.pop(ALL_SOURCES)
    errors = {source: score.memory_error for source, score in scores.items() if score.memory_error is not None}
    by_source = ", ".join(f"{source} {format_percent(error, 1)}" for source, error in errors.items())
    return (
        f"The median error of the peak memory is {format_percent(total.memory_error, 1)} ({by_source}). "
        f"Of these runs, which all completed, {format_percent(1 - total.ran_and_fit, 1)} are said not to fit."
    )


def held_out_errors(folder, quick):
    rows, rejected = read_timed_runs(folder)
    rows = rows[: 2 if quick else None]
    yield from report(score_runs(predict_without_own_repository(rows), rejected))
    yield describe_memory(rows)


def write_widths(outcomes):
    widths = fit_widths([by_repo[None] for by_repo in outcomes])
    ERROR_WIDTHS_FILE.write_text(json.dumps(widths, default=asdict, indent=1) + "\n")
    return widths


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    rows, _ = read_timed_runs(parser.parse_args().folder)
    print(write_widths(predict_without_own_repository(rows)))


if __name__ == "__main__":
    main()
