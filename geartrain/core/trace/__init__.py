"""Run traces: per-rank logs, time breakdowns and output files."""
