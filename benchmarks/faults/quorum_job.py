"""A job on torchft's quorum whose hosts have shaped links and disks of their own, and each run their own torchrun.

It needs network, mount and PID namespaces of its own; see `find_unshare_command`.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from geartrain.runtime.quorum.lighthouse import import_torchft
from pyroute2 import IPRoute

from benchmarks.faults.nodes import RENDEZVOUS_ADDRESS, Node, append_output_to, reap, send_signal

LIGHTHOUSE = f"{RENDEZVOUS_ADDRESS}:29510"
WORKER = Path(__file__).with_name("quorum_worker.py")

_POLL_SECONDS = 0.02


@dataclass(frozen=True)
class Step:
    """A step that a host has completed, counted from 1, when it did on the monotonic clock, and its weights then."""

    number: int
    time: float
    checksum: str


class QuorumJob:
    """Starts a lighthouse and hosts, and watches them. Leaving its block kills them all.

    Args:
        logs: A new folder for the hosts' output and steps. They read nothing from it but the request to stop.
        options: The arguments of `geartrain.train` that all hosts get.
    """

    def __init__(self, hosts: Sequence[Node], logs: Path, *, min_hosts: int = 1, **options: Any) -> None:
        self.hosts = hosts
        self.logs = logs
        self.min_hosts = min_hosts
        self._options = options
        self._lighthouse = 0
        logs.mkdir(parents=True)

    def __enter__(self) -> QuorumJob:
        self.start_lighthouse()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill_lighthouse()
        for host in self.hosts:
            self.kill(host)
            self.erase_disk(host)
            host.set_link("up")

    def start_lighthouse(self) -> None:
        """Start it with the settings that the documentation gives."""
        coordination = import_torchft()  # before any fork, so that the hosts inherit it too
        self._lighthouse = os.fork()
        if self._lighthouse == 0:
            try:
                append_output_to(self.logs / "lighthouse")
                _server = coordination.LighthouseServer(LIGHTHOUSE, self.min_hosts, join_timeout_ms=86_400_000)
                signal.pause()
            finally:
                os._exit(1)

    def kill_lighthouse(self) -> None:
        send_signal([self._lighthouse], signal.SIGKILL)

    def start(
        self, host: Node, *, workers: int = 1, script: Path = WORKER, launcher_args: Sequence[str] = (), **options: Any
    ) -> None:
        """Run `script` under torchrun. It finds its options as JSON in the variable CHAOS_OPTIONS."""
        options = {"lighthouse": LIGHTHOUSE, "out": str(self.out(host)), **self._options, **options}
        args = ["--nproc-per-node", str(workers), "--log-dir", str(host.temporary_disk.path)]
        args += [*launcher_args, "--monitor-interval", "0.5", "--start-method", "fork", "--run-path", str(script)]
        environ = {"CHAOS_FOLDER": str(self.logs), "CHAOS_OPTIONS": json.dumps(options)}
        host.start(args, environ, self.logs / f"torchrun-{host.name}")

    def kill(self, host: Node) -> None:
        """Kill all processes of `host`, and wait until they are gone."""
        self.wait_until(lambda: not send_signal(host.processes(), signal.SIGKILL), f"{host.name} is dead")
        reap(self.hosts)

    def stop(self, step: int = 0) -> None:
        """Have a callback on each host end the training, at `step` or as soon as it can."""
        (self.logs / "stop.new").write_text(str(step))
        (self.logs / "stop.new").rename(self.logs / "stop")

    def diverged_parameters(self) -> list[str]:
        """Return the parameters that differed between workers, before the end of the job made all models equal."""
        names = []
        for host in self.hosts:
            for listed in re.findall("mean of the replicas of: (.*)", self.output(host)):
                names += listed.split(", ")
        return [name for name in names if "running_" not in name and "moving average" not in name]

    def out(self, host: Node) -> Path:
        """Return the folder of the host's run."""
        return host.temporary_disk.path / "run"

    def erase_disk(self, host: Node) -> None:
        subprocess.run(["rm", "-rf", self.out(host)], check=True)

    def output(self, host: Node) -> str:
        """Return all that the host's workers have printed."""
        path = self.logs / host.name
        return path.read_text() if path.exists() else ""

    def steps(self, host: Node) -> list[Step]:
        """Return the steps of all of the host's launches."""
        path = self.logs / f"steps-{host.name}"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [Step(int(number), float(when), checksum) for number, when, checksum in map(str.split, lines)]

    def last_step(self, host: Node) -> int:
        """Return the number of the host's latest step, or 0."""
        path = self.logs / f"steps-{host.name}"
        lines = path.read_bytes()[-200:].split(b"\n")[:-1] if path.exists() else []  # this is polled, so it parses one
        return int(lines[-1].split()[0]) if lines else 0

    def lost_rounds(self, host: Node) -> int:
        """Return in how many rounds the work of the host has not counted, because it was behind the others."""
        return len(re.findall("Joined the other hosts|Missed the exchange", self.output(host)))

    def repeated_exchanges(self, host: Node) -> int:
        return self.output(host).count("Repeating the exchange")

    def saved_step(self, host: Node) -> int:
        """Return the step of the host's latest complete checkpoint, or 0."""
        files = self.out(host).glob("checkpoints/*/checkpoint.json")
        return max((int(path.parent.name.rpartition("-")[2]) for path in files), default=0)

    def models(self, hosts: Sequence[Node]) -> set[bytes]:
        """Return the distinct final models of `hosts`."""
        return {(self.out(host) / "model" / "model.safetensors").read_bytes() for host in hosts}

    def wait_until(self, condition: Callable[[], bool], what: str, seconds: float = 120.0) -> None:
        """Poll `condition`. Raises `TimeoutError` after `seconds`."""
        deadline = time.monotonic() + seconds
        while not condition():
            if time.monotonic() > deadline:
                raise TimeoutError(f"waited {seconds:g} s until {what}")
            time.sleep(_POLL_SECONDS)
            reap(self.hosts)

    def wait_for_steps(self, hosts: Sequence[Node], count: int) -> None:
        """Wait until each of `hosts` is `count` steps ahead of where the furthest is now."""
        target = max(self.last_step(host) for host in hosts) + count

        def have_arrived() -> bool:
            ended = [host.name for host in hosts if host.exit_code is not None]
            if ended:
                raise ChildProcessError(f"{', '.join(ended)} ended before step {target}")
            time.sleep(0.1)
            return all(self.last_step(host) >= target for host in hosts)

        self.wait_until(have_arrived, f"step {target}")

    def wait_for_exit(self, hosts: Sequence[Node]) -> list[int | None]:
        """Return the exit code of each host's torchrun."""
        self.wait_until(lambda: all(host.exit_code is not None for host in hosts), "the hosts exit")
        return [host.exit_code for host in hosts]

    def wait_for_transfer(self, host: Node, num_bytes: int) -> None:
        """Wait until `host` has received `num_bytes` within a tenth of a second, which heartbeats do not add up to."""
        counts = deque[int](maxlen=round(0.1 / _POLL_SECONDS) + 1)

        def is_receiving() -> bool:
            counts.append(received_bytes(host))
            return counts[-1] - counts[0] >= num_bytes

        self.wait_until(is_receiving, f"{host.name} receives data")


def limit_link(host: Node, bits_per_second: float) -> None:
    """Limit what `host` receives, at its port of the switch. The queue holds a fifth of a second."""
    rate = round(bits_per_second / 8)
    with IPRoute() as route:
        (index,) = route.link_lookup(ifname=host.name)
        route.tc("replace", "tbf", index, handle=0x10000, rate=rate, burst=8192, limit=max(rate // 5, 16384))


def received_bytes(host: Node) -> int:
    """Return how many bytes the switch has sent to `host`."""
    for line in Path("/proc/self/net/dev").read_text().splitlines():
        name, _, counters = line.partition(":")
        if name.strip() == host.name:
            return int(counters.split()[8])
    raise LookupError(host.name)
