"""Implements `geartrain simulate` and `geartrain run`, which run a torchrun script and print a summary."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from geartrain.cli.output import output_to_stderr, print_json, print_notes, stdout_console, try_write
from geartrain.common.errors import RunError
from geartrain.common.resource_limits import check_int_range
from geartrain.perf.trace.rank_log import RunRecord
from geartrain.report.result import print_display_items
from geartrain.scripts.result import ScriptRun, validate_script_launch_args

DEFAULT_NUM_RANKS = 2
"""Default number of processes for `geartrain run`."""


def simulate(
    script: str,
    args: Sequence[str],
    *,
    cluster: str | None,
    gpu: str | None,
    ranks: int,
    compute: str,
    real_clock: bool,
    seed: int | None,
    module: bool,
    repeatable: bool,
    fake_cuda: bool,
    shapes_only: bool,
    share_ranks: bool,
    steps: int | None,
    trace: Path | None,
    overwrite: bool,
    as_json: bool,
    details: bool,
) -> int:
    """Run a script in virtual time, print a summary, and return the exit code."""
    validate_script_launch_args(script, ranks, trace=trace, overwrite=overwrite, module=module, simulated=True)
    from geartrain.cli.startup import import_torch_with_gc_paused
    from geartrain.perf.compute.parser import parse_compute

    import_torch_with_gc_paused()
    from geartrain.perf.graph.framework_overhead import with_eager_timing
    from geartrain.run.arguments import resolve_cluster_or_gpu
    from geartrain.scripts.ranks.run import simulate_script

    resolved_cluster = resolve_cluster_or_gpu(cluster, gpu, ranks)
    compute_model = parse_compute(compute)

    def run() -> RunRecord:
        return simulate_script(
            script,
            list(args),
            resolved_cluster,
            ranks,
            compute=with_eager_timing(compute_model, resolved_cluster),
            real_clock=real_clock,
            seed=0 if repeatable and seed is None else seed,
            measure_host=not repeatable,
            module=module,
            fake_cuda=fake_cuda,
            shapes_only=shapes_only,
            share_ranks=share_ranks,
            steps=steps,
        )

    code = run_script_and_print_summary(run, trace, as_json, details)
    print_notes(*compute_model.report(), *compute_model.cluster_notes(resolved_cluster))
    return code


def run(
    script: str,
    args: Sequence[str],
    *,
    ranks: int | None,
    module: bool,
    trace: Path | None,
    overwrite: bool,
    timeout: str | None,
    max_restarts: int,
    as_json: bool,
    details: bool,
) -> int:
    """Run a script on local or launcher-started processes, print a summary, and return the exit code.

    Args:
        ranks: Defaults to the launcher's world size, or `DEFAULT_NUM_RANKS` without a launcher.
    """
    from geartrain.cli.launch import run_on_rank_zero
    from geartrain.engines.launch.launcher_env import detect_launcher
    from geartrain.engines.launch.multinode.command import is_multiprocess_launch

    launch = detect_launcher() if is_multiprocess_launch() else None
    ranks = ranks if ranks is not None else launch.size if launch else DEFAULT_NUM_RANKS
    return run_on_rank_zero(
        lambda: _run_on_real_engine(
            script, args, ranks, module, trace, overwrite, timeout, max_restarts, as_json, details
        )
    )


def _run_on_real_engine(
    script: str,
    args: Sequence[str],
    ranks: int,
    module: bool,
    trace: Path | None,
    overwrite: bool,
    timeout: str | None,
    max_restarts: int,
    as_json: bool,
    details: bool,
) -> int:
    validate_script_launch_args(script, ranks, trace=trace, overwrite=overwrite, module=module)
    from geartrain.engines.launch.local_launcher import parse_timeout
    from geartrain.engines.real.engine import launch_script

    seconds = parse_timeout(timeout)
    check_int_range("--max-restarts", max_restarts, minimum=0)

    def start() -> RunRecord:
        return launch_script(script, list(args), ranks=ranks, module=module, timeout=seconds, max_restarts=max_restarts)

    return run_script_and_print_summary(start, trace, as_json, details)


def run_script_and_print_summary(
    engine: Callable[[], RunRecord], trace: Path | None, as_json: bool, details: bool
) -> int:
    """Run a script with `engine`, print a summary, and return the exit code.

    With `as_json`, the script's own output is redirected to stderr.
    """
    try:
        if as_json:
            with output_to_stderr():
                record = engine()
        else:
            record = engine()
    except RunError as error:
        # Skip the summary table after a failure, but keep the trace, which shows what led to it.
        partial_record = error.record
        if trace and isinstance(partial_record, RunRecord):
            try_write(lambda: _save_trace(ScriptRun(partial_record), trace))
        raise
    write_ok = _save_trace_and_print_summary(record, trace, as_json, details)
    if record.interrupted:
        return 130
    return 0 if write_ok else 1


def _save_trace_and_print_summary(record: RunRecord, trace: Path | None, as_json: bool, details: bool) -> bool:
    """Write the trace and print the summary. Return False if the trace could not be written."""
    result = ScriptRun(record)
    write_ok = trace is None or try_write(lambda: _save_trace(result, trace))
    if as_json:
        print_json(result.as_json())
        return write_ok
    sys.stdout.flush()
    print_display_items(stdout_console(), result.display_items(details))
    if record.interrupted:
        print_notes(f"the run ended early: {record.interrupted}")
    return write_ok


def _save_trace(result: ScriptRun, trace: Path) -> None:
    result.trace(trace, overwrite=True)
    print_notes(f"trace: {trace} (open it at https://ui.perfetto.dev)")
