"""The chaos test of elastic jobs: three nodes on a wide-area network, and their servers, suffer random faults.

    python -m benchmarks.faults.elastic_chaos LOGS [FAULTS [SEED]]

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
import statistics
import sys
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import asdict, dataclass
from itertools import pairwise
from pathlib import Path

from benchmarks.common.results import ROOT, Header, Outputs
from benchmarks.faults.elastic_job import FORK, ElasticJob, preload, run_isolated
from benchmarks.faults.elastic_reference import LARGE_WIDTH, Method

NODE_FAULTS = ("kill", "freeze", "link drop", "address change", "SIGTERM")
SERVER_FAULTS = ("server restart", "lost store")
STOPS = ("SIGTERM to all nodes", "kill of all nodes")
CLUSTER_FAULT = "loss of one of three servers"
MOMENTS = ("any time", "exchange", "acknowledgement", "upload")
"""See `ElasticJob.hold`. For an upload, a blank node joins, and the victim is the node that sends it the state."""

LINK = {"delay": 0.04, "loss": 0.001, "mbit": 100}
BATCH_SECONDS = 1.0
TARGET_PAUSE = 10.0

_NODES = "abc"
_SPARE = "d"


@dataclass(frozen=True)
class Setup:
    method: Method
    is_clustered: bool


SETUPS = (
    Setup(Method(), is_clustered=False),
    Setup(Method(), is_clustered=True),
    Setup(Method(period=3, width=LARGE_WIDTH), is_clustered=True),
    Setup(Method(period=3, delay=2, density=0.1, width=LARGE_WIDTH), is_clustered=False),
)


@dataclass(frozen=True)
class Fault:
    """A fault in the job of `SETUPS[setup]`. After `delay` seconds, it strikes the node or server `victim`."""

    setup: int
    kind: str
    moment: str
    victim: int
    delay: float


@dataclass
class Outcome:
    """What a fault did.

    Attributes:
        pause: The longest time in seconds between two steps of a node other than the victim, until they train again.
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


def random_faults(count: int, seed: int) -> list[Fault]:
    """Return `count` faults. Each job gets all kinds in a random order, and then all kinds again."""
    generator = random.Random(seed)
    remaining: list[list[str]] = [[] for _ in SETUPS]
    faults = []
    for index in range(count):
        setup = index % len(SETUPS)
        kinds = remaining[setup]
        if not kinds:
            kinds += [*NODE_FAULTS, *NODE_FAULTS, *SERVER_FAULTS, *STOPS]
            if SETUPS[setup].is_clustered:
                kinds += [CLUSTER_FAULT] * 3
            generator.shuffle(kinds)
        kind = kinds.pop()
        moment = generator.choice(MOMENTS[:-1] if kind in STOPS else MOMENTS)
        faults.append(Fault(setup, kind, moment, generator.randrange(len(_NODES)), round(generator.random(), 2)))
    return faults


# --- inside the namespaces ---


