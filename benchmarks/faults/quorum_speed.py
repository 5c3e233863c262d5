"""DiLoCo in a quorum, beside torchft's own under the same faults, and beside a job without a quorum under none.

The three jobs run at the same time, each on three hosts of its own with shaped links. Steps sleep.
"""

from __future__ import annotations

import json
import shutil
import statistics
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from benchmarks.common.results import ROOT, Header, Outputs
from benchmarks.faults.nodes import RENDEZVOUS_PORT, Node, create_nodes, preload_modules
from benchmarks.faults.quorum_chaos import TRANSFER_BYTES, WIDTH, bring_back, run_in_namespaces, strike
from benchmarks.faults.quorum_job import QuorumJob, limit_link

PERIOD = 8
STEP_SECONDS = 0.1
BITS_PER_SECOND = 16e6
NUM_HOSTS = 3
SLOT_SECONDS = 30.0
"""A fault strikes at the start of its slot, and the victim comes back in the middle."""

FAULTS = [(kind, moment) for kind in ("kill", "freeze", "link cut", "pre-emption") for moment in ("step", "exchange")]
RIVALS = ("geartrain", "torchft", "no quorum")

_TORCHFT_WORKER = Path(__file__).with_name("torchft_worker.py")


@dataclass(frozen=True)
class Result:
    """What the first host has measured. No fault strikes it.

    Attributes:
        round_seconds: The mean time of a round without faults.
        shares: The share of the time spent on steps that counted, in the slot of each of the `FAULTS`.
    """

    round_seconds: float
    shares: list[float]


# --- inside the namespaces ---


class _RivalJob(QuorumJob):
    """A job whose hosts run one of the `RIVALS`."""

    def __init__(self, hosts: Sequence[Node], logs: Path, rival: str) -> None:
        super().__init__(hosts, logs, width=WIDTH, step_seconds=STEP_SECONDS)
        self._rival = rival

    def start(self, host: Node) -> None:
        options = {"strategy": f"diloco:period={PERIOD}", "steps": 10**6}
        if self._rival == "geartrain":
            super().start(host, **options)
        elif self._rival == "torchft":
            super().start(host, script=_TORCHFT_WORKER, period=PERIOD)
        else:
            args = ["--nnodes", str(NUM_HOSTS), "--node-rank", str(self.hosts.index(host))]
            args += ["--master-addr", self.hosts[0].name, "--master-port", str(RENDEZVOUS_PORT)]
            options.update(lighthouse=None, batch=32 * NUM_HOSTS, out=str(self.logs / "run"))
            # Logging a step would make all hosts communicate.
            super().start(host, launcher_args=args, log_every=PERIOD, **options)


def _time_rounds(job: QuorumJob, hosts: Sequence[Node], count: int) -> float:
    job.wait_for_steps(hosts, 3 * PERIOD)
    begin = time.monotonic()
    job.wait_for_steps(hosts, (count + 1) * PERIOD)
    ends = [step.time for step in job.steps(hosts[0]) if step.time > begin and step.number % PERIOD == 0]
    return (ends[-1] - ends[0]) / (len(ends) - 1)


def _suffer(job: QuorumJob, victim: Node, kind: str, moment: str) -> float:
    """Return the share of the fault's slot in which the first host has trained."""
    observer = job.hosts[0]
    job.wait_for_steps(job.hosts, 2 * PERIOD)
    if moment == "exchange":
        job.wait_for_transfer(victim, TRANSFER_BYTES)
    else:
        job.wait_until(lambda: job.last_step(victim) % PERIOD == PERIOD // 2, "the middle of a period")
    first_step = job.last_step(observer)
    lost_rounds = job.lost_rounds(observer)
    end = time.monotonic() + SLOT_SECONDS
    strike(victim, kind)
    time.sleep(SLOT_SECONDS / 2)
    bring_back(job, victim, kind)
    time.sleep(end - time.monotonic())
    steps = job.last_step(observer) - first_step - PERIOD * (job.lost_rounds(observer) - lost_rounds)
    return steps * STEP_SECONDS / SLOT_SECONDS


def _measure(logs: Path, rival: str, num_rounds: int, num_faults: int) -> Result:
    preload_modules()
    (logs / "disks").mkdir(parents=True)
    hosts = create_nodes(NUM_HOSTS, logs / "disks")
    for host in hosts:
        limit_link(host, BITS_PER_SECOND)
    with _RivalJob(hosts, logs / "job", rival) as job:
        for host in hosts:
            job.start(host)
        reporting = hosts[:1] if rival == "no quorum" else hosts  # in one launch, only rank 0 runs callbacks
        round_seconds = _time_rounds(job, reporting, num_rounds)
        shares = []
        for index, (kind, moment) in enumerate(FAULTS[:num_faults]):
            shares.append(_suffer(job, hosts[1 + index // 2 % 2], kind, moment))
    return Result(round_seconds, shares)


# --- outside ---


def training_shares(quick: bool) -> Outputs:
    logs = ROOT / "build" / "quorum-speed"
    shutil.rmtree(logs, ignore_errors=True)
    num_rounds = 3 if quick else 60
    faults = FAULTS[:1] if quick else FAULTS
    arguments = []
    for rival in RIVALS:
        arguments.append(
            (logs / rival.replace(" ", "-"), rival, num_rounds, 0 if rival == "no quorum" else len(faults))
        )
    ours, torchft, plain = (Result(**line) for line in run_in_namespaces("benchmarks.faults.quorum_speed", arguments))

    yield Header("without faults", "seconds per round", "ratio", "time spent training")
    labels = ("`diloco` without a quorum, on gloo", "`diloco` in a quorum", "torchft's DiLoCo")
    for label, result in zip(labels, (plain, ours, torchft), strict=True):
        seconds = result.round_seconds
        yield label, f"{seconds:.3f}", f"{seconds / plain.round_seconds:.3f}", _percent(PERIOD * STEP_SECONDS / seconds)

    yield Header(f"time spent training in the {SLOT_SECONDS:g} s after a", "`diloco` in a quorum", "torchft's DiLoCo")
    for (kind, moment), own, other in zip(faults, ours.shares, torchft.shares, strict=True):
        yield f"{kind} during {'a step' if moment == 'step' else 'an exchange'}", _percent(own), _percent(other)
    yield "mean", _percent(statistics.mean(ours.shares)), _percent(statistics.mean(torchft.shares))


def _percent(share: float) -> str:
    return f"{100 * share:.0f} %"


if __name__ == "__main__":
    print(json.dumps(asdict(_measure(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), int(sys.argv[4])))), flush=True)
