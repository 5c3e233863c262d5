"""The optional features that other parts of geartrain add to `train`, and what happens without them.

Each function calls the entry point of the same name in the group "geartrain.training"; see `geartrain.common.parts`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from geartrain.common.parts import load_entry_point
from geartrain.core.results.run_result import RunResult
from geartrain.core.strategy import Strategy
from geartrain.trainer.run.options import RunOptions
from geartrain.trainer.run.run import BaseRun

_GROUP = "geartrain.training"


@dataclass(frozen=True)
class Finding:
    """A message of the preflight check. It is a warning if it applies to this run's result, and otherwise a note.

    Attributes:
        has_raised: Whether the check ended with an error, of the strategy or of the task.
    """

    message: str
    is_warning: bool = False
    has_raised: bool = False


def preflight_check(run: BaseRun, options: RunOptions, is_resumed: bool) -> list[Finding]:
    """Simulate a few steps, and report whether the strategy or resuming changes what the task learns."""
    function: Callable[[BaseRun, RunOptions, bool], list[Finding]] | None = load_entry_point(_GROUP, "preflight_check")
    if function is None:
        return []
    return function(run, options, is_resumed)


def uses_cost_model(strategy: Strategy) -> bool:
    """Return whether a cost model is installed that chooses options of `strategy`, such as its pipeline stages."""
    function: Callable[[Strategy], bool] | None = load_entry_point(_GROUP, "uses_cost_model")
    if function is None:
        return False
    return function(strategy)


def peak_samples_per_second(run: BaseRun) -> float | None:
    """Return the throughput at an MFU of 1 on this machine's GPUs, or None if it is unknown."""
    function: Callable[[BaseRun], float | None] | None = load_entry_point(_GROUP, "peak_samples_per_second")
    if function is None:
        return None
    return function(run)


def hint_notes(run: BaseRun, options: RunOptions, result: RunResult) -> list[str]:
    """Return notes on how another strategy would have made the finished run faster."""
    function: Callable[[BaseRun, RunOptions, RunResult], list[str]] | None = load_entry_point(_GROUP, "hint_notes")
    if function is None:
        return []
    return function(run, options, result)