def _suffer(job: ElasticJob, outcome: Outcome) -> None:
    fault = outcome.fault
    nodes = _NODES + _SPARE if fault.moment == "upload" else _NODES
    time.sleep(fault.delay)
    with _wait_for_moment(job, fault) as victim:
        begin = time.monotonic()
        job_step = min(map(job.last_step, _NODES))
        _strike(job, fault, victim)
    survivors = _NODES.replace(victim, "") if fault.kind in NODE_FAULTS else _NODES
    is_away = fault.kind in NODE_FAULTS and fault.kind != "address change"

    if fault.kind in SERVER_FAULTS:
        job.start_server()
    elif fault.kind == "kill of all nodes":
        if job.saved_step(_SPARE):  # it may have the only checkpoint, for which the others would wait
            nodes += _SPARE
        job_step = max(map(job.saved_step, nodes))
        job.start(nodes)
    elif fault.kind == "SIGTERM to all nodes":
        job.check_preempted(_NODES)
        _start_blank_node(job)
        job.wait_until(lambda: bool(job.entries("start", _SPARE, begin)), "the blank node has started")
        job.start(_NODES)
        nodes += _SPARE
    job.wait_for_rounds(nodes.replace(victim, "") if is_away else nodes)
    outcome.pause = _longest_pause(job, survivors, begin)

    if is_away or fault.kind == CLUSTER_FAULT:
        return_time = time.monotonic()
        _bring_back(job, fault, victim)
        job.wait_for_rounds(nodes)
        outcome.return_pause = _longest_pause(job, survivors, return_time)
    first_step = min(entry.step for entry in job.entries("work", nodes, begin))
    assert first_step >= job_step, f"the job has gone back from step {job_step} to {first_step}"
    if _SPARE in nodes:
        job.signal(_SPARE, signal.SIGTERM)
        job.check_preempted(_SPARE)
        job.wait_for_rounds(_NODES, 1)


def _start_blank_node(job: ElasticJob) -> None:
    shutil.rmtree(job.folder / _SPARE, ignore_errors=True)
    job.start(_SPARE)


def _wait_for_moment(job: ElasticJob, fault: Fault) -> AbstractContextManager[str]:
    if fault.moment == "any time":
        return nullcontext(_NODES[fault.victim])
    if fault.moment == "upload":
        return job.hold(_NODES, "upload", lambda: _start_blank_node(job))
    return job.hold(_NODES[fault.victim], fault.moment)


def _strike(job: ElasticJob, fault: Fault, victim: str) -> None:
    if fault.kind == "kill":
        job.kill(victim)
    elif fault.kind == "freeze":
        job.signal(victim, signal.SIGSTOP)
    elif fault.kind == "link drop":
        job.wan.unplug(victim)
    elif fault.kind == "address change":
        job.wan.change_address(victim)
    elif fault.kind == "SIGTERM":
        job.signal(victim, signal.SIGTERM)
    elif fault.kind == "SIGTERM to all nodes":
        job.signal(_NODES, signal.SIGTERM)
    elif fault.kind == "kill of all nodes":
        job.kill(_NODES)
    elif fault.kind == CLUSTER_FAULT:
        job.cluster.kill(fault.victim)
    else:
        job.kill_server(erase_store=fault.kind == "lost store")


def _bring_back(job: ElasticJob, fault: Fault, victim: str) -> None:
    if fault.kind == "freeze":
        job.signal(victim, signal.SIGCONT)
    elif fault.kind == "link drop":
        job.wan.plug(victim)
    elif fault.kind == CLUSTER_FAULT:
        job.cluster.start(fault.victim)
    else:
        if fault.kind == "SIGTERM":
            job.check_preempted(victim)
        job.start(victim)


def _longest_pause(job: ElasticJob, names: str, begin: float) -> float:
    pauses = []
    for name in names:
        for before, after in pairwise(job.entries("step", name)):
            if after.time > begin:
                pauses.append(after.time - before.time)
    return max(pauses)


def _run_job(folder: Path, faults: Sequence[Fault]) -> list[Outcome]:
    """Return the outcomes of the faults, up to the first one that breaks the job."""
    setup = SETUPS[faults[0].setup]
    outcomes = []
    job = ElasticJob(folder, setup.method, is_clustered=setup.is_clustered, link=LINK, batch_seconds=BATCH_SECONDS)
    with job:
        job.start(_NODES)
        job.wait_for_rounds(_NODES)
        try:
            for fault in faults:
                outcomes.append(Outcome(fault))
                _suffer(job, outcomes[-1])
                print(time.strftime("%X"), fault, f"paused for {outcomes[-1].pause:.1f} s", file=sys.stderr)
            error = job.finish(_NODES)
        except AssertionError as problem:
            outcomes[-1].problem = str(problem)
            print(time.strftime("%X"), outcomes[-1], file=sys.stderr)
            return outcomes
    for outcome in outcomes:
        outcome.error = error
    return outcomes


