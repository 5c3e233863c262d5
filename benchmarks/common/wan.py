"""A wide-area network in private network namespaces: nodes around one router, with NAT, delay, loss and CUBIC.

It has no route to the outside, and disappears with the processes that use it. It needs root, iproute2 and nftables.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any, TypeVar

from benchmarks.common.results import ROOT
from geartrain.runtime.launch.linux_syscalls import call_libc
from geartrain.simulator.emulated.delay_relay import DelayRelay, OneWayDelayQueue, open_tap_device
from geartrain.simulator.emulated.namespaces import enter_netns

ROUTER = "router"
ROUTER_ADDRESS = "10.0.0.1"
"""All nodes reach this address, so servers listen on it, in the namespace `ROUTER`."""

_CLONE_NEWNET = 0x40000000
_PATH = os.pathsep.join([os.environ.get("PATH", os.defpath), "/usr/sbin", "/sbin"])
_QUEUE_MILLISECONDS = 100

T = TypeVar("T")


def is_available() -> bool:
    """Return whether this process can build a `Wan`."""
    if not all(shutil.which(tool, path=_PATH) for tool in ("ip", "tc", "nft", "nsenter")):
        return False
    try:
        os.close(_in_new_thread(_create_namespace))
    except OSError:
        return False
    return os.access("/dev/net/tun", os.W_OK)


@dataclass
class _Uplink:
    """A node's link to the router.

    Attributes:
        edge: The namespace at the node's end: its NAT gateway if it has one, or else its own.
        port: The router's device.
        subnet: The first three bytes of the addresses of both ends.
        suffix: The last byte of the node's address.
    """

    edge: str
    port: str
    subnet: str
    suffix: int = 2


class Wan:
    """A context manager that builds the network. On exit, it kills the process groups that `popen` started."""

    def __init__(self) -> None:
        self._namespaces: dict[str, int] = {}
        self._uplinks: dict[str, _Uplink] = {}
        self._processes: list[subprocess.Popen] = []

    def __enter__(self) -> Wan:
        self._add_namespace(ROUTER)
        self.run(ROUTER, f"ip addr add {ROUTER_ADDRESS}/32 dev lo")
        return self

    def __exit__(self, *_: object) -> None:
        for process in reversed(self._processes):
            if process.poll() is None:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
            with process:  # closes its pipes
                process.wait()
        for descriptor in self._namespaces.values():
            os.close(descriptor)

    def add(
        self, name: str, *, delay: float = 0, loss: float = 0, mbit: float | None = None, nat: bool = False
    ) -> None:
        """Add a node. The properties of its link apply in each direction.

        Args:
            delay: Seconds from the node to the router. A round trip between two such nodes takes four times as long.
            loss: The fraction of packets to drop.
            mbit: The bandwidth in Mbit/s, including headers.
            nat: Whether the node is behind a gateway that lets no connection in.
        """
        number = len(self._uplinks) + 1
        link = _Uplink(f"{name}-gateway" if nat else name, f"port{number}", f"10.0.{number}")
        self._uplinks[name] = link
        self._add_namespace(link.edge)
        if delay:
            self._add_delayed_wire(link, delay)
        else:
            self.run(ROUTER, f"ip link add {link.port} type veth peer name wan netns {self._path(link.edge)}")
        for namespace, device in ((ROUTER, link.port), (link.edge, "wan")):
            self._shape(namespace, device, loss, mbit)
        # Routes select CUBIC, because a namespace may not be allowed to change its default. BBR would hide stalls.
        self.run(
            ROUTER,
            f"ip addr add {link.subnet}.1/24 dev {link.port} noprefixroute",
            f"ip route add {link.subnet}.0/24 dev {link.port} congctl cubic",
        )
        self._assign_address(name)
        if nat:
            self._add_behind_gateway(name, link.edge)
            if loss:
                self.run(name, "ip link set wan gso_max_segs 1")

    def address(self, name: str) -> str:
        """Return the node's public address."""
        link = self._uplinks[name]
        return f"{link.subnet}.{link.suffix}"

    def unplug(self, name: str) -> None:
        """Silently drop all packets from and to the node."""
        port = self._uplinks[name].port
        self._drop(ROUTER, f"cut_{port}", "prerouting", f"iifname {port}")
        self._drop(ROUTER, f"cut_{port}", "postrouting", f"oifname {port}")

    def plug(self, name: str) -> None:
        """Undo `unplug`."""
        self.run(ROUTER, f"nft delete table ip cut_{self._uplinks[name].port}")

    def change_address(self, name: str) -> None:
        """Give the node another public address, which breaks its connections."""
        self._uplinks[name].suffix += 1
        self._assign_address(name)

    def prefix(self, name: str) -> list[str]:
        """Return the words that make the command after them run on a node, or on `ROUTER`."""
        return ["nsenter", f"--net={self._path(name)}"]

    def enter(self, name: str) -> None:
        """Move the calling thread, and all threads and processes that it starts later, to a node."""
        enter_netns(self._namespaces[name])

    def call(self, name: str, function: Callable[[], T]) -> T:
        """Call `function` on a node. The sockets, threads and processes that it creates stay there."""

        def enter_and_call() -> T:
            self.enter(name)
            return function()

        return _in_new_thread(enter_and_call)

    def popen(self, name: str, command: Sequence[object], **options: Any) -> subprocess.Popen:
        """Start a command on a node, in its own process group. `options` are those of `subprocess.Popen`."""
        options.setdefault("stdin", subprocess.DEVNULL)
        process = subprocess.Popen([*self.prefix(name), *map(str, command)], process_group=0, **options)
        self._processes.append(process)
        return process

    def run(self, name: str, *lines: str) -> str:
        """Run shell commands on a node, and return their output."""
        command = [*self.prefix(name), "sh", "-ec", "\n".join(lines)]
        return subprocess.check_output(command, text=True, env={**os.environ, "PATH": _PATH})

    def _path(self, name: str) -> str:
        # Inside a PID namespace, /proc may know this process by another number than `os.getpid`.
        return f"/proc/{os.readlink('/proc/self')}/fd/{self._namespaces[name]}"

    def _add_namespace(self, name: str) -> None:
        self._namespaces[name] = _in_new_thread(_create_namespace)
        self.run(name, "ip link set lo up", "echo 1 > /proc/sys/net/ipv4/ip_forward")

    def _add_delayed_wire(self, link: _Uplink, delay: float) -> None:
        near = self.call(link.edge, lambda: open_tap_device("wan"))
        far = self.call(ROUTER, lambda: open_tap_device(link.port))
        command = [sys.executable, "-m", __name__, near, far, delay]
        relay = self.popen(
            ROUTER, command, cwd=ROOT, pass_fds=(near, far), stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        os.close(near)
        os.close(far)
        if not relay.stdout.readline():
            raise RuntimeError("the process that delays packets did not start")

    def _shape(self, namespace: str, device: str, loss: float, mbit: float | None) -> None:
        self.run(namespace, f"ip link set {device} up txqueuelen 10000")
        if mbit is not None:
            burst = max(4000, round(mbit * 1e6 / 8 * 0.006))  # bytes
            bucket = f"rate {mbit}mbit burst {burst} latency {_QUEUE_MILLISECONDS}ms"
            self.run(namespace, f"tc qdisc add dev {device} root tbf {bucket}")
        if loss:
            self.run(namespace, f"ip link set {device} gso_max_segs 1")  # or dozens of packets would count as one
            match = f"iifname {device} numgen random mod 1000000 < {round(loss * 1e6)}"
            self._drop(namespace, "loss", "prerouting", match)

    def _assign_address(self, name: str) -> None:
        link = self._uplinks[name]
        self.run(
            link.edge,
            "ip -4 addr flush dev wan",
            f"ip addr add {self.address(name)}/24 dev wan",
            f"ip route replace default via {link.subnet}.1 congctl cubic",
        )

    def _add_behind_gateway(self, name: str, gateway: str) -> None:
        self._add_namespace(name)
        self.run(
            gateway,
            f"ip link add lan type veth peer name wan netns {self._path(name)}",
            "ip addr add 192.168.0.1/24 dev lan",
            "ip link set lan up",
            "nft add table ip home",
            "nft 'add chain ip home out { type nat hook postrouting priority 100; }'",
            "nft add rule ip home out oifname wan masquerade",
        )
        self._drop(gateway, "firewall", "input", "iifname wan ct state new")
        self.run(
            name,
            "ip addr add 192.168.0.2/24 dev wan",
            "ip link set wan up",
            "ip route add default via 192.168.0.1 congctl cubic",
        )

    def _drop(self, namespace: str, table: str, hook: str, match: str) -> None:
        self.run(
            namespace,
            f"nft add table ip {table}",
            f"nft 'add chain ip {table} {hook} {{ type filter hook {hook} priority 0; }}'",
            f"nft 'add rule ip {table} {hook} {match} drop'",
        )


def _in_new_thread(function: Callable[[], T]) -> T:
    """A network namespace is a property of a thread, so this leaves the caller's unchanged."""
    with ThreadPoolExecutor(1) as executor:
        return executor.submit(function).result()


def _create_namespace() -> int:
    call_libc("unshare", _CLONE_NEWNET)
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY)


def _relay(near: int, far: int, delay: float) -> None:
    """Forward frames between two tap devices, until stdin is closed."""
    directions = [OneWayDelayQueue(near, far, delay), OneWayDelayQueue(far, near, delay)]
    print("ready", flush=True)
    DelayRelay(directions, Connection(os.dup(sys.stdin.fileno()))).run()


if __name__ == "__main__":
    _relay(int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]))
