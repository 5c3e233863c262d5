"""The options and final numbers of a run, as experiment trackers list them."""

from __future__ import annotations

from typing import Any

from geartrain.core.results.run_result import RunResult


def run_config(run: RunResult) -> dict[str, Any]:
    """Return the options by which a tracker lists a run."""
    return {
        "strategy": run.setup.label,
        "cluster": run.setup.cluster,
        "engine": run.setup.engine,
        "workers": run.setup.workers,
        "subject": run.setup.task,
        "batch": run.setup.samples_per_step,
        "seed": run.setup.seed,
    }


def run_summary(run: RunResult) -> dict[str, float]:
    """Return the numbers that sum up a finished run."""
    values = {**run.record(), "timed_steps": run.timing.timed_steps, "max_bytes_sent": run.traffic.max_bytes_sent}
    config = run_config(run)
    return {name: float(value) for name, value in values.items() if is_number(value) and name not in config}


def is_number(value: object) -> bool:
    """Return whether a tracker can plot `value`."""
    return isinstance(value, int | float) and not isinstance(value, bool)
