"""The chaos test: `geartrain train` under torchrun on three nodes in network namespaces suffers random faults."""

from __future__ import annotations

import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path

from benchmarks.common.results import ROOT, Header, Outputs
from benchmarks.faults.plan import CHECKPOINT_EVERY, TARGETS, Fault, Outcome, random_faults

TIMEOUT = 10.0  # seconds; a busy machine must not look like a frozen one
FREEZE_SECONDS = 8.0  # longer than the silence after which a node of an elastic job counts as lost
OUTCOMES_FILE = "outcomes.jsonl"


def find_unshare_command() -> list[str] | None:
    """Return the prefix that gives a command its own namespaces, or None if this user cannot create them.

    When that command ends, the kernel removes the nodes, their disks and all their processes.
    """
    if shutil.which("unshare") is None:
        return None
    for privilege in ([], ["--map-root-user"]):
        prefix = ["unshare", *privilege, "--net", "--pid", "--mount-proc", "--fork", "--kill-child"]
        if subprocess.run([*prefix, "true"], capture_output=True).returncode == 0:
            return prefix
    return None


def run_faults(plan: Mapping[str, Sequence[Fault]], logs: Path, timeout: float = TIMEOUT) -> Iterator[Outcome]:
    """Inject each strategy's faults into its trainings, and yield their outcomes as they are known.

    Args:
        logs: A new folder. It receives the output of the nodes, and a line in `OUTCOMES_FILE` after each fault.
        timeout: Seconds for the option `--timeout`.
    """
    unshare = find_unshare_command()
    if unshare is None:
        raise PermissionError("the chaos test needs Linux, unshare, and root or unprivileged user namespaces")
    logs.mkdir(parents=True)
    environ = {name: value for name, value in os.environ.items() if not name.endswith("_SOCKET_IFNAME")}
    environ.update(TORCH_DISABLE_SHARE_RDZV_TCP_STORE="1", OMP_NUM_THREADS="1")
    with tempfile.TemporaryDirectory() as mounts:
        args = [json.dumps(plan, default=asdict), str(timeout), mounts, str(logs.absolute())]
        # torchrun inspects its stack at every heartbeat, which searches all modules for each frame of a frozen one.
        command = [*unshare, sys.executable, "-X", "frozen_modules=off", "-m", "benchmarks.faults.launcher", *args]
        with subprocess.Popen(command, cwd=ROOT, env=environ, stdout=subprocess.PIPE, text=True) as launcher:
            try:
                for line in launcher.stdout:
                    with (logs / OUTCOMES_FILE).open("a") as file:
                        file.write(line)
                    fields = json.loads(line)
                    yield Outcome(**{**fields, "fault": Fault(**fields["fault"])})
                launcher.wait()
            finally:
                launcher.kill()
    if launcher.returncode:
        raise subprocess.CalledProcessError(launcher.returncode, "benchmarks.faults.launcher")


def summarize(outcomes: Sequence[Outcome]) -> Outputs:
    """Yield a table with a row for each strategy and kind of fault, and what went wrong."""
    failed = [outcome for outcome in outcomes if outcome.problems]
    yield (
        f"{len(outcomes) - len(failed)} of {len(outcomes)} faults ended as they should, with a timeout of "
        f"{TIMEOUT:g} s and a checkpoint every {CHECKPOINT_EVERY} steps. Each pair is the median and the maximum."
    )
    yield Header("strategy", "fault", "faults", "relaunched", "steps lost", "seconds to exit", "seconds to recover")
    for strategy in dict.fromkeys(outcome.strategy for outcome in outcomes):
        for kind in TARGETS:
            group = [outcome for outcome in outcomes if (outcome.strategy, outcome.fault.kind) == (strategy, kind)]
            if not group:
                continue
            relaunched = [outcome for outcome in group if outcome.relaunched]
            yield (
                f"`{strategy.partition(':')[0]}`",
                kind,
                len(group),
                len(relaunched),
                median_and_maximum([outcome.steps_lost for outcome in group], digits=0),
                median_and_maximum([outcome.seconds_to_end for outcome in group]),
                median_and_maximum([outcome.seconds_to_recover for outcome in group]),
            )
    for outcome in failed:
        yield f"**Failed:** `{outcome.strategy}`, {outcome.fault}: {'; '.join(outcome.problems)}."


def median_and_maximum(values: Sequence[float], digits: int = 1) -> str:
    if not values:
        return ""
    return f"{statistics.median(values):.{digits}f}, {max(values):.{digits}f}"


def recovery(quick: bool) -> Outputs:
    logs = ROOT / "build" / "chaos"
    shutil.rmtree(logs, ignore_errors=True)
    outcomes = []
    for outcome in run_faults(random_faults(3 if quick else 100, seed=0), logs):
        outcomes.append(outcome)
        verdict = "; ".join(outcome.problems) or "ok"
        print(f"{len(outcomes):3} {outcome.strategy}, {outcome.fault}: {verdict}", file=sys.stderr)
    yield from summarize(outcomes)
