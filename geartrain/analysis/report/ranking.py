"""The picture that answers the question of a comparison: its runs side by side, the best one first and marked."""

from __future__ import annotations

from collections.abc import Sequence

from geartrain.analysis.report.charts.bars import Bar, kinds_key, split_bars
from geartrain.analysis.report.figures import card
from geartrain.analysis.report.reading import Run
from geartrain.analysis.report.words import Facet, facets, pace, workers_text

MOST = 12
"""Runs that get a bar; the others stand in the table."""

_TARGET = (("target", "time to target"),)


def ranked(runs: Sequence[Run]) -> list[Run]:
    """The runs in groups that may be compared, in each the best one first.

    Those with the most workers come first, then the shortest step; where a target was set, the first at the target.
    """
    return [run for facet in facets(runs) for run in _order(facet)]


def winners(runs: Sequence[Run]) -> list[Run]:
    """The best run of each group, where there are others to be better than."""
    firsts = [_order(facet)[0] for facet in facets(runs) if len(facet.rivals) > 1]
    return [run for run in firsts if run.step_time and not run.error]


def ranking(facet: Facet) -> str:
    """A bar for each run with the most workers: its step time, or its time to the target where one was reached."""
    order = [run for run in _order(facet) if run in facet.rivals]
    if facet.reached:
        bars = [_to_target(run, best=run is order[0]) for run in order]
        title, key, how = "Time to target", "", "Shortest first: how long each run trained until it reached the target."
    else:
        most = order[0].workers
        order = [run for run in order if run.workers == most]
        bars = [_step(run, best=run is order[0] and len(order) > 1) for run in order]
        title, form = f"Step time with {workers_text(most)}", any(run.closed_form for run in order)
        key, how = kinds_key(form), "Fastest first: how long the slowest worker takes for a step, and what for."
    if len(bars) > MOST:
        how += f" {len(bars) - MOST} more runs are in the table."
    return card(title, split_bars(bars[:MOST], title) + key, how)


def _order(facet: Facet) -> list[Run]:
    if facet.reached:
        return sorted(facet.runs, key=lambda run: (run.time_to_target is None, run.time_to_target or pace(run)))
    return sorted(facet.runs, key=lambda run: (bool(run.error), -run.workers, pace(run)))


def _step(run: Run, best: bool) -> Bar:
    parts = (max(run.compute, 0.0), max(run.exposed, 0.0), max(run.wait, 0.0))
    return Bar(name=run.strategy, parts=parts, form=run.closed_form, best=best)


def _to_target(run: Run, best: bool) -> Bar:
    reached = run.time_to_target
    note = "not reached" if reached is None else ""
    suffix = f", {workers_text(run.workers)}"
    return Bar(name=run.strategy, suffix=suffix, parts=(reached or 0.0,), kinds=_TARGET, note=note, best=best)
