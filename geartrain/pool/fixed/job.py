"""The main node's side of a fixed job: starts its own ranks for each attempt, and carries out the `JobSupervisor`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path

from geartrain.common.errors import ConfigurationError
from geartrain.elastic.presence import MachineReport
from geartrain.network.connection import PersistentConnection
from geartrain.pool.fixed.messages import Attempt, FixedKind, FixedOffer, RankAssignment
from geartrain.pool.fixed.supervisor import JobSupervisor
from geartrain.pool.processes import ScriptProcesses

_POLL_SECONDS = 0.1
_QUIET_SECONDS = 2.0  # a shorter wait for machines is not mentioned
_NEWS_SECONDS = 0.6  # in which a heartbeat can explain why the main node's ranks have failed
_ERROR_SECONDS = 10.0  # for which those may go on after another rank's error, to save and to report it themselves
_REFUSED_CODE = 2


@dataclass(frozen=True, kw_only=True)
class JobServices:
    """What the launcher does for a fixed job.

    Attributes:
        offer: Publishes the job's offer once.
        start: Runs a process of the command with each of these environments, and passes on signals to them.
        renew_files: Makes the offer's files those that the next attempt needs.
        say: Shows a line to the user.
    """

    connection: PersistentConnection
    offer: Callable[[FixedOffer], Awaitable[None]]
    start: Callable[[list[dict[str, str]]], AbstractContextManager[ScriptProcesses]]
    renew_files: Callable[[], None]
    say: Callable[[str], None]


class FixedJob:
    """Runs attempts until one ends without a loss."""

    def __init__(self, supervisor: JobSupervisor, kind: FixedKind, invite_file: Path, services: JobServices) -> None:
        self._supervisor = supervisor
        self._kind = kind
        self._invite_file = invite_file
        self._services = services
        self._say = services.say
        self._left_out: set[str] = set()

    def hear(self, user: str, name: str, report: MachineReport) -> None:
        """Note a machine's heartbeat."""
        self._supervisor.hear(user, name, report, time.monotonic())

    async def run(self) -> int:
        """Return the job's exit code. Raises `ConfigurationError` if the machines that it needs may not take part."""
        while True:
            attempt = await self._wait_for_machines()
            self._say(self._describe(attempt))
            assignment = RankAssignment(kind=self._kind, attempt=attempt, invite_file=self._invite_file)
            with self._services.start(assignment.variables(attempt.machines[0].id)) as ranks:
                code = await self._watch(attempt, ranks)
            if code is not None:
                return code
            renewal = asyncio.create_task(asyncio.to_thread(self._services.renew_files))
            while not renewal.done():
                await self._pause(None)
            renewal.result()

    async def _wait_for_machines(self) -> Attempt:
        begin = time.monotonic()
        last_hope = begin  # other machines may still be connecting
        mentioned = 0
        while (attempt := self._supervisor.start_attempt(now := time.monotonic())) is None:
            await self._pause(None)
            if self._supervisor.lacks_only_left_out(now):
                if now - last_hope > _QUIET_SECONDS:
                    raise ConfigurationError("{}", "\n".join(map(_describe_refusal, self._supervisor.left_out(now))))
                continue
            last_hope = now
            if now - begin <= _QUIET_SECONDS:  # the machines are heard in any order
                continue
            self._explain_left_out()
            missing = self._supervisor.num_missing(now)
            if missing > 0 and missing != mentioned:
                self._say(f"waiting for {missing} more machine(s); `geartrain status` lists those that are online")
                mentioned = missing
        self._explain_left_out()
        return attempt

    def _explain_left_out(self) -> None:
        for name in set(self._supervisor.left_out(time.monotonic())) - self._left_out:
            self._left_out.add(name)
            self._say(_describe_refusal(name))

    def _describe(self, attempt: Attempt) -> str:
        *first, last = (machine.name for machine in attempt.machines)
        names = f"{', '.join(first)} and {last}" if first else f"{last} alone"
        if attempt.number == 0:
            return f"running on {names}"
        return f"resuming on {names}" if self._kind == "training" else f"starting again on {names}"

    async def _watch(self, attempt: Attempt, ranks: ScriptProcesses) -> int | None:
        """Return the job's exit code, or None if it has to start again."""
        supervisor = self._supervisor
        failure_time = None
        while (code := ranks.poll()) is None:
            await self._pause(attempt)
            if loss := self._find_loss():
                ranks.kill()
                return ranks.poll() if ranks.was_signalled else self._restart(loss)
            if failure := supervisor.find_failure():
                failure_time = failure_time or time.monotonic()
                if time.monotonic() - failure_time > _ERROR_SECONDS:
                    ranks.kill()
                    self._report_failure(failure)
                    return 1
        if code == 0 and self._kind == "program":
            return await self._wait_for_others(attempt, ranks)
        if code == 0 or ranks.was_signalled:
            return code
        for _ in range(round(_NEWS_SECONDS / _POLL_SECONDS)):
            await self._pause(attempt)
        if loss := self._find_loss() or supervisor.find_leaving():
            return self._restart(loss)
        if code == _REFUSED_CODE and supervisor.note_refusal():
            self._say(f"the job cannot continue on {len(attempt.machines)} machine(s)")
            return None
        if self._kind == "program" and (failure := supervisor.find_failure()):  # its ranks do not share their errors
            self._report_failure(failure)
        return code

    async def _wait_for_others(self, attempt: Attempt, ranks: ScriptProcesses) -> int:
        """As under torchrun, a program has succeeded only if all its ranks have."""
        while not (self._supervisor.have_others_exited() or ranks.was_signalled or self._find_loss()):
            await self._pause(attempt)
        if failure := self._supervisor.find_failure():
            self._report_failure(failure)
        return int(failure is not None)

    def _find_loss(self) -> str | None:
        return self._supervisor.find_loss(time.monotonic(), self._services.connection.unbroken_seconds())

    def _restart(self, loss: str) -> int | None:
        self._supervisor.note_loss(time.monotonic())
        self._say(f"{loss}, so all ranks stop")
        return None

    def _report_failure(self, failure: str) -> None:
        self._say("; ".join(map(str.strip, failure.splitlines())))

    async def _pause(self, attempt: Attempt | None) -> None:
        await self._services.offer(FixedOffer(kind=self._kind, attempt=attempt))
        await asyncio.sleep(_POLL_SECONDS)


def _describe_refusal(name: str) -> str:
    return (
        f"{name} cannot take part, because a program for torchrun unpickles what its ranks send. To allow it, join "
        f"with the invite of `geartrain invite {name} --launch`, which lets {name} run code on all the other machines"
    )
