"""The chaos test of the quorum: three hosts on shaped links, without shared storage, suffer random faults.

    python -m benchmarks.faults.quorum_chaos LOGS [FAULTS [SEED]]

One job of each strategy suffers its faults one after the other. After each, the victim comes back. The jobs run at
the same time, each on hosts of its own.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import shutil
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field
from itertools import groupby, pairwise
from pathlib import Path
from typing import Any

from benchmarks.common.results import ROOT, Header, Outputs
from benchmarks.faults.chaos import find_unshare_command
from benchmarks.faults.nodes import Node, create_nodes, preload_modules, send_signal
from benchmarks.faults.quorum_job import QuorumJob, limit_link

STEPS_PER_ROUND = {"ddp": 1, "diloco:period=5": 5, "local_sgd:period=6,codec=int8,delay=3": 6}
KINDS = ("kill", "freeze", "link cut", "pre-emption", "join")
MOMENTS = ("step", "exchange", "recovery")
"""Any time; while the victim receives a round's data; while a host that joins receives the state."""

BITS_PER_SECOND = 8e6
WIDTH = 256  # 0.28 MB of weights
STEP_SECONDS = 0.1
MAX_PAUSE = 15.0
TRANSFER_SECONDS = 3.0
"""An upper bound on the time of a repeated exchange and of the transfer of the state, which add to a pause."""

TRANSFER_BYTES = 20_000
"""A host that receives this much in a tenth of a second is in an exchange."""

_SPARE = 3  # the host that joins; the others are members between two faults


@dataclass(frozen=True)
class Fault:
    """A fault that strikes `host` at `moment` of the job of `strategy`. A "join" strikes nobody.

    Attributes:
        delay: Seconds that pass first, which at the moment "step" decide where in the round it strikes.
    """

    strategy: str
    kind: str
    moment: str
    host: int
    delay: float

    def __str__(self) -> str:
        return f"{self.strategy}: {self.kind} of host {self.host} at {self.moment}"


@dataclass
class Outcome:
    """What a fault did to the survivors.

    Attributes:
        pause: The longest time in seconds between two steps of one of them.
        join_pause: The same while a host joins, if nobody is struck meanwhile.
        lost_rounds: The most rounds in which the work of one of them has not counted.
        repeated_exchanges: The most exchanges that one of them has repeated.
        problems: What went wrong. A job's last fault includes those of its end.
    """

    fault: Fault
    pause: float = 0.0
    join_pause: float = 0.0
    lost_rounds: int = 0
    repeated_exchanges: int = 0
    problems: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        verdict = "; ".join(self.problems) or "ok"
        return f"{self.fault}: {verdict}, pause {self.pause:.1f} s, {self.lost_rounds} rounds lost"


