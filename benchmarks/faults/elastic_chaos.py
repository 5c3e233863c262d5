"""The chaos test of elastic jobs: three nodes on a wide-area network, and their server, suffer random faults.

    python -m benchmarks.faults.elastic_chaos LOGS [FAULTS [SEED]] [--ddp] [--deadline SECONDS]

Each job suffers its faults one after the other, and its weights are then compared with those of a plain loop. The jobs
run at the same time, each on its own network.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import shutil
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import asdict, dataclass
from itertools import pairwise
from pathlib import Path

from benchmarks.common.results import ROOT, Header, Outputs
from benchmarks.faults.chaos import FREEZE_SECONDS, median_and_maximum
from benchmarks.faults.elastic_job import FORK, MAIN, ElasticJob, preload, run_isolated
from benchmarks.faults.elastic_reference import LARGE_WIDTH, Method

NODE_FAULTS = ("kill", "freeze", "hang", "exception", "link drop", "address change", "SIGTERM")
"""They strike a node other than the main one."""

RESTARTS = (
    "kill of the main node",
    "SIGTERM to the main node",
    "exception on the main node",
    "kill of all nodes",
    "SIGTERM to all nodes",
)
OUTAGES = ("lost server", "link drop of the main node", "freeze of the main node", "full disk")
KINDS = (*NODE_FAULTS, *RESTARTS, *OUTAGES)

MOMENTS = ("any time", "exchange", "acknowledgement", "upload")
"""See `ElasticJob.hold`. For an upload, a blank node joins, and the main node is about to send it the state."""

LINK = {"delay": 0.04, "loss": 0.001, "mbit": 100}
BATCH_SECONDS = 1.0
CHECKPOINT_EVERY = 10
TARGET_PAUSE = 10.0

DDP_SETUPS = (Method(),) * 4
SETUPS = (*DDP_SETUPS, Method(period=3, width=LARGE_WIDTH), Method(period=3, delay=2, density=0.1, width=LARGE_WIDTH))
DEFAULT_FAULTS = 150
"""Of these, 100 strike jobs with `ddp`."""

_NODES = "abc"
_SPARE = "d"


@dataclass(frozen=True)
class Fault:
    """A fault in the job of `SETUPS[setup]`. After `delay` seconds, it strikes the node `victim`."""

    setup: int
    kind: str
    moment: str
    victim: str
    delay: float


@dataclass
class Outcome:
    """What a fault did.

    Attributes:
        pause: The longest time in seconds between two steps of the main node, until the job trains again.
        return_pause: The same while the victim returns, if it was away.
        error: The largest error of the job's final weights, or None if they were not found to be right.
        problem: What went wrong.
    """

    fault: Fault
    pause: float | None = None
    return_pause: float | None = None
    error: float | None = None
    problem: str | None = None

    @property
    def has_passed(self) -> bool:
        return self.error is not None


def random_faults(count: int, seed: int, num_setups: int) -> list[Fault]:
    """Return `count` faults. Each job gets all kinds in a random order, and then all kinds again."""
    generator = random.Random(seed)
    remaining: list[list[str]] = [[] for _ in range(num_setups)]
    faults = []
    for index in range(count):
        setup = index % num_setups
        kinds = remaining[setup]
        if not kinds:
            kinds += generator.sample(KINDS, len(KINDS))
        kind = kinds.pop()
        moment = generator.choice(MOMENTS)
        if "exception" in kind or kind == "full disk":  # the node must go on until it meets these
            moment = "any time"
        elif kind == "hang":
            moment = generator.choice(("step", "exchange", "acknowledgement"))
        victim = generator.choice(_NODES.replace(MAIN, "")) if kind in NODE_FAULTS else MAIN
        faults.append(Fault(setup, kind, moment, victim, round(generator.random(), 2)))
    return faults


# --- inside the namespaces ---


def suffer(job: ElasticJob, outcome: Outcome) -> None:
    """Inject the outcome's fault into a job of three nodes, and wait until they all train together again."""
    fault = outcome.fault
    nodes = _NODES + _SPARE if fault.moment == "upload" else _NODES
    survivors = nodes
    if fault.kind in ("lost server", "link drop of the main node"):
        survivors = MAIN
    elif fault.kind in NODE_FAULTS and fault.kind != "address change":
        survivors = nodes.replace(fault.victim, "")

    time.sleep(fault.delay)
    with _wait_for_moment(job, fault):
        begin = time.monotonic()
        job_step = job.last_step(MAIN)
        _strike(job, fault, nodes)
        if fault.kind == "hang":
            job.wait_for_rounds(survivors, 1)
    if fault.kind in RESTARTS:
        stopped = nodes if "all nodes" in fault.kind else MAIN
        if "kill" in fault.kind:
            job_step = job.saved_step(MAIN)
        elif "SIGTERM" in fault.kind:
            job.check_preempted(stopped)
        job.start(stopped)
    job.wait_for_rounds(survivors)
    outcome.pause = _longest_pause(job, begin)

    if survivors != nodes:
        return_time = time.monotonic()
        _bring_back(job, fault)
        job.wait_for_rounds(nodes)
        outcome.return_pause = _longest_pause(job, return_time)
    first_step = min(entry.step for entry in job.entries("work", MAIN, begin))
    assert first_step >= job_step, f"the job has gone back from step {job_step} to {first_step}"
    if _SPARE in nodes:
        job.signal(_SPARE, signal.SIGTERM)
        job.check_preempted(_SPARE)
        job.wait_for_rounds(_NODES, 1)


