"""Signals the start of the user's program, so that setup traffic is excluded from link counters."""

from __future__ import annotations

import socket

supervisor_socket: socket.socket | None = None
"""Socket to the supervisor, or None if this process was not forked by one."""


def signal_program_start() -> None:
    """Block until the supervisor has read the link counters. One rank calls this once all have joined."""
    if supervisor_socket is not None:
        supervisor_socket.send(b"?")
        supervisor_socket.recv(1)