def random_faults(count: int, seed: int) -> list[Fault]:
    """Return `count` faults, ordered by strategy. Every 15 pair each kind with each strategy and each moment."""
    generator = random.Random(seed)
    strategies = list(STEPS_PER_ROUND)
    faults = []
    for index in range(count):
        kind = KINDS[index % len(KINDS)]
        moment = MOMENTS[index % len(MOMENTS)]
        strategy = strategies[(index + index % len(KINDS) + index // 15) % len(strategies)]
        host = generator.randrange(_SPARE + 1 if moment == "recovery" else _SPARE)
        faults.append(Fault(strategy, kind, moment, host, round(generator.uniform(0, 1), 2)))
    return sorted(faults, key=lambda fault: strategies.index(fault.strategy))


# --- inside the namespaces ---


def _suffer(job: QuorumJob, fault: Fault, outcome: Outcome) -> None:
    members = list(job.hosts[:_SPARE])
    spare = job.hosts[_SPARE]
    victim = None if fault.kind == "join" else job.hosts[fault.host]
    survivors = [host for host in members if host is not victim]
    processes = [host.processes() for host in survivors]
    lost_rounds = [job.lost_rounds(host) for host in survivors]
    repeated_exchanges = [job.repeated_exchanges(host) for host in survivors]
    two_rounds = 2 * STEPS_PER_ROUND[fault.strategy] + 2
    begin = time.monotonic()

    time.sleep(fault.delay)
    if fault.moment == "exchange":
        job.wait_for_transfer(job.hosts[fault.host], TRANSFER_BYTES)
    has_spare = fault.kind == "join" or fault.moment == "recovery"
    if has_spare:
        job.erase_disk(spare)
        job.start(spare)
    if fault.moment == "recovery":
        job.wait_for_transfer(spare, TRANSFER_BYTES)
    join_begin = begin
    if victim is not None:
        strike(victim, fault.kind)
        job.wait_for_steps(survivors, two_rounds)
        if fault.kind == "pre-emption":
            outcome.problems += _check_preempted(job, victim)
        join_begin = time.monotonic()
        bring_back(job, victim, fault.kind)
    job.wait_for_steps([*members, spare] if has_spare else members, two_rounds)
    outcome.join_pause = _longest_pause(job, survivors, join_begin)
    if has_spare:
        job.kill(spare)
        job.wait_for_steps(members, two_rounds)

    outcome.pause = _longest_pause(job, survivors, begin)
    for host, lost, repeated in zip(survivors, lost_rounds, repeated_exchanges, strict=True):
        outcome.lost_rounds = max(outcome.lost_rounds, job.lost_rounds(host) - lost)
        outcome.repeated_exchanges = max(outcome.repeated_exchanges, job.repeated_exchanges(host) - repeated)
    if [host.processes() for host in survivors] != processes:
        outcome.problems.append("a survivor has restarted")
    if outcome.pause > MAX_PAUSE + TRANSFER_SECONDS:
        outcome.problems.append(f"a survivor has paused for {outcome.pause:.0f} s")
    if outcome.join_pause > TRANSFER_SECONDS:
        outcome.problems.append(f"a survivor has paused for {outcome.join_pause:.0f} s while a host joined")
    if outcome.lost_rounds > 1:
        outcome.problems.append(f"a survivor has lost {outcome.lost_rounds} rounds")
    if outcome.lost_rounds == 0:
        outcome.problems += _compare_steps(job, survivors, fault.strategy, begin)


def _longest_pause(job: QuorumJob, hosts: Sequence[Node], begin: float) -> float:
    pauses = [0.0]
    for host in hosts:
        pauses += [after.time - before.time for before, after in pairwise(job.steps(host)) if after.time > begin]
    return max(pauses)


def _compare_steps(job: QuorumJob, hosts: Sequence[Node], strategy: str, begin: float) -> list[str]:
    """Check that `hosts` have taken every step once, and had equal weights after each round."""
    problems = []
    checksums: dict[int, set[str]] = {}
    for host in hosts:
        for before, after in pairwise(job.steps(host)):
            if after.time < begin:
                continue
            if after.number != before.number + 1:
                problems.append(f"{host.name} has gone from step {before.number} to {after.number}")
            if after.number % STEPS_PER_ROUND[strategy] == 0:
                checksums.setdefault(after.number, set()).add(after.checksum)
    differing = [number for number, values in checksums.items() if len(values) > 1]
    if differing and "delay" not in strategy:  # with a delay, only the final weights are equal
        problems.append(f"the survivors' weights differ after step {min(differing)}")
    return problems


def _check_preempted(job: QuorumJob, victim: Node) -> list[str]:
    job.wait_for_exit([victim])
    problems = []
    if job.saved_step(victim) != job.last_step(victim):
        problems.append("the pre-empted host has not saved its last step")
    if victim.processes():
        problems.append("a process of the pre-empted host is left")
    return problems


def strike(victim: Node, kind: str) -> None:
    """Inject a fault of one of the `KINDS` other than "join"."""
    if kind == "link cut":
        victim.set_link("down")
    elif kind == "pre-emption":
        send_signal([victim.pid], signal.SIGTERM)
    else:
        send_signal(victim.processes(), signal.SIGKILL if kind == "kill" else signal.SIGSTOP)


def bring_back(job: QuorumJob, victim: Node, kind: str) -> None:
    """Undo `strike`."""
    if kind == "link cut":
        victim.set_link("up")
    elif kind == "freeze":
        send_signal(victim.processes(), signal.SIGCONT)
    else:
        job.kill(victim)
        job.wait_for_exit([victim])
        job.start(victim)


def _end(job: QuorumJob) -> list[str]:
    members = job.hosts[:_SPARE]
    job.stop(max(job.last_step(host) for host in members) + 15)  # all at the same step, so that all are compared
    codes = job.wait_for_exit(members)
    if any(codes):
        return [f"the hosts have exited with {codes}"]
    problems = []
    if len(job.models(members)) > 1:
        problems.append("the final models differ")
    if job.diverged_parameters():
        problems.append("the hosts' weights had diverged")
    if any(host.processes() for host in job.hosts):
        problems.append("a process is left")
    return problems


def _run_job(hosts: Sequence[Node], faults: Sequence[Fault], logs: Path) -> Iterator[Outcome]:
    """Yield the outcome of each fault. After one that breaks the job, a new job takes the rest."""
    options = {"width": WIDTH, "step_seconds": STEP_SECONDS, "steps": 10**6, "checkpoint_every": 30}
    remaining = list(faults)
    while remaining:
        name = f"{faults[0].strategy.partition(':')[0]}-{len(faults) - len(remaining)}"
        with QuorumJob(hosts, logs / name, strategy=faults[0].strategy, **options) as job:
            for host in hosts[:_SPARE]:
                job.start(host)
            job.wait_for_steps(hosts[:_SPARE], 20)
            while remaining:
                outcome = Outcome(remaining.pop(0))
                try:
                    _suffer(job, outcome.fault, outcome)
                    if not remaining:
                        outcome.problems += _end(job)
                except (TimeoutError, ChildProcessError) as error:
                    outcome.problems.append(str(error))
                    yield outcome
                    break
                yield outcome


def _run_all(logs: Path, count: int, seed: int, strategy: str) -> None:
    preload_modules()
    disks = logs / f"disks-{strategy.partition(':')[0]}"
    disks.mkdir()
    hosts = create_nodes(_SPARE + 1, disks)
    for host in hosts:
        limit_link(host, BITS_PER_SECOND)
    faults = [fault for fault in random_faults(count, seed) if fault.strategy == strategy]
    for outcome in _run_job(hosts, faults, logs):
        print(json.dumps(asdict(outcome)), flush=True)


# --- outside ---


def namespace_command(module: str, *args: object) -> list[str]:
    """Return a command that runs `module` in namespaces of its own, which end with it."""
    unshare = find_unshare_command()
    if unshare is None:
        raise PermissionError("hosts need Linux, unshare, and root or unprivileged user namespaces")
    # torchrun inspects its stack at every heartbeat, which searches all modules for each frame of a frozen one.
    return [
        *unshare,
        "env",
        "OMP_NUM_THREADS=1",
        sys.executable,
        "-X",
        "frozen_modules=off",
        "-m",
        module,
        *map(str, args),
    ]


def run_in_namespaces(module: str, arguments: Sequence[Sequence[object]]) -> Iterator[Any]:
    """Run `module` once with each of `arguments`, all at the same time. Yield the JSON lines of one after the other."""
    environ = {name: value for name, value in os.environ.items() if not name.endswith("_SOCKET_IFNAME")}
    with ExitStack() as stack:
        processes = []
        for args in arguments:
            command = namespace_command(module, *args)
            process = subprocess.Popen(command, cwd=ROOT, env=environ, stdout=subprocess.PIPE, text=True)
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        for process in processes:
            yield from map(json.loads, process.stdout)
            if process.wait():
                raise subprocess.CalledProcessError(process.returncode, process.args)


def run_faults(count: int, logs: Path, seed: int = 0) -> Iterator[Outcome]:
    """Inject `count` random faults, and yield their outcomes. `logs` is a new folder."""
    logs.mkdir(parents=True)
    strategies = dict.fromkeys(fault.strategy for fault in random_faults(count, seed))
    arguments = [("--inside", strategy, logs.absolute(), count, seed) for strategy in strategies]
    for fields in run_in_namespaces("benchmarks.faults.quorum_chaos", arguments):
        yield Outcome(**{**fields, "fault": Fault(**fields["fault"])})


def summarize(outcomes: Sequence[Outcome]) -> Outputs:
    num_passed = sum(not outcome.problems for outcome in outcomes)
    moments = [outcome.fault.moment for outcome in outcomes if outcome.fault.kind != "join"]
    yield (
        f"{num_passed} of {len(outcomes)} faults ended as they should. {moments.count('exchange')} struck during an "
        f"exchange, and {moments.count('recovery')} during a recovery. Each pair is the median and the maximum."
    )
    yield Header(
        "strategy", "fault", "faults", "exchanges repeated", "rounds lost", "seconds paused", "seconds paused by a join"
    )
    ordered = sorted(outcomes, key=lambda outcome: (outcome.fault.strategy, KINDS.index(outcome.fault.kind)))
    for (strategy, kind), members in groupby(ordered, lambda outcome: (outcome.fault.strategy, outcome.fault.kind)):
        group = list(members)
        yield (
            f"`{strategy}`",
            kind,
            len(group),
            sum(outcome.repeated_exchanges for outcome in group),
            sum(outcome.lost_rounds for outcome in group),
            _median_and_maximum([outcome.pause for outcome in group]),
            _median_and_maximum([outcome.join_pause for outcome in group]),
        )
    for outcome in outcomes:
        if outcome.problems:
            yield f"Failed: {outcome}"


def _median_and_maximum(values: Sequence[float]) -> str:
    return f"{statistics.median(values):.1f}, {max(values):.1f}"


def survival(quick: bool) -> Outputs:
    logs = ROOT / "build" / "quorum-chaos"
    shutil.rmtree(logs, ignore_errors=True)
    outcomes = []
    for outcome in run_faults(1 if quick else 100, logs):
        outcomes.append(outcome)
        print(outcome, file=sys.stderr)
    yield from summarize(outcomes)


def main(args: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("logs", type=Path, help="a new folder for the hosts' output")
    parser.add_argument("faults", type=int, nargs="?", default=100)
    parser.add_argument("seed", type=int, nargs="?", default=0)
    parser.add_argument("--inside", metavar="STRATEGY", help=argparse.SUPPRESS)
    options = parser.parse_args(args)
    if options.inside:
        _run_all(options.logs, options.faults, options.seed, options.inside)
        return 0
    failed = False
    for outcome in run_faults(options.faults, options.logs, options.seed):
        print(outcome, flush=True)
        failed = failed or bool(outcome.problems)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
