"""Cuts a forked rank off from what the caller of `simulate` had open, such as a log, a database or a session.

The kernel checks access when a file is opened, and the script shares the modules that its caller has imported.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import socket
import stat
from pathlib import Path

from geartrain.common.os_features import MAP_NORESERVE
from geartrain.engines.launch.linux_syscalls import libc
from geartrain.user_scripts.sandbox.view import KERNEL_FOLDERS, FileView, is_inside

_MAP_FIXED = 0x10


def detach_inherited_files(view: FileView) -> None:
    """In a process that has entered `view`, reopen writable files there, and disconnect from the network."""
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        try:
            status = os.fstat(descriptor)
        except OSError:  # that of the listing
            continue
        if descriptor > 2 and stat.S_ISREG(status.st_mode) and status.st_nlink:
            _reopen(descriptor, view)
        elif descriptor > 2 and stat.S_ISSOCK(status.st_mode):
            _disconnect(descriptor)
    for line in Path("/proc/self/maps").read_bytes().splitlines():
        if b" rw-s " in line:
            _make_mapping_private(os.fsdecode(line))


def _reopen(descriptor: int, view: FileView) -> None:
    import fcntl

    flags = fcntl.fcntl(descriptor, fcntl.F_GETFL) & (os.O_WRONLY | os.O_RDWR | os.O_APPEND)
    path = os.readlink(f"/proc/self/fd/{descriptor}")
    is_output = any(os.path.sameopenfile(descriptor, stream) for stream in (1, 2))
    if not flags or is_output or is_inside(path, [str(view.spec.folder.parent), *KERNEL_FOLDERS]):
        return
    try:
        # A copy of the caller's log would pass for the script's output as soon as the real one grows.
        replacement = os.open(view.redirect(path) if flags & os.O_RDWR else os.devnull, flags)
    except OSError:
        replacement = os.open(os.devnull, flags)
    os.lseek(replacement, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
    os.dup2(replacement, descriptor, inheritable=False)
    os.close(replacement)


def _disconnect(descriptor: int) -> None:
    """Make a connection look closed by its peer, so that a pool opens a new one. The caller's stays open."""
    family = ctypes.c_int()
    libc.getsockopt(
        descriptor, socket.SOL_SOCKET, socket.SO_DOMAIN, ctypes.byref(family), ctypes.byref(ctypes.c_int(4))
    )
    if family.value in (socket.AF_INET, socket.AF_INET6):
        replacement, peer = socket.socketpair()
        with replacement, peer:
            os.dup2(replacement.fileno(), descriptor, inheritable=False)


def _make_mapping_private(line: str) -> None:
    addresses, _, offset, *_, path = line.split(maxsplit=5)
    if not os.path.isfile(path) or is_inside(path, KERNEL_FOLDERS):
        return
    start, end = (int(address, 16) for address in addresses.split("-"))
    protection = mmap.PROT_READ | mmap.PROT_WRITE
    flags = mmap.MAP_PRIVATE | _MAP_FIXED | MAP_NORESERVE
    with open(path, "rb") as file:
        arguments = (start, end - start, protection, flags, file.fileno(), int(offset, 16))
        if libc.mmap(*map(ctypes.c_long, arguments)) == -1:
            raise OSError(ctypes.get_errno(), "cannot protect a mapped file", path)
