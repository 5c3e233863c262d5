"""Formats the leaderboard's speedups."""

from __future__ import annotations

from geartrain.papers.shared.leaderboard.board import Cell


def format_speedup(ratio: float) -> str:
    """Return a ratio with two digits, like "0.42", "2.8" or "130"."""
    rounded = float(f"{ratio:.2g}")
    return f"{rounded:.1f}" if 1 <= rounded < 10 else f"{rounded:g}"


def cell_text(cell: Cell) -> str:
    """Return the speedup, or why there is none, in a few characters."""
    measurement = cell.measurement
    if not measurement.has_run:
        return "not run"
    if measurement.failure:
        return "-"
    if not measurement.times:
        return "missed"
    if cell.speedup is None:
        return "no baseline"
    return format_speedup(cell.speedup.estimate)
