"""`SearchResult`, the result of `geartrain.search`."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import tomlkit
from rich.table import Table

from geartrain.common.errors import ConfigurationError
from geartrain.common.number_format import format_metric, format_number
from geartrain.common.options import Option
from geartrain.common.result import DisplayItem, Paragraph, Result, as_csv, render_result_page
from geartrain.common.table_format import build_table, format_table_time
from geartrain.compare.comparison import Comparison
from geartrain.compare.search.candidate import Candidate, Curve, QualityMetric
from geartrain.compare.search.finalists import Finalists
from geartrain.compare.search.folder import FIGURE_FILE, TRAINED_DIR, WINNER_FILE
from geartrain.core.trace.run_files import pretty_json
from geartrain.reports.charts import GRAY_PALETTE_INDEX, ChartAxis, LineSeries, line_chart
from geartrain.reports.entries import Entry, describe_time_to_target
from geartrain.reports.equal_time import time_to_lose
from geartrain.reports.figure import FIGURE_WIDTH_PIXELS, Figure
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.runs.backend import ClusterBackend
from geartrain.strategies.registry import parsable_text
from geartrain.trainer.loop.elastic_config import check_can_join
from geartrain.trainer.loop.trainer import Trainer
from geartrain.trainer.run.preparation import prepare

_STEPS_MARGIN = 1.2
"""The config trains for this multiple of the steps that the slowest seed needed, including that of the race."""


@dataclass(repr=False, kw_only=True)
class SearchResult(Result):
    """The winner of a search, its baselines, and the race.

    Attributes:
        comparison: The finalists, tuned `ddp`, the best exact layout and one worker, on other seeds than the race.
        curves: How far each candidate of the race came.
        quality: The metric that the curves show.
        target_is_chosen: Whether the target is the quality that `ddp` reached, because none was given.
        can_predict: Whether the task could be traced, which the shortlist needs.
        task_name: What `geartrain train --task` takes for the task, or None if it is a Python object.
        out: The folder of the search, or None if nothing was saved.
    """

    figure_file_names = (FIGURE_FILE,)

    comparison: Comparison
    finalists: Finalists
    curves: Mapping[Candidate, Curve]
    quality: QualityMetric
    target_is_chosen: bool
    can_predict: bool
    task_name: str | None
    out: Path | None

    @property
    def config_file(self) -> Path | None:
        """Where `config()` is saved, or None without a folder or a winner."""
        if self.out is None or self.winner is None:
            return None
        return self.out / WINNER_FILE

    @property
    def entries(self) -> list[Entry]:
        """The runs of all seeds for each finalist and baseline, the fastest first."""
        return sorted(self.comparison.best_entries, key=lambda entry: (_time(entry), entry.least_time_to_target))

    @property
    def winner(self) -> Entry | None:
        """The fastest that fits in memory and reaches the target with every seed, with its `strategy`, `workers`,
        `batch` and `lr_scale`. None if there is none, or if the comparison was interrupted.
        """
        if self.comparison.interrupted:
            return None
        for entry in self.entries:
            if _can_win(entry):
                return entry
        return None

    @property
    def speedups(self) -> dict[str, float]:
        """The winner's speedup over "one worker" and over "ddp", both tuned.

        A baseline is left out if it is the winner, misses the target, or does not fit in memory.
        """
        winner = self.winner
        if winner is None:
            return {}
        speedups = {}
        for name, estimate in (("one worker", self.finalists.one_worker), ("ddp", self.finalists.ddp)):
            baseline = self._entry_of(estimate.candidate)
            if baseline is not None and baseline != winner and _can_win(baseline):
                speedups[name] = _time(baseline) / _time(winner)
        return speedups

    @property
    def target(self) -> float:
        """The value of `quality` at which a run stopped."""
        options = self.comparison.grid.options
        target = options.target_loss if self.quality.is_loss else options.target_metric
        assert target is not None, "a search has a target"
        return target

    def train_options(self) -> dict[str, Any]:
        """Return the arguments with which `geartrain.train` trains the winner, apart from the task. Empty without one.

        Options that the strategy chooses for a cluster are those for the simulated one.
        """
        winner = self.winner
        if winner is None:
            return {}
        trainer, placement = self._prepare(winner)
        needed = [run.quality.steps_to_target or 0 for run in winner.runs]
        needed += [estimate.steps for estimate in self.finalists.all if _is_entry_of(winner, estimate.candidate)]
        # Within a period, the model lacks the updates that have not been exchanged.
        period = trainer.strategy.steps_per_period
        steps = period * math.ceil(_STEPS_MARGIN * max(needed) / period)
        options = {
            "strategy": parsable_text(trainer.strategy),
            "workers": trainer.num_active_workers(winner.workers),
            "batch": winner.batch,
            "lr_scale": winner.lr_scale,
            "steps": min(steps, self.comparison.grid.options.schedule_steps or steps),
        }
        if placement.cluster.batch_split == "speed" and winner.workers > 1:
            options["batch_split"] = "speed"
        return options

    def config(self) -> str:
        """Return `train_options` and the task as a file for `geartrain train --config`."""
        document = tomlkit.document()
        document.add(tomlkit.comment("Use it with `geartrain train --config FILE`, where the search was started."))
        document.add(tomlkit.comment(f"The steps sufficed for {self._target_text()} with every seed of the search."))
        if self.task_name is None:
            document.add(tomlkit.comment("task: given as a Python object"))
        else:
            document["task"] = self.task_name
        document.update(self.train_options())
        if self.out is not None:
            document["out"] = (self.out / TRAINED_DIR).as_posix()
        if lines := self._flags_by_node():
            document.add(tomlkit.nl())
            join = Option("join", "INVITE").as_flag()
            document.add(tomlkit.comment(f"For fault tolerance, add `{join}` and each node's workers:"))
            for line in lines:
                document.add(tomlkit.comment(line))
        return tomlkit.dumps(document)

    def _prepare(self, entry: Entry) -> tuple[Trainer, Placement]:
        grid = self.comparison.grid
        job = next(job for job in grid.jobs if not job.is_baseline and job.setup == entry.runs[0].setup)
        backend = ClusterBackend(job.run, job.options, grid.engines, grid.traced)
        prepared = prepare(job.run, job.options, grid.startup, backend, None)
        return prepared.trainer, backend.placement_of(prepared.trainer)

    def _flags_by_node(self) -> list[str]:
        """Return a line for each kind of node, with its workers, if they can form an elastic job."""
        if self.winner is None:
            return []
        trainer, placement = self._prepare(self.winner)
        nodes = placement.nodes[: self.winner.workers]
        if len(set(nodes)) == 1:
            return []
        try:
            check_can_join(trainer.strategy, trainer.task, len(nodes))
        except ConfigurationError:
            return []
        nodes_by_flags = defaultdict(list)
        for node in dict.fromkeys(nodes):
            ranks = [rank for rank, other in enumerate(nodes) if other == node]
            flags = Option("workers", len(ranks)).as_flag()
            nodes_by_flags[flags].append(placement.node_name(ranks[0]))
        if len(nodes_by_flags) == 1:
            return [f"  on each: {flags}" for flags in nodes_by_flags]
        return [f"  on {', '.join(nodes)}: {flags}" for flags, nodes in nodes_by_flags.items()]

    # --- text ---------------------------------------------------------------------------------------------------------

    def headline(self) -> str:
        """Return the answer in one sentence."""
        winner = self.winner
        if self.comparison.interrupted:
            return f"Interrupted while the finalists were compared; continue with {Option('resume', True)}."
        if winner is None:
            return f"No finalist both fits in memory and reaches {self._target_text()} with every new seed."
        verb = "wins"
        if self._tied_with_winner() or len(winner.runs) == 1:
            verb = "leads"
        text = f"{_name(winner)} {verb}: it reaches the target in {describe_time_to_target(winner.runs)}"
        speedups = []
        for name, speedup in self.speedups.items():
            speedups.append(f"{format_number(speedup, 2)} times as fast as {name}")
        if speedups:
            text += f", {' and '.join(speedups)}"
        return f"{text[0].upper() if winner.workers == 1 else text[0]}{text[1:]}."

    def display_items(self, details: bool = False) -> Iterator[DisplayItem]:
        """Yield the winner and the table. `details` adds all candidates of the race."""
        yield Paragraph(self.headline(), "bold")
        tied = self._tied_with_winner()
        if tied:
            yield Paragraph(f"Too close to call: {'; '.join(map(_name, tied))}.")
        for warning in self.warnings():
            yield Paragraph(warning, "yellow")
        yield Paragraph("")
        yield self._finalists_table()
        yield Paragraph("")
        if details:
            yield self._race_table()
            yield Paragraph("")
        if self.target_is_chosen:
            yield Paragraph("The target is the quality that ddp reached with the task's own settings.", "dim")
        if self.finalists.layout is None:
            yield Paragraph("No exact layout is clearly faster than both ddp and one worker.", "dim")
        if not self.finalists.num_shortlisted:
            yield Paragraph("No inexact strategy was predicted to be faster, so none was trained.", "dim")
        num_seeds = len(self.comparison.grid.seeds)
        yield Paragraph(f"Tried {len(self._raced())} combinations of strategy, batch size and learning rate.", "dim")
        yield Paragraph(f"Confirmed the finalists on {num_seeds} new seed(s).", "dim")
        if self.config_file is not None and self.task_name is not None:
            yield Paragraph(f"Train it: geartrain train --config {self.config_file}", "code")
        elif self.winner is not None:
            yield Paragraph("Train it: geartrain.train(task, **result.train_options())", "code")

    def warnings(self) -> list[str]:
        """Return what could change the answer."""
        grid = self.comparison.grid
        warnings = [*grid.startup.warnings, *self.comparison.write_errors]
        if not self.comparison.interrupted:
            warnings += self.comparison.failure_messages()
        for entry in self.entries:
            if entry.runs[0].memory.shortage:
                warnings.append(f"{_name(entry)} does not fit in memory: {entry.runs[0].memory.shortage}.")
        winner = self.winner
        if winner is not None:
            for entry in self.entries:
                if entry.may_reach_target_later and entry.least_time_to_target < _time(winner):
                    warnings.append(f"{_name(entry)} ran out of steps before the winner's time, and might be faster.")
            if winner.meets_target_at_once:
                warnings.append("The winner meets the target at its first evaluation; set a harder one.")
        failed = {each: curve for each, curve in self._raced().items() if each.is_timed and curve.has_failed}
        if failed:
            candidate, curve = next(iter(failed.items()))
            reason = str(curve.error).splitlines()[0]
            warnings.append(f"{len(failed)} candidate(s) could not run. The first was {candidate.strategy}: {reason}")
        skipped = []
        if self.finalists.num_skipped:
            skipped.append(f"{self.finalists.num_skipped} of {self.finalists.num_shortlisted} shortlisted candidates")
        if self.finalists.skipped_batches:
            skipped.append(f"a batch of {' or '.join(map(str, self.finalists.skipped_batches))}")
        if skipped:
            warnings.append(
                f"The budget left out {', and '.join(skipped)}; to try more, resume with a larger {Option('budget')}."
            )
        if not self.can_predict:
            warnings.append("The task cannot be traced, so no layout and only a few other strategies were tried.")
        if grid.runs[0].cluster.events:
            warnings.append("The finalists were chosen without the cluster's faults, and timed with them.")
        return warnings

    def _target_text(self) -> str:
        return f"{self.quality.name} {format_metric(self.target)}"

    def _entry_of(self, candidate: Candidate) -> Entry | None:
        for entry in self.entries:
            if (entry.strategy, entry.workers) == (str(candidate.strategy), candidate.workers):
                return entry
        return None

    def _tied_with_winner(self) -> list[Entry]:
        winner = self.winner
        if winner is None:
            return []
        limit = time_to_lose(winner, beyond_spread=True)
        fitting = [entry for entry in self.entries if not entry.runs[0].memory.shortage]
        return [entry for entry in fitting if entry != winner and _time(entry) <= limit]

    def _finalists_table(self) -> Table:
        entries = self.entries
        layout = self.finalists.layout and self._entry_of(self.finalists.layout.candidate)
        names = [f"best exact: {entry.strategy}" if entry == layout else _name(entry) for entry in entries]
        columns = {}
        if len({entry.workers for entry in entries} - {1}) > 1:
            columns["workers"] = [str(entry.workers) for entry in entries]
        columns["batch"] = [str(entry.batch) for entry in entries]
        columns["lr scale"] = [f"{entry.lr_scale:g}" for entry in entries]
        columns["time to target"] = [describe_time_to_target(entry.runs) for entry in entries]
        title = None
        if entries:
            # Users choose a preset for its links, but its devices decide as much whether more workers help.
            cluster = self.comparison.grid.runs[-1].cluster
            devices = ", ".join(dict.fromkeys(group.device.name for group in cluster.nodes))
            task = entries[0].runs[0].setup.task
            title = f"{task} to {self._target_text()} on {cluster.name} ({devices}), simulated"
        return build_table({"strategy": names}, columns, title)

    def _raced(self) -> dict[Candidate, Curve]:
        """Return the curves without those that only timed a few steps of an exact strategy."""
        raced = {}
        for candidate, curve in self.curves.items():
            if not candidate.is_timed or candidate.strategy.effect != "exact":
                raced[candidate] = curve
        return raced

    def _race_table(self) -> Table:
        names = []
        columns: dict[str, list[str]] = {}
        if len({candidate.workers for candidate in self._raced() if candidate.is_timed}) > 1:
            columns["workers"] = [str(each.workers) if each.is_timed else "-" for each in self._raced()]
        columns |= {"batch": [], "lr scale": [], "steps": [], self.quality.name: [], "outcome": []}
        for candidate, curve in self._raced().items():
            names.append(str(candidate.strategy) if candidate.is_timed else "exact training")
            value = curve.best_value(self.quality)
            columns["batch"].append(str(candidate.batch))
            columns["lr scale"].append(f"{candidate.lr_scale:g}")
            columns["steps"].append(f"{curve.steps_to_target or curve.steps:.0f}")
            columns[self.quality.name].append(format_metric(value) if math.isfinite(value) else "-")
            columns["outcome"].append(_describe_outcome(candidate, curve))
        return build_table({"strategy": names}, columns, "The race, on one seed")

    # --- data and figures ---------------------------------------------------------------------------------------------

    def records(self) -> list[dict[str, Any]]:
        """Return one dict for each finalist and baseline, with its means and standard deviations over the seeds."""
        rows = []
        for entry in self.entries:
            setting = {name: getattr(entry, name) for name in ("strategy", "workers", "batch", "lr_scale")}
            rows.append({**setting, **entry.record(), "winner": entry == self.winner})
        return rows

    def as_json(self) -> dict[str, Any]:
        """Return the object that `geartrain compare --search --json` prints."""
        race = []
        for candidate, curve in self._raced().items():
            race.append(
                {
                    "strategy": str(candidate.strategy),
                    "workers": candidate.workers,
                    "batch": candidate.batch,
                    "lr_scale": candidate.lr_scale,
                    "steps": curve.steps,
                    "steps_to_target": curve.steps_to_target,
                    "time_to_target": curve.time_to_target if candidate.is_timed else None,
                    "error": curve.error,
                }
            )
        return {
            "headline": self.headline(),
            "winner": self.train_options() or None,
            "speedups": self.speedups,
            "tied": [entry.strategy for entry in self._tied_with_winner()],
            "target": {self.quality.name: self.target},
            "config": self.config_file and str(self.config_file),
            "warnings": self.warnings(),
            "finalists": self.records(),
            "race": race,
        }

    def files(self) -> Mapping[str, bytes]:
        files = {"finalists.json": pretty_json(self.as_json()), "finalists.csv": as_csv(self.records())}
        if self.winner is not None:
            files[WINNER_FILE] = self.config().encode()
        return files

    def figure_files(self) -> Mapping[str, bytes]:
        return {FIGURE_FILE: self.plot().encode(FIGURE_FILE)}

    def to_html(self) -> str:
        """Return the answer and both tables as a page. `comparison.to_html()` has the finalists' runs."""
        return render_result_page("Search", self.display_items(details=True))

    def plot(self) -> Figure:
        """Return the race: each candidate's quality against time, until it was dropped. The finalists have colors.

        The lines of exact strategies are those of exact training, at their own step times.
        """
        series = []
        finalists = {estimate.candidate: estimate for estimate in self.finalists.all}
        for candidate, curve in self._raced().items():
            if candidate.is_timed and candidate not in finalists and curve.evaluations:
                points = [(point.seconds, point.value) for point in curve.evaluations]
                series.append(
                    LineSeries(name="dropped", points=points, color=GRAY_PALETTE_INDEX, markers=False, thin=True)
                )
        for color, (candidate, estimate) in enumerate(finalists.items()):
            if candidate.strategy.effect == "exact":
                curve = self._exact_curve(candidate)
                points = [(point.steps * estimate.step_time, point.value) for point in curve.evaluations]
            else:
                points = [(point.seconds, point.value) for point in self.curves[candidate].evaluations]
            series.append(LineSeries(name=self._legend_label(candidate), points=points, color=color))
        x = ChartAxis(title="simulated time on the race's seed", quantity="time", log=True)
        y = ChartAxis(title=f"evaluation {self.quality.name}", include_zero=False)
        chart = line_chart(series, x, y, target=self.target)
        chart.width = FIGURE_WIDTH_PIXELS
        return Figure(chart)

    def _legend_label(self, candidate: Candidate) -> str:
        label = "one worker" if candidate.workers == 1 else str(candidate.strategy)
        alike = [each.candidate for each in self.finalists.all if each.candidate.strategy == candidate.strategy]
        if len({other.workers for other in alike}) > 1:
            label += f", {candidate.workers} workers"
        if len({other.batch for other in alike}) > 1:
            label += f", batch {candidate.batch}"
        if len({other.lr_scale for other in alike}) > 1:
            label += f", lr scale {candidate.lr_scale:g}"
        if self.winner is not None and _is_entry_of(self.winner, candidate):
            label += " (best on new seeds)"
        return label

    def _exact_curve(self, candidate: Candidate) -> Curve:
        for other, curve in self.curves.items():
            if not other.is_timed and (other.batch, other.lr_scale) == (candidate.batch, candidate.lr_scale):
                return curve
        return self.curves[candidate]


def _time(entry: Entry) -> float:
    statistics = entry.statistics("time_to_target")
    return math.inf if statistics is None else statistics.mean


def _can_win(entry: Entry) -> bool:
    return math.isfinite(_time(entry)) and not entry.runs[0].memory.shortage


def _is_entry_of(entry: Entry, candidate: Candidate) -> bool:
    setting = (str(candidate.strategy), candidate.workers, candidate.batch, candidate.lr_scale)
    return (entry.strategy, entry.workers, entry.batch, entry.lr_scale) == setting


def _name(entry: Entry) -> str:
    return "one worker" if entry.runs[0].setup.is_single else entry.strategy


def _describe_outcome(candidate: Candidate, curve: Curve) -> str:
    if curve.error:
        return "diverged" if curve.diverged else "failed"
    if curve.time_to_target is None:
        return "dropped"
    return format_table_time(curve.time_to_target) if candidate.is_timed else "reached"
