"""Anonymous network namespaces, which exist as long as a file descriptor or process refers to them.

These functions work for root and for any user who may create a user namespace. They require a single-threaded process,
since a multithreaded one cannot enter a user namespace.
"""

from __future__ import annotations

import ctypes
import os
import socket
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Literal

from pyroute2 import IPRoute

from geartrain.common.errors import ConfigurationError
from geartrain.runtime.launch.linux_syscalls import (
    call_libc,
    libc,
)

_CLONE_NEWNET = 0x40000000
_CLONE_NEWUSER = 0x10000000
_CLONE_NEWUTS = 0x04000000
_CLONE_NEWNS = 0x00020000
_MS_BIND = 0x1000
_MS_REC = 0x4000
_MS_SLAVE = 0x80000

Privilege = Literal["root", "user namespace"]


def unshare_netns() -> Privilege:
    """Move this process into a new network namespace. Return the privilege that lets it create more."""
    try:
        call_libc("unshare", _CLONE_NEWNET)
        return "root"
    except PermissionError:
        pass
    uid = os.geteuid()
    gid = os.getegid()
    try:
        call_libc("unshare", _CLONE_NEWUSER | _CLONE_NEWNET)
    except OSError as error:
        raise ConfigurationError(
            f"this user may create neither a network namespace nor a user namespace: {error}\n"
            "  run as root, or allow unprivileged namespaces: sysctl user.max_user_namespaces, "
            "and on some systems kernel.unprivileged_userns_clone or kernel.apparmor_restrict_unprivileged_userns"
        ) from error
    # Map the user and group to themselves. Root without capabilities cannot be mapped: ranks then see a different ID,
    # but their files still belong to the same user.
    with suppress(PermissionError):
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"{uid} {uid} 1")
        Path("/proc/self/gid_map").write_text(f"{gid} {gid} 1")
    return "user namespace"


def open_current_netns() -> int:
    """Return a file descriptor for this process's network namespace."""
    return os.open("/proc/self/ns/net", os.O_RDONLY | os.O_CLOEXEC)


def enter_netns(netns: int) -> None:
    """Move this process into a network namespace."""
    call_libc("setns", netns, _CLONE_NEWNET)


@contextmanager
def in_netns(netns: int) -> Iterator[IPRoute]:
    """Temporarily enter a network namespace, and yield a netlink socket for it."""
    previous = open_current_netns()
    try:
        enter_netns(netns)
        with IPRoute() as route:
            yield route
    finally:
        enter_netns(previous)
        os.close(previous)


def create_netns() -> int:
    """Create a network namespace with only a loopback device, and return its descriptor."""
    previous = open_current_netns()
    try:
        call_libc("unshare", _CLONE_NEWNET)
        netns = open_current_netns()
        with IPRoute() as route:
            _configure_netns(route)
        return netns
    finally:
        enter_netns(previous)
        os.close(previous)


def congestion_control() -> str:
    """Return the TCP congestion control algorithm of the current namespace."""
    return _sysctl_path("tcp_congestion_control").read_text().strip()


def configure_current_netns() -> None:
    """Apply the settings of `create_netns` to the current namespace."""
    with IPRoute() as route:
        _configure_netns(route)


def _configure_netns(route: IPRoute) -> None:
    # IPv6 background traffic would show up in the counters.
    for name in ("all", "default"):
        with suppress(OSError):
            Path(f"/proc/sys/net/ipv6/conf/{name}/disable_ipv6").write_text("1")
    # BBR, the default on some systems, periodically pauses to probe the round-trip time.
    for name in ("cubic", "reno"):
        with suppress(OSError):
            _sysctl_path("tcp_congestion_control").write_text(name)
            break
    # Do not return to slow start after the pause between two steps.
    with suppress(OSError):
        _sysctl_path("tcp_slow_start_after_idle").write_text("0")
    (loopback,) = route.link_lookup(ifname="lo")
    route.link("set", index=loopback, state="up")


def limit_receive_buffer(max_bytes: int) -> None:
    """Cap the TCP receive buffer of each connection in the current namespace at `max_bytes`.

    Unlimited buffers delay acknowledgments behind a slow link, and dropping packets would measure TCP's timers.
    """
    sysctl = _sysctl_path("tcp_rmem")
    min_bytes, default_bytes, current_max = map(int, sysctl.read_text().split())
    max_bytes = min(max_bytes, current_max)
    sysctl.write_text(f"{min(min_bytes, max_bytes)} {min(default_bytes, max_bytes)} {max_bytes}")


def set_hostname(name: str, addresses: Mapping[str, str]) -> None:
    """Give this process and its children their own hostname and /etc/hosts entries.

    Without permission, this does nothing. The names only prevent warnings from libraries.
    """
    try:
        call_libc("unshare", _CLONE_NEWUTS | _CLONE_NEWNS)
        socket.sethostname(name)
        hosts = Path("/etc/hosts")
        # c10d does reverse lookups on addresses as its sockets report them.
        lines = [f"{prefix}{address} {other}" for other, address in addresses.items() for prefix in ("", "::ffff:")]
        with tempfile.NamedTemporaryFile("w") as file:
            file.write("\n".join([hosts.read_text() if hosts.exists() else "", *lines, ""]))
            file.flush()
            os.chmod(file.name, 0o644)
            _mount(None, "/", _MS_SLAVE | _MS_REC)  # keep mounts from propagating to the host
            _mount(file.name, str(hosts), _MS_BIND)
    except OSError:
        return


def _mount(source: str | None, target: str, flags: int) -> None:
    if libc.mount(source and source.encode(), target.encode(), None, ctypes.c_ulong(flags), None):
        errno = ctypes.get_errno()
        raise OSError(errno, f"mount: {os.strerror(errno)}")


def _sysctl_path(name: str) -> Path:
    return Path("/proc/sys/net/ipv4", name)
