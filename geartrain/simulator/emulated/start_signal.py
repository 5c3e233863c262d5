"""Signals the start of the user's program, so that setup traffic is excluded from link counters."""

from __future__ import annotations

import socket

supervisor_socket: socket.socket | None = None
"""Socket to the supervisor process that owns the emulated network, or None if it did not fork this process."""


def signal_program_start() -> None:
    """Tell the network supervisor to start counting link traffic, and wait until it does.

    One rank calls this once all have joined, so that setup traffic is not counted.
    """
    if supervisor_socket is not None:
        supervisor_socket.send(b"?")
        supervisor_socket.recv(1)
