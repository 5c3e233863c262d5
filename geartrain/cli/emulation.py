"""Implements `geartrain emulate`: runs a script on an emulated cluster and cleans up after crashed runs."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from geartrain.cli.output import print_notes
from geartrain.cli.run_script import run_script_and_print_summary
from geartrain.common.errors import ConfigurationError
from geartrain.perf.trace.rank_log import RunRecord
from geartrain.run.engines import describe_emulation_accuracy
from geartrain.scripts.result import validate_script_launch_args


def emulate(
    script: str | None,
    args: Sequence[str],
    *,
    cluster: str,
    ranks: int,
    compute: str | None,
    torchrun: bool,
    clean: bool,
    timeout: str | None,
    trace: Path | None,
    overwrite: bool,
    as_json: bool,
    details: bool,
) -> int:
    """Run a script in network namespaces with throttled links, print a summary, and return the exit code."""
    if clean:
        _remove_stale_runs()
        if script is None:
            return 0
    if script is None:
        raise ConfigurationError("give a SCRIPT to run, or --clean to remove what crashed runs have left")
    validate_script_launch_args(script, ranks, trace=trace, overwrite=overwrite)
    from geartrain.engines.emulated.engine import emulate_script
    from geartrain.engines.emulated.spawn import StartMethod
    from geartrain.engines.launch.local_launcher import parse_timeout
    from geartrain.perf.cluster import load_cluster
    from geartrain.perf.compute.parser import parse_compute

    seconds = parse_timeout(timeout)
    start: StartMethod = "torchrun" if torchrun else "fork"
    resolved_cluster = load_cluster(cluster)
    compute_model = parse_compute(compute) if compute else None

    def run() -> RunRecord:
        record = emulate_script(
            script, args, cluster=resolved_cluster, ranks=ranks, compute=compute_model, timeout=seconds, start=start
        )
        print_notes(*describe_emulation_accuracy(record.emulation))
        return record

    return run_script_and_print_summary(run, trace, as_json, details)


def _remove_stale_runs() -> None:
    from geartrain.engines.launch.cleanup import remove_stale_runs

    removed = remove_stale_runs()
    for stale_run in removed:
        print_notes(
            f"removed run {stale_run.run_id}: {stale_run.num_killed_processes} process(es) ended, and "
            f"their networks removed"
        )
    if not removed:
        print_notes("nothing to remove: no crashed run of this user")