def _wait_for_moment(job: ElasticJob, fault: Fault) -> AbstractContextManager[object]:
    if fault.moment == "any time":
        return nullcontext()
    if fault.moment == "upload":
        return job.hold(MAIN, "upload", lambda: job.start(_SPARE))
    return job.hold(fault.victim, fault.moment)


def _strike(job: ElasticJob, fault: Fault, nodes: str) -> None:
    victims = nodes if "all nodes" in fault.kind else fault.victim
    if fault.kind.startswith("kill"):
        job.kill(victims)
    elif fault.kind.startswith("SIGTERM"):
        job.signal(victims, signal.SIGTERM)
    elif fault.kind.startswith("exception"):
        job.raise_error(victims)
    elif fault.kind.startswith("link drop"):
        job.wan.unplug(victims)
    elif fault.kind == "freeze":
        job.signal(victims, signal.SIGSTOP)
    elif fault.kind == "freeze of the main node":
        job.signal(victims, signal.SIGSTOP)
        time.sleep(FREEZE_SECONDS)
        job.signal(victims, signal.SIGCONT)
    elif fault.kind == "address change":
        job.wan.change_address(victims)
    elif fault.kind == "lost server":
        job.kill_server()
    elif fault.kind == "full disk":
        job.fill_disk()


def _bring_back(job: ElasticJob, fault: Fault) -> None:
    if fault.kind == "freeze":
        job.signal(fault.victim, signal.SIGCONT)
    elif fault.kind.startswith("link drop"):
        job.wan.plug(fault.victim)
    elif fault.kind == "lost server":
        job.start_server()
    elif fault.kind != "hang":  # that node returns by itself, after its backoff
        if fault.kind == "SIGTERM":
            job.check_preempted(fault.victim)
        job.start(fault.victim)


def _longest_pause(job: ElasticJob, begin: float) -> float:
    steps = pairwise(job.entries("step", MAIN))
    return max(after.time - before.time for before, after in steps if after.time > begin)


def _run_job(folder: Path, faults: Sequence[Fault], deadline: float | None) -> list[Outcome]:
    """Return the outcomes of the faults, up to the first one that breaks the job."""
    method = SETUPS[faults[0].setup]
    outcomes = []
    options = {"batch_seconds": BATCH_SECONDS, "checkpoint_every": CHECKPOINT_EVERY}
    with ElasticJob(folder, method, deadline=deadline, link=LINK, **options) as job:
        job.start(_NODES)
        job.wait_for_rounds(_NODES)
        try:
            for fault in faults:
                outcomes.append(Outcome(fault))
                suffer(job, outcomes[-1])
                print(time.strftime("%X"), fault, f"paused for {outcomes[-1].pause:.1f} s", file=sys.stderr)
            error = job.finish(_NODES)
        except AssertionError as problem:
            outcomes[-1].problem = str(problem)
            print(time.strftime("%X"), outcomes[-1], file=sys.stderr)
            return outcomes
    for outcome in outcomes:
        outcome.error = error
    return outcomes