def _run_setup(logs: Path, setup: int, all_faults: Sequence[Fault]) -> None:
    os.setsid()  # as each node does
    faults = [fault for fault in all_faults if fault.setup == setup]
    outcomes: list[Outcome] = []
    while len(outcomes) < len(faults):
        outcomes += _run_job(logs / f"job-{setup}-{len(outcomes)}", faults[len(outcomes) :])
    (logs / f"outcomes-{setup}.json").write_text(json.dumps([asdict(outcome) for outcome in outcomes]))


def _run_all(logs: Path, faults: Sequence[Fault]) -> None:
    preload()
    processes = [FORK.Process(target=_run_setup, args=(logs, setup, faults)) for setup in range(len(SETUPS))]
    for process in processes:
        process.start()
    for process in processes:
        process.join()


# --- outside ---


def run_faults(count: int, logs: Path, seed: int = 0) -> list[Outcome]:
    """Inject `count` random faults, and return their outcomes. `logs` is a new folder."""
    logs.mkdir(parents=True)
    run_isolated("benchmarks.faults.elastic_chaos", "--inside", logs.absolute(), count, seed, check=True)
    outcomes = []
    for setup in range(len(SETUPS)):
        for fields in json.loads((logs / f"outcomes-{setup}.json").read_text()):
            outcomes.append(Outcome(**{**fields, "fault": Fault(**fields["fault"])}))
    return outcomes


def summarize(outcomes: Sequence[Outcome]) -> Outputs:
    errors = [outcome.error for outcome in outcomes if outcome.has_passed]
    pauses = [outcome.pause for outcome in outcomes if outcome.fault.kind in NODE_FAULTS and outcome.pause]
    yield (
        f"{len(errors)} of {len(outcomes)} faults passed, with final weights within "
        f"{max(errors, default=float('nan')):.0e} of the plain loop's. After "
        f"{sum(pause <= TARGET_PAUSE for pause in pauses)} of {len(pauses)} failures of one node, the others paused "
        f"for at most {TARGET_PAUSE:g} s. Each pair is the median and the maximum."
    )
    yield Header("fault", "faults", "passed", "seconds paused", "seconds paused by the return")
    for kind in (*NODE_FAULTS, CLUSTER_FAULT, *SERVER_FAULTS, *STOPS):
        group = [outcome for outcome in outcomes if outcome.fault.kind == kind]
        yield (
            kind,
            len(group),
            sum(outcome.has_passed for outcome in group),
            _median_and_maximum([outcome.pause for outcome in group if outcome.pause]),
            _median_and_maximum([outcome.return_pause for outcome in group if outcome.return_pause]),
        )
    for outcome in outcomes:
        if outcome.problem is not None:
            yield f"`{SETUPS[outcome.fault.setup].method}` failed after a {outcome.fault.kind}: {outcome.problem}"


def _median_and_maximum(values: Sequence[float]) -> str:
    if not values:
        return "-"
    return f"{statistics.median(values):.1f}, {max(values):.1f}"


def survival(quick: bool) -> Outputs:
    logs = ROOT / "build" / "elastic-chaos"
    shutil.rmtree(logs, ignore_errors=True)
    yield from summarize(run_faults(1 if quick else 100, logs))


def main(args: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("logs", type=Path, help="a new folder for the nodes' output")
    parser.add_argument("faults", type=int, nargs="?", default=100)
    parser.add_argument("seed", type=int, nargs="?", default=0)
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args(args)
    if options.inside:
        _run_all(options.logs, random_faults(options.faults, options.seed))
        return 0
    outcomes = run_faults(options.faults, options.logs, options.seed)
    print(*summarize(outcomes), sep="\n")
    return int(not all(outcome.has_passed for outcome in outcomes))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
