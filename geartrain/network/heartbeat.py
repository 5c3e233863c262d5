"""A small process that sends empty heartbeats for a worker while native code holds the worker's GIL.

Parsing a large file can block all of Python's threads for longer than peers wait for a heartbeat. The process stays
silent if the worker is stopped or dead, has chosen to skip its heartbeat, or has been blocked for the job's timeout.
Most workers never need it, so it imports the NATS client and connects only then.
"""

from __future__ import annotations

import os
import select
import socket
import subprocess
import sys
import time
from contextlib import suppress

HEARTBEAT_SECONDS = 0.5

_BLOCKED_SECONDS = 1.25
_SEND = b"+"
_SKIP = b"-"


class HeartbeatProcess:
    """The worker's handle of the process.

    Args:
        invite: The encoded invite. It goes through a pipe, since other users can read a command line.
        subject: Where to publish.
        timeout: The seconds after which a blocked worker counts as hung.
    """

    def __init__(self, invite: str, subject: str, timeout: float) -> None:
        self._socket, other_end = socket.socketpair(type=socket.SOCK_DGRAM)
        self._socket.setblocking(False)
        with other_end:
            self._process = subprocess.Popen(
                [sys.executable, "-P", __file__, str(os.getpid()), str(other_end.fileno()), subject, str(timeout)],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                pass_fds=[other_end.fileno()],
                start_new_session=True,  # signals for the worker's process group are not meant for it
                bufsize=0,
            )
        assert self._process.stdin is not None
        self._process.stdin.write(f"{invite}\n".encode())

    def update(self, *, is_skipped: bool) -> None:
        """Report that the worker has just sent a heartbeat, or has skipped one."""
        with suppress(OSError):
            self._socket.send(_SKIP if is_skipped else _SEND)

    def close(self) -> None:
        """End the process."""
        with self._socket, self._process:
            self._process.kill()


def _watch(worker: int, updates: socket.socket, subject: str, timeout: float) -> None:
    invite = sys.stdin.readline()
    update = _SKIP
    update_time = time.monotonic()
    while os.getppid() == worker:  # a forked data loader can keep stdin open after the worker has died
        readable, _, _ = select.select([sys.stdin.fileno(), updates.fileno()], [], [], _BLOCKED_SECONDS)
        if sys.stdin.fileno() in readable:
            return
        if readable:
            update = updates.recv(len(_SEND))
            update_time = time.monotonic()
        elif update != _SKIP:
            _repeat(worker, updates, invite, subject, update_time + timeout)


def _repeat(worker: int, updates: socket.socket, invite: str, subject: str, deadline: float) -> None:
    """Publish empty heartbeats for as long as the worker is blocked."""
    import psutil

    def is_blocked() -> bool:
        if os.getppid() != worker or time.monotonic() > deadline or select.select([updates], [], [], 0)[0]:
            return False
        with suppress(psutil.Error):
            return psutil.Process(worker).status() not in (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP)
        return False

    if not is_blocked():
        return

    import asyncio

    from geartrain.network.connection import NETWORK_ERRORS, InviteRejectedError, connect
    from geartrain.network.invite import Invite

    async def publish() -> None:
        connection = await connect(Invite.parse(invite), name="heartbeats of a blocked worker")
        try:
            while is_blocked():
                await connection.publish(subject, b"")
                await asyncio.sleep(HEARTBEAT_SECONDS)
        finally:
            await connection.abort()

    with suppress(InviteRejectedError, *NETWORK_ERRORS):
        asyncio.run(publish())


if __name__ == "__main__":
    _watch(int(sys.argv[1]), socket.socket(fileno=int(sys.argv[2])), sys.argv[3], float(sys.argv[4]))
