"""`geartrain emulate`: a script on an emulated cluster, and the end of what stale runs left."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from geartrain.api.engines import told
from geartrain.api.script_run import check_script
from geartrain.cli.commands.scripts import run_and_tell
from geartrain.cli.output import tell
from geartrain.common.errors import ConfigurationError
from geartrain.perf.trace.log import RunRecord


def emulate(
    script: str | None,
    args: Sequence[str],
    *,
    cluster: str,
    ranks: int,
    compute: str | None,
    torchrun: bool,
    clean: bool,
    patience: str | None,
    trace: Path | None,
    as_json: bool,
) -> int:
    """Run a script on namespaces and shaped wires of this machine and tell what it came to; the exit code."""
    if clean:
        _clean()
        if script is None:
            return 0
    if script is None:
        raise ConfigurationError("give a SCRIPT to run, or --clean to remove what crashed runs have left")
    check_script(script, ranks, trace=trace)
    from geartrain.engines.emulated.engine import emulate_script
    from geartrain.engines.emulated.spawn import Start
    from geartrain.engines.launch.local import parse_patience
    from geartrain.perf.cluster import load_cluster
    from geartrain.perf.compute.compute import parse_compute

    seconds = parse_patience(patience)
    start: Start = "torchrun" if torchrun else "fork"
    machines, model = load_cluster(cluster), parse_compute(compute) if compute else None

    def run() -> RunRecord:
        record = emulate_script(
            script, args, cluster=machines, ranks=ranks, compute=model, patience=seconds, start=start
        )
        tell(*told(record.emulation))
        return record

    return run_and_tell(run, trace, as_json)


def _clean() -> None:
    from geartrain.engines.launch.cleanup import remove_stale

    removed = remove_stale()
    for one in removed:
        tell(f"removed run {one.run}: {one.processes} process(es) ended, and their networks removed")
    if not removed:
        tell("nothing to remove: no crashed run of this user")
