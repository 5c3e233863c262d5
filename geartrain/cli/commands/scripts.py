"""`geartrain simulate` and `geartrain run`: any script written for torchrun, with a summary at its end."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from geartrain.analysis.report.answer import print_parts
from geartrain.api.script_run import ScriptRun, check_script
from geartrain.cli.output import kept, print_json, results, tell
from geartrain.common.errors import RunError
from geartrain.common.resource_limits import check_whole
from geartrain.perf.trace.files import write_trace
from geartrain.perf.trace.log import RunRecord
from geartrain.perf.trace.split import Split, split

RANKS = 2
"""How many processes a script runs on unless something else is said."""


def simulate(
    script: str,
    args: Sequence[str],
    *,
    cluster: str,
    ranks: int,
    compute: str,
    real_clock: bool,
    seed: int | None,
    module: bool,
    fake_cuda: bool | None,
    trace: Path | None,
    as_json: bool,
) -> int:
    """Run a script under the virtual clock and tell what it came to; the exit code."""
    check_script(script, ranks, trace=trace, module=module, simulated=True)
    from geartrain.cli.startup import load_torch
    from geartrain.perf.cluster import load_cluster
    from geartrain.perf.compute.compute import parse_compute

    load_torch()
    from geartrain.engines.simulated.script.run import simulate_script

    machines, model = load_cluster(cluster), parse_compute(compute)

    def run() -> RunRecord:
        return simulate_script(
            script,
            list(args),
            machines,
            ranks,
            compute=model,
            real_clock=real_clock,
            seed=seed,
            module=module,
            fake_cuda=fake_cuda,
        )

    code = run_and_tell(run, trace, as_json)
    tell(*model.report())
    return code


def run(
    script: str,
    args: Sequence[str],
    *,
    ranks: int | None,
    module: bool,
    trace: Path | None,
    patience: str | None,
    max_restarts: int,
    as_json: bool,
) -> int:
    """Run a script on processes of this machine, or of a launch, and tell what it came to; the exit code.

    Args:
        ranks: None: as many as the launcher started, or, without one, `RANKS`.
    """
    from geartrain.cli.launch import led
    from geartrain.engines.launch.environment import launched
    from geartrain.engines.launch.multinode.command import launched_with_others

    found = launched() if launched_with_others() else None
    ranks = ranks if ranks is not None else found.size if found else RANKS
    return led(lambda: _run(script, args, ranks, module, trace, patience, max_restarts, as_json))


def _run(
    script: str,
    args: Sequence[str],
    ranks: int,
    module: bool,
    trace: Path | None,
    patience: str | None,
    max_restarts: int,
    as_json: bool,
) -> int:
    check_script(script, ranks, trace=trace, module=module)
    from geartrain.engines.launch.local import parse_patience
    from geartrain.engines.real.engine import launch_script

    seconds = parse_patience(patience)
    check_whole("--max-restarts", max_restarts, least=0)

    def start() -> RunRecord:
        return launch_script(
            script, list(args), ranks=ranks, module=module, patience=seconds, max_restarts=max_restarts
        )

    return run_and_tell(start, trace, as_json)


def run_and_tell(engine: Callable[[], RunRecord], trace: Path | None, as_json: bool) -> int:
    """Run a script and tell what it came to; the exit code.

    What the script prints goes to standard output, or, when that is wanted for JSON, to standard error.
    """
    try:
        if as_json:
            with _output_to_stderr():
                record = engine()
        else:
            record = engine()
    except RunError as error:
        # The error says more than a table of what came before it would; a trace shows how it came to it.
        broken = error.record
        if trace and isinstance(broken, RunRecord):
            kept(lambda: _write(broken, split(broken), trace))
        raise
    complete = _tell(record, trace, as_json)
    if record.interrupted:
        return 130
    return 0 if complete else 1


def _tell(record: RunRecord, trace: Path | None, as_json: bool) -> bool:
    """Write the trace and print the summary; whether all could be written."""
    found = ScriptRun(record)
    complete = trace is None or kept(lambda: _write(record, found.split, trace))
    if as_json:
        print_json(found.as_json())
        return complete
    sys.stdout.flush()
    print_parts(results(), found.parts())
    if record.interrupted:
        tell(f"the run ended early: {record.interrupted}")
    return complete


def _write(record: RunRecord, parts: Split, trace: Path) -> None:
    write_trace(trace, record, parts)
    tell(f"trace: {trace} (open it at https://ui.perfetto.dev)")


@contextmanager
def _output_to_stderr() -> Iterator[None]:
    """Let this process and those that it starts write to standard error where they mean standard output."""
    import os

    sys.stdout.flush()
    kept = os.dup(1)
    before, sys.stdout = sys.stdout, sys.stderr
    try:
        os.dup2(2, 1)
        yield
    finally:
        sys.stdout = before
        os.dup2(kept, 1)
        os.close(kept)