def _run_setup(logs: Path, setup: int, all_faults: Sequence[Fault], deadline: float | None) -> None:
    os.setsid()  # as each node does
    faults = [fault for fault in all_faults if fault.setup == setup]
    outcomes: list[Outcome] = []
    while len(outcomes) < len(faults):
        outcomes += _run_job(logs / f"job-{setup}-{len(outcomes)}", faults[len(outcomes) :], deadline)
    (logs / f"outcomes-{setup}.json").write_text(json.dumps([asdict(outcome) for outcome in outcomes]))


def _run_all(logs: Path, faults: Sequence[Fault], deadline: float | None) -> None:
    preload()
    setups = sorted({fault.setup for fault in faults})
    processes = [FORK.Process(target=_run_setup, args=(logs, setup, faults, deadline)) for setup in setups]
    for process in processes:
        process.start()
    for process in processes:
        process.join()


# --- outside ---


def run_faults(
    count: int, logs: Path, seed: int = 0, *, only_ddp: bool = False, deadline: float | None = None
) -> list[Outcome]:
    """Inject `count` random faults, and return their outcomes. `logs` is a new folder; see `ElasticJob`."""
    logs.mkdir(parents=True)
    args = ["--inside", logs.absolute(), count, seed]
    if only_ddp:
        args.append("--ddp")
    if deadline is not None:
        args += ["--deadline", deadline]
    run_isolated("benchmarks.faults.elastic_chaos", *args, check=True)
    outcomes = []
    for path in sorted(logs.glob("outcomes-*.json")):
        for fields in json.loads(path.read_text()):
            outcomes.append(Outcome(**{**fields, "fault": Fault(**fields["fault"])}))
    return outcomes


def summarize(outcomes: Sequence[Outcome]) -> Outputs:
    errors = [outcome.error for outcome in outcomes if outcome.has_passed]
    failures = [outcome for outcome in outcomes if outcome.fault.kind in NODE_FAULTS and outcome.fault.kind != "hang"]
    pauses = [outcome.pause for outcome in failures if outcome.pause]
    yield (
        f"{len(errors)} of {len(outcomes)} faults passed, with final weights within "
        f"{max(errors, default=float('nan')):.0e} of the plain loop's. After "
        f"{sum(pause <= TARGET_PAUSE for pause in pauses)} of {len(pauses)} failures of another node, apart from "
        f"hangs, the main node paused for at most {TARGET_PAUSE:g} s. Each pair is the median and the maximum."
    )
    yield Header("fault", "faults", "passed", "seconds paused", "seconds paused by the return")
    for kind in KINDS:
        group = [outcome for outcome in outcomes if outcome.fault.kind == kind]
        yield (
            kind,
            len(group),
            sum(outcome.has_passed for outcome in group),
            median_and_maximum([outcome.pause for outcome in group if outcome.pause]),
            median_and_maximum([outcome.return_pause for outcome in group if outcome.return_pause]),
        )
    for outcome in outcomes:
        if outcome.problem is not None:
            yield f"`{SETUPS[outcome.fault.setup]}` failed after a {outcome.fault.kind}: {outcome.problem}"


def survival(quick: bool) -> Outputs:
    logs = ROOT / "build" / "elastic-chaos"
    shutil.rmtree(logs, ignore_errors=True)
    yield from summarize(run_faults(1 if quick else DEFAULT_FAULTS, logs))


def main(args: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("logs", type=Path, help="a new folder for the nodes' output")
    parser.add_argument("faults", type=int, nargs="?", default=DEFAULT_FAULTS)
    parser.add_argument("seed", type=int, nargs="?", default=0)
    parser.add_argument("--ddp", action="store_true", help="run only the jobs that must equal one process")
    parser.add_argument("--deadline", type=float, help="wait only this many seconds for a node that hangs")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args(args)
    if options.inside:
        num_setups = len(DDP_SETUPS if options.ddp else SETUPS)
        _run_all(options.logs, random_faults(options.faults, options.seed, num_setups), options.deadline)
        return 0
    outcomes = run_faults(options.faults, options.logs, options.seed, only_ddp=options.ddp, deadline=options.deadline)
    print(*summarize(outcomes), sep="\n")
    return int(sum(outcome.has_passed for outcome in outcomes) < options.faults)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
