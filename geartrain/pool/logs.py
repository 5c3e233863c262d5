"""`geartrain logs`: a joined machine hands the end of its node's output to a launcher.

Only launchers may publish the request. Every invite may read all subjects below `geartrain.`, so the answer travels on
`log_subject`, to which only launchers may subscribe. Secrets are removed before the text leaves its machine.
"""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

import nats.errors
from nats.aio.msg import Msg
from rich.text import Text

from geartrain.common.errors import ConfigurationError, GeartrainError, RunError
from geartrain.common.output_files import write_private_file
from geartrain.common.redaction import redact_secrets, secret_values
from geartrain.common.terminal_text import escape_control_characters
from geartrain.elastic.heartbeat import DISCOVERY_SECONDS, parse_heartbeat
from geartrain.elastic.protocol import random_id
from geartrain.network.connection import NETWORK_ERRORS, PersistentConnection, connect, log_subject, subject
from geartrain.network.invite import OWNER, Invite, check_user_name
from geartrain.pool.roster import PoolSummary

LAST_OUTPUT_FILE = "last-output.txt"

_MAX_BYTES = 2**18
_LEFT_OUT = "[earlier output is left out]\n"
_RESTART = "[the process has started again]\n"
_ANSWER_SECONDS = 15.0
_REQUEST_ID = re.compile(rb"[A-Za-z0-9-]{1,64}")


class LogService:
    """Answers the requests for the log in a machine's folder."""

    def __init__(self, invite: Invite, folder: Path) -> None:
        self.subject = subject("*", "log", invite.machine_name)
        self._invite = invite
        self._last_path = folder / LAST_OUTPUT_FILE
        self._running: tuple[Path, list[str]] | None = None
        self._job_id: str | None = None
        self._earlier = ""  # the output of that job's processes that have ended
        self._requests: list[str] = []

    @contextmanager
    def serving(self, log_path: Path, sent_variables: Mapping[str, str], job_id: str) -> Iterator[None]:
        """Serve a running node's log. Afterwards keep a redacted copy, since the job's variables are not stored."""
        secrets = [self._invite.token, *secret_values(os.environ), *sent_variables.values()]
        self._last_path.unlink(missing_ok=True)
        if job_id != self._job_id:
            self._job_id = job_id
            self._earlier = ""
        self._running = (log_path, secrets)
        try:
            yield
        finally:
            self._running = None
            with suppress(OSError, GeartrainError):
                self._earlier = self._read_output(log_path, secrets)
                write_private_file(self._last_path, self._earlier)

    def handle_request(self, message: Msg) -> None:
        """Note a message on `subject`."""
        if _REQUEST_ID.fullmatch(message.data):
            self._requests = [*self._requests[-3:], message.data.decode()]

    async def answer(self, connection: PersistentConnection) -> None:
        """Answer the noted requests."""
        while self._requests:
            request_id = self._requests.pop()
            text = b""
            with suppress(OSError):
                text = self._read_output(*self._running).encode() if self._running else self._last_path.read_bytes()
            await connection.publish(log_subject(self._invite.user, request_id), text)

    def _read_output(self, log_path: Path, secrets: list[str]) -> str:
        """Return the job's output. A new process gets at most half the room from those that came before."""
        current = _shareable_tail(log_path, secrets)
        if not self._earlier:
            return _cut(current, _MAX_BYTES)
        earlier = self._earlier.removesuffix("\n") + "\n" + _RESTART
        earlier = _cut(earlier, max(_MAX_BYTES // 2, _MAX_BYTES - len(current.encode())))
        return earlier + _cut(current, _MAX_BYTES - len(earlier.encode()))


def _cut(text: str, size: int) -> str:
    """Return the last lines of `text`, in at most `size` bytes."""
    data = text.encode()
    if len(data) <= size:
        return text
    return _LEFT_OUT + data[len(_LEFT_OUT) - size :].partition(b"\n")[2].decode()


def _shareable_tail(path: Path, secrets: list[str]) -> str:
    with path.open("rb") as log:
        start = log.seek(max(0, path.stat().st_size - _MAX_BYTES))
        text = log.read(_MAX_BYTES).decode(errors="replace")
    if start > 0:  # the cut may have made a secret unrecognizable
        text = _LEFT_OUT + re.sub(r"\A[^\r\n]*[\r\n]?", "", text)
    # Like a terminal, show only the last state of a progress bar. Colors must go first, or they could split a secret.
    text = "\n".join(Text.from_ansi(line.rstrip("\r")).plain for line in text.split("\n"))
    return redact_secrets(text, secrets)


async def fetch_log(invite: Invite, name: str) -> str:
    """Return the end of the output of the machine `name` in its current or last job, which is safe to print.

    Raises:
        ConfigurationError: If the invite is not a launcher's, or no such machine is online.
        RunError: If the server or the machine does not answer.
    """
    check_user_name(name)
    if not invite.can_launch:
        raise ConfigurationError(
            f"the invite of {invite.user} may not read logs\n"
            "  run this on the server's machine, or on one that was invited with `geartrain invite NAME --launch`"
        )
    try:
        connection = await connect(invite, name="logs")
        try:
            request_id = random_id()
            reports = await connection.subscribe(subject("*", "machine", "*"))
            summaries = await connection.subscribe(subject(OWNER, "pool"))
            # The owner's machine joins under its host's name. Anyone else can answer only for itself.
            answers = asyncio.Queue[Msg]()
            for user in {name, OWNER}:
                await connection.subscribe(log_subject(user, request_id), cb=answers.put)
            online: set[str] = set()
            with suppress(TimeoutError, nats.errors.TimeoutError):
                async with asyncio.timeout(3 * DISCOVERY_SECONDS):
                    while name not in online:
                        online.add((await reports.next_msg(None)).subject.rpartition(".")[2])
            if name not in online:
                summary = (await summaries.next_msg(None)).data if summaries.pending_msgs else b""
                raise _explain_absence(name, online, summary)
            await connection.publish(subject(invite.user, "log", name), request_id.encode())
            answer = await asyncio.wait_for(answers.get(), _ANSWER_SECONDS)
        finally:
            await connection.abort()
    except TimeoutError:
        raise RunError(
            f"{name} did not send its log\n  after an upgrade, restart its `geartrain join` and the pool's server"
        ) from None
    except NETWORK_ERRORS as error:
        raise RunError("{}", str(error)) from None
    return escape_control_characters(answer.data.decode(errors="replace"))


def _explain_absence(name: str, online: set[str], summary: bytes) -> ConfigurationError:
    names = ", ".join(sorted(online)) or "none"
    heartbeat = parse_heartbeat(summary, PoolSummary)
    if heartbeat is not None and heartbeat.message is not None and name not in heartbeat.message.machines:
        return ConfigurationError("no machine is invited as {} (online: {})", name, names)
    return ConfigurationError(
        "{} is not running `geartrain join` (online: {})\n  a main node's output goes to its own terminal", name, names
    )
