"""Prints the result of `geartrain run` and `geartrain simulate`, and writes its trace."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path

from geartrain.cli.output import output_to_stderr, print_notes, print_result, try_write
from geartrain.common.errors import ConfigurationError, RunError
from geartrain.common.options import Option
from geartrain.common.output_files import check_output_files
from geartrain.perf.trace.rank_log import RunRecord
from geartrain.scripts.result import ScriptRun


def run_and_print(
    run: Callable[[], ScriptRun], *, trace: Path | None, overwrite: bool, as_json: bool, details: bool
) -> int:
    """Call `run`, write the trace, print the result, and return the exit code."""
    if trace:
        check_output_files([trace], overwrite)
    elif overwrite:
        raise ConfigurationError("{} has no effect without {}", Option("overwrite", True), Option("trace"))

    # The script's own output must not corrupt the JSON.
    script_output = output_to_stderr() if as_json else nullcontext()
    try:
        with script_output:
            result = run()
    except RunError as error:
        # There is no summary after a failure, but the trace shows what led to it.
        if trace and isinstance(error.record, RunRecord):
            _save_trace(ScriptRun(error.record), trace)
        raise

    written = trace is None or _save_trace(result, trace)
    sys.stdout.flush()
    print_result(result, as_json, details)
    if as_json:
        print_notes(*result.notes)
    if result.record.interrupted:
        print_notes(f"the run ended early: {result.record.interrupted}")
        return 130
    return 0 if written else 1


def _save_trace(result: ScriptRun, trace: Path) -> bool:
    if not try_write(lambda: result.trace(trace, overwrite=True)):
        return False
    print_notes(f"trace: {trace} (open it at https://ui.perfetto.dev)")
    return True
