"""Answers "when should I use this?" for one method of the leaderboard, in sentences and a figure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING

from geartrain.papers.shared.checks import MIN_GAIN
from geartrain.papers.shared.leaderboard.board import Cell, Leaderboard, outcome
from geartrain.papers.shared.leaderboard.jobs import PREDICTED_JOBS, TRAINED_JOBS, PredictedJob, TrainedJob
from geartrain.papers.shared.leaderboard.method import (
    DDP,
    FSDP,
    LOCAL_SGD,
    ONE_WORKER,
    PIPELINE,
    TABLE_WISE,
    RankedMethod,
)
from geartrain.reports.charts import COLORS, PALETTE, HeatmapCell, heatmap_chart

if TYPE_CHECKING:
    import altair as alt

TODAY_NAMES = {DDP: "DDP", FSDP: "FSDP", PIPELINE: "a pipeline", TABLE_WISE: "sharded tables"}

_MAX_NAMES = 3
_CANNOT_RUN_LABEL = "-"
# The labels are white.
_OUTCOME_COLORS = {"faster": PALETTE[0], "ties": COLORS["muted"], "slower": PALETTE[1], "no result": COLORS["text"]}


def when_to_use(board: Leaderboard, method: RankedMethod) -> str:
    """Return where a method gains over what people run today, what ties with it there, and what it costs."""
    cells = board.cells_of(method)
    name = f"`{method.name}`"
    if not cells:
        return f"{name} has not run the leaderboard's jobs yet."
    gains = [cell for cell in cells if cell.outcome == "faster"]
    usual = [cell for cell in cells if cell.today == method]
    if usual and not gains:
        sentences = [_describe_usual(board, usual)]
    elif gains:
        best = _best_case(board, gains)
        sentences = [_describe_gain(board, best), _describe_baselines(board, best), _describe_cost(board, best)]
        sentences.append(_describe_extent(gains, cells))
    else:
        sentences = [f"{name} gains nowhere over what people run today. {_describe_losses(cells)}"]
    if not board.records[method].is_exact and method != LOCAL_SGD:
        sentences.append(_describe_local_sgd(board, cells))
    if missing := board.missing_jobs(method):
        sentences.append(f"It has not run {_join([job.phrase for job in missing], 'or')} yet.")
    return " ".join(filter(None, sentences))


def format_speedup(ratio: float) -> str:
    """Return a ratio with two digits, like "0.42", "2.8" or "130"."""
    rounded = float(f"{ratio:.2g}")
    return f"{rounded:.1f}" if 1 <= rounded < 10 else f"{rounded:g}"


def _best_case(board: Leaderboard, gains: Sequence[Cell]) -> Cell:
    """Return the largest gain that nothing beats, or else the one that is beaten least.

    The largest of all is often on a network so slow that something else gains far more.
    """
    unbeaten = [cell for cell in gains if not _faster_baselines(board, cell)]
    if unbeaten:
        return max(unbeaten, key=lambda cell: cell.speedup)
    return min(gains, key=lambda cell: cell.score.mean / _faster_baselines(board, cell)[0].score.mean)


def _describe_gain(board: Leaderboard, cell: Cell) -> str:
    times = f"{format_speedup(cell.speedup)} times as fast as {TODAY_NAMES[cell.today]}"
    if isinstance(cell.job, PredictedJob):
        result = f"we predict it to be {times}"
    else:
        result = f"it reaches the target {times}"
    setting = f"{cell.job.phrase} {cell.network.phrase}, where {result}"
    if _faster_baselines(board, cell):
        return f"`{cell.method.name}` is never the fastest where it gains. It comes closest with {setting}."
    return f"Use `{cell.method.name}` for a job like {setting}."


def _describe_extent(gains: Sequence[Cell], cells: Sequence[Cell]) -> str:
    text = f"In all, it gains in {len(gains)} of {len(cells)} settings"
    num_possible = sum(cell.outcome != "cannot run" for cell in cells)
    if num_possible < len(cells):
        text = f"In all, it gains in {len(gains)} of the {num_possible} settings that it can run"
    jobs = list(dict.fromkeys(cell.job.phrase for cell in gains))
    networks = list(dict.fromkeys(cell.network.phrase for cell in gains))
    if len(gains) == 1:
        return f"{text}."
    if len(networks) < _MAX_NAMES:
        return f"{text}, only {_join(networks, 'or')}."
    if len(jobs) < min(_MAX_NAMES + 1, len({cell.job for cell in cells})):
        return f"{text}, only with {_join(jobs, 'or')}."
    return f"{text}."


def _faster_baselines(board: Leaderboard, cell: Cell) -> list[Cell]:
    return [other for other in board.ranking(cell.job, cell.network) if outcome(other.score, cell.score) == "faster"]


def _describe_baselines(board: Leaderboard, cell: Cell) -> str:
    ties = []
    for other in board.ranking(cell.job, cell.network):
        if other.method != cell.method and outcome(other.score, cell.score) == "ties":
            ties.append(_name(other.method))
    faster = _faster_baselines(board, cell)
    if len(ties) > _MAX_NAMES + 1:
        ties[_MAX_NAMES:] = [f"{len(ties) - _MAX_NAMES} others"]
    scope = _describe_scope(board, cell)
    text = f"{scope}, nothing ties with it"
    if ties:
        text = f"{scope}, {_join(ties, 'and')} {'ties' if len(ties) == 1 else 'tie'} with it"
    if not faster:
        return f"{text}, and nothing is faster."
    lead = format_speedup(cell.score.mean / faster[0].score.mean)
    return f"{text}, but {_name(faster[0].method)} is {lead} times as fast."


def _describe_scope(board: Leaderboard, cell: Cell) -> str:
    """Return the opening of a sentence about baselines, which says whether all methods took part."""
    job = cell.job
    if isinstance(job, PredictedJob) or cell.network in job.exact_only_networks:
        return "Among the exact methods"
    num_run = sum(job not in board.missing_jobs(method) for method in board.methods)
    if num_run < len(board.methods):
        return f"Among the {num_run} of {len(board.methods)} methods that have run that job"
    return "There"


def _describe_cost(board: Leaderboard, cell: Cell) -> str:
    record = board.records[cell.method]
    score = cell.score
    costs = []
    if record.needs_switch:
        costs.append("a switch that can sum")
    if score.servers:
        costs.append("a server" if score.servers == 1 else f"{score.servers} servers")
    if score.memory > MIN_GAIN * cell.today_score.memory:
        costs.append(f"{format_speedup(score.memory / cell.today_score.memory)} times the memory")
    if record.is_exact:
        return f"It learns the same, and needs {_join(costs, 'and') or 'no further hardware'}."
    costs.append(f"{format_speedup(score.samples / cell.today_score.samples)} times the samples")
    return f"It changes what is learned, and needs {_join(costs, 'and')}."


def _describe_losses(cells: Sequence[Cell]) -> str:
    counts = Counter(cell.outcome for cell in cells)
    verbs = {"slower": "is slower"}
    parts = [f"{verbs.get(name, name)} in {count}" for name, count in counts.most_common()]
    return f"Of {len(cells)} settings, it {_join(parts, 'and')}."


def _describe_local_sgd(board: Leaderboard, cells: Sequence[Cell]) -> str:
    outcomes = []
    for cell in cells:
        baseline = board.score(LOCAL_SGD, cell.job, cell.network)
        if baseline is not None and cell.score.seconds:
            outcomes.append(outcome(cell.score, baseline))
    if not outcomes:
        return ""
    wins = outcomes.count("faster")
    ties = outcomes.count("ties")
    return f"Against tuned local SGD, it wins {wins}, ties {ties} and loses {len(outcomes) - wins - ties}."


def _describe_usual(board: Leaderboard, cells: Sequence[Cell]) -> str:
    jobs = _join(list(dict.fromkeys(cell.job.phrase for cell in cells)), "and")
    unbeaten = [cell for cell in cells if not _faster_baselines(board, cell)]
    return (
        f"`{cells[0].method.name}` is what people run today for {jobs}. "
        f"Nothing that we ran is clearly faster in {len(unbeaten)} of those {len(cells)} settings."
    )


def _name(method: RankedMethod) -> str:
    return "one worker" if method == ONE_WORKER else f"`{method.name}`"


def _join(words: Sequence[str], conjunction: str) -> str:
    if len(words) <= 1:
        return "".join(words)
    return f"{', '.join(words[:-1])} {conjunction} {words[-1]}"


def cell_text(cell: Cell | None) -> str:
    """Return the speedup, or why there is none, in a few characters."""
    if cell is None:
        return "not run"
    if cell.outcome == "cannot run":
        return _CANNOT_RUN_LABEL
    if cell.outcome == "misses the target":
        return "missed"
    return format_speedup(cell.speedup)


def speedup_charts(board: Leaderboard, method: RankedMethod) -> dict[str, alt.LayerChart]:
    """Return a grid of jobs and networks for the trained jobs and one for the predicted ones, by their titles."""
    charts = {}
    groups: dict[str, Sequence[TrainedJob | PredictedJob]] = {"trained": TRAINED_JOBS, "predicted": PREDICTED_JOBS}
    for kind, group in groups.items():
        cells = [cell for cell in board.cells_of(method) if cell.job in group]
        if not cells:
            continue
        jobs = list(dict.fromkeys(cell.job for cell in cells))
        possible_jobs = {cell.job for cell in cells if cell.outcome != "cannot run"}
        squares = []
        for row, job in enumerate(jobs):
            for column, network in enumerate(job.networks):
                cell = board.cell(method, job, network)
                setting = f"{job.name} {network.phrase}"
                if cell is None:
                    label = cell_text(cell) if job in possible_jobs else _CANNOT_RUN_LABEL
                    squares.append(HeatmapCell(column, row, label, f"{setting}: not run", "no result"))
                    continue
                category = cell.outcome if cell.outcome in _OUTCOME_COLORS else "no result"
                tooltip = f"{setting}: {cell.score.failure or cell.outcome}"
                squares.append(HeatmapCell(column, row, cell_text(cell), tooltip, category))
        rows = [job.name for job in jobs]
        columns = [network.name for network in group[0].networks]
        title = f"Speedup of {method.name} over today, {kind}"
        charts[title] = heatmap_chart(
            squares, columns=columns, rows=rows, x_title="", y_title="", colors=_OUTCOME_COLORS
        )
    return charts
