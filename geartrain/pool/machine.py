"""`geartrain join`: waits for jobs, and runs a node of each on every GPU. It does not import PyTorch."""

from __future__ import annotations

import asyncio
import shlex
import signal
import time
from collections.abc import Callable
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import dataclass, field
from pathlib import Path

from filelock import FileLock, Timeout
from nats.aio.msg import Msg
from pydantic import ValidationError

from geartrain.common.errors import ConfigurationError, GeartrainError, RunError
from geartrain.common.number_format import format_duration
from geartrain.common.redaction import redact_secrets
from geartrain.common.sharing import FAILS_AUDITS
from geartrain.common.units import format_size
from geartrain.elastic.heartbeat import describe_version_mismatch, encode_heartbeat, parse_heartbeat
from geartrain.elastic.presence import MachineReport, RanksExit, RanksReport
from geartrain.elastic.protocol import random_id
from geartrain.network.connection import InviteRevokedError, PersistentConnection, subject
from geartrain.network.invite import Invite
from geartrain.pool.cards import visible_cards
from geartrain.pool.description import Describer
from geartrain.pool.files import FileCache
from geartrain.pool.fixed.messages import Attempt, RankAssignment
from geartrain.pool.helper_node import MAX_ERROR_LENGTH, HelperNode, supervise
from geartrain.pool.job_folder import JobFolder
from geartrain.pool.logs import LogService
from geartrain.pool.machine_folder import MachineFolder
from geartrain.pool.messages import FileContent, JobOffer, Manifest
from geartrain.pool.processes import default_num_ranks
from geartrain.pool.server import pool_folder

FIRST_BACKOFF_SECONDS = 5.0

_MAX_BACKOFF_SECONDS = 300.0
_REPORT_SECONDS = 0.2
_POLL_SECONDS = 0.1
_PATIENCE_SECONDS = 10.0
_QUIET_SECONDS = 3.0  # a shorter outage is not mentioned
_REPLACE_SECONDS = 2.0  # of a launcher's silence, after which another one's job replaces its own
_ABANDON_SECONDS = 30.0  # of its silence, after which its job is stopped


@dataclass
class _NodeSlot:
    """The place of one of this machine's nodes. Without a `card`, it is the only one, and sees all GPUs."""

    log: Path
    card: str | None = None
    report: MachineReport = field(default_factory=MachineReport)

    @property
    def label(self) -> str:
        return "The node" if self.card is None else f"The node on GPU {self.card}"


@dataclass
class _Job:
    """The job that this machine helps with.

    Attributes:
        launcher: The user whose subject has carried the offer.
        ranks: This machine's part, once it has taken up the job as a fixed one.
        received: The manifest of the working folder. The offer gets another when a program starts again.
    """

    offer: JobOffer
    launcher: str
    launcher_name: str
    last_heard: float
    task: asyncio.Task[None] | None = None
    ranks: RanksReport | None = None
    received: FileContent | None = None

    @property
    def attempt(self) -> Attempt | None:
        """The attempt of a fixed job that runs now, if it includes this machine."""
        attempt = None if self.offer.fixed is None or self.offer.has_ended else self.offer.fixed.attempt
        return attempt if attempt is not None and self.ranks is not None and attempt.includes(self.ranks.id) else None

    def report_ranks(self, **changes: object) -> None:
        assert self.ranks is not None, "it is a fixed job"
        self.ranks = self.ranks.replace(**changes)


class Machine:
    """This machine's membership of a pool.

    Args:
        num_workers: The processes of its one node. By default, each GPU is a node, or a rank of a fixed job.
        say: Shows a line to the user.
        on_accepted: Called when the server accepts the invite for the first time.
    """

    def __init__(
        self, invite: Invite, num_workers: int | None, say: Callable[[str], None], on_accepted: Callable[[], None]
    ) -> None:
        self._invite = invite
        self._num_workers = num_workers
        self._say = say
        self._on_accepted: Callable[[], None] | None = on_accepted
        self._folder = pool_folder() / "machines" / invite.machine_name
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._stored = MachineFolder(self._folder)
        self._cache = FileCache(self._stored.cache, self._send_request)
        self._job: _Job | None = None
        self._slots = [_NodeSlot(self._stored.log)]
        self._receiving = asyncio.Lock()
        self._last_error: str | None = None
        self._other_version: str | None = None
        self._last_connected = time.monotonic()
        self._is_connected: bool | None = None  # as last said
        self._describer = Describer(invite)
        self._logs = LogService(invite, self._folder)
        subscriptions = {subject("*", "job"): self._handle_offer, subject("*", "file", invite.user): self._handle_file}
        subscriptions[self._logs.subject] = self._logs.handle_request
        self._connection = PersistentConnection(invite, invite.machine_name, subscriptions, _PATIENCE_SECONDS)

    async def run(self) -> int:
        """Help with jobs until a signal arrives, and return its number.

        Raises:
            ConfigurationError: If the invite is revoked, or is already in use on this machine.
        """
        lock = FileLock(self._folder / "lock")
        try:
            lock.acquire(blocking=False)
        except Timeout:
            raise ConfigurationError("`geartrain join` is already running here as {}", self._invite.user) from None
        self._invite.write(self._folder / "invite")
        signals: list[int] = []
        for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(signum) is not signal.SIG_IGN:  # as under nohup
                asyncio.get_running_loop().add_signal_handler(signum, signals.append, signum)
        connection = asyncio.create_task(self._connection.run())
        try:
            while not signals:
                self._check_connection()
                await self._follow_job()
                await self._publish_report()
                await self._logs.answer(self._connection)
                await asyncio.sleep(_REPORT_SECONDS)
            return signals[0]
        except InviteRevokedError:  # which only the server that the invite pins can cause
            await self._stop_job()
            if self._stored.delete_received():
                self._say("Deleted everything that the pool has sent.")
            else:
                self._say(f"Some files that the pool has sent could not be deleted; see {self._folder}")
            raise
        finally:
            await self._stop_job()
            self._slots = [_NodeSlot(self._stored.log, report=MachineReport(has_left=True))]
            await self._publish_report()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._connection.flush(), 1.0)
            connection.cancel()
            lock.release()

    def _check_connection(self) -> None:
        if isinstance(self._connection.rejection, InviteRevokedError):
            raise self._connection.rejection
        if self._connection.current is not None:
            self._last_connected = time.monotonic()
            if self._on_accepted is not None:
                self._on_accepted()
                self._on_accepted = None
            if not self._is_connected:
                url = self._connection.current.connected_url  # the server may have left the invite's address
                where = "" if url is None else f" to {url.netloc}"
                self._say(
                    f"Connected{where}." if self._job is not None else f"Connected{where}, and waiting for a job."
                )
            self._is_connected = True
        elif self._is_connected is not False and time.monotonic() - self._last_connected > _QUIET_SECONDS:
            advice = (
                "This machine keeps trying. Check `geartrain status` on the server's machine, and its firewall.\n"
                f"If the server has moved, repeat `geartrain invite {self._invite.user}` there."
            )
            self._say(f"Not connected: {self._connection.error}\n{advice}")
            self._is_connected = False

    async def _publish_report(self) -> None:
        name = self._invite.machine_name
        description = self._describer.describe(self._connection.current, is_idle=self._job is None)
        reports = [slot.report for slot in self._slots]
        error = next((report.error for report in reports if report.error is not None), None)
        report = next((report for report in reports if report.state not in ("failed", "idle")), reports[0])
        report = report.replace(
            description=description, can_launch=self._invite.can_launch, error=error, last_error=self._last_error
        )
        if self._job is not None and self._job.ranks is not None:
            report = report.replace(job_id=self._job.offer.id, ranks=self._job.ranks)
        payload = encode_heartbeat(name, report)
        await self._connection.publish(subject(self._invite.user, "machine", name), payload)

    # --- following the launchers --------------------------------------------------------------------------------------

    def _handle_offer(self, message: Msg) -> None:
        launcher = message.subject.split(".")[1]
        heartbeat = parse_heartbeat(message.data, JobOffer)
        if heartbeat is None or launcher == self._invite.user:  # this machine is that job's main node
            return
        offer = heartbeat.message
        job = self._job
        if offer is None:
            if self._other_version != heartbeat.header.version:
                self._other_version = heartbeat.header.version
                self._say(f"Cannot help: {describe_version_mismatch(heartbeat.header)}")
        elif job is not None and (job.launcher, job.offer.id) == (launcher, offer.id):
            job.offer = offer
            job.last_heard = time.monotonic()
        elif job is None and not offer.has_ended:
            self._job = _Job(offer, launcher, heartbeat.header.node, time.monotonic())
            self._last_error = None
        elif job is not None and not offer.has_ended and time.monotonic() - job.last_heard > _REPLACE_SECONDS:
            job.offer = job.offer.replace(has_ended=True)

    async def _follow_job(self) -> None:
        job = self._job
        if job is None:
            return
        silence = min(time.monotonic() - job.last_heard, self._connection.unbroken_seconds())
        if job.offer.has_ended or silence > _ABANDON_SECONDS:
            await self._stop_job()
            self._say(f"The job of {job.launcher_name} has ended. Waiting for the next one.")
        elif job.offer.fixed is not None and job.ranks is None:
            await self._stop_task(job)  # it may have begun as an elastic job
            job.ranks = RanksReport(id=random_id())
            if job.offer.fixed.kind == "program" and not self._invite.can_launch:
                invite = f"`geartrain invite {self._invite.user} --launch`"
                self._say(f"{job.launcher_name} runs a program for torchrun, which needs the invite of {invite}.")
            else:
                job.task = asyncio.create_task(self._help(job))
        elif job.task is None and job.ranks is None:
            job.task = asyncio.create_task(self._help(job))
        elif job.task is not None and job.task.done():
            job.task.result()  # a bug must not go unnoticed

    async def _stop_job(self) -> None:
        if self._job is not None:
            await self._stop_task(self._job)
        self._job = None

    async def _stop_task(self, job: _Job) -> None:
        if job.ranks is not None:
            job.report_ranks(is_ready=False, is_leaving=True)
        if job.task is not None:
            job.task.cancel()
            while not job.task.done():
                await self._publish_report()
                await asyncio.wait([job.task], timeout=_REPORT_SECONDS)
        job.task = None
        self._slots = [_NodeSlot(self._stored.log)]

    async def _send_request(self, payload: bytes) -> None:
        if self._job is not None:
            await self._connection.publish(subject(self._invite.user, "request", self._job.launcher), payload)

    def _handle_file(self, message: Msg) -> None:
        if self._job is not None and message.subject.split(".")[1] == self._job.launcher:
            self._job.last_heard = time.monotonic()  # on a slow link, the offers wait behind the chunks
            self._cache.handle_answer(message.data)

    # --- running a node -----------------------------------------------------------------------------------------------

    async def _help(self, job: _Job) -> None:
        cards: list[str] = []
        if job.ranks is None and job.offer.is_single_script and self._num_workers is None:
            cards = await asyncio.to_thread(visible_cards)
        if len(cards) > 1:
            further = [_NodeSlot(self._stored.log_of(card), card) for card in cards[1:]]
            self._slots = [_NodeSlot(self._stored.log, cards[0]), *further]
        async with asyncio.TaskGroup() as group:
            for slot in self._slots:
                group.create_task(self._keep_node(job, slot))

    async def _keep_node(self, job: _Job, slot: _NodeSlot) -> None:
        """Run a node until its training has ended. After a failure, wait longer each time."""
        backoff = FIRST_BACKOFF_SECONDS
        while True:
            begin = time.monotonic()
            problem = await self._try_node(job, slot)
            if problem is None:
                slot.report = MachineReport()
                if job.ranks is None:
                    return
                continue  # a fixed job may start again
            if time.monotonic() - begin > _MAX_BACKOFF_SECONDS:
                backoff = FIRST_BACKOFF_SECONDS
            slot.report = MachineReport(state="failed", job_id=job.offer.id, error=problem)
            self._last_error = problem
            if FAILS_AUDITS in problem:
                self._say(f"{slot.label} cannot help with this job:\n  {problem}")
                return
            self._say(f"{slot.label} failed, and starts again in {format_duration(backoff)}:\n  {problem}")
            await asyncio.sleep(backoff)
            backoff = min(2 * backoff, _MAX_BACKOFF_SECONDS)

    async def _try_node(self, job: _Job, slot: _NodeSlot) -> str | None:
        """Run the node once, in a new folder, and return why it has failed, if it has."""
        with ExitStack() as cleanup:  # not before an error is described, because it frees space
            try:
                slot.report = MachineReport(state="receiving files", job_id=job.offer.id)
                root = cleanup.enter_context(self._stored.open_job())
                async with self._receiving:  # the nodes share the cache and the disk
                    node = HelperNode(JobFolder(root, await self._receive(job, slot)), slot.log, slot.card)
                    await node.unpack(self._cache.copy, self._stored.kept_cache)
                slot.report = MachineReport(state="starting", job_id=job.offer.id)
                if job.ranks is None:
                    await self._run_node(job, node)
                else:
                    await self._run_ranks(job, slot, node)
            except (GeartrainError, OSError) as error:
                return self._stored.describe_error(error)[:MAX_ERROR_LENGTH]
        return None

    async def _receive(self, job: _Job, slot: _NodeSlot) -> Manifest:
        job.received = job.offer.manifest
        try:
            manifest = Manifest.model_validate_json(await self._cache.read(job.received))
        except ValidationError as error:
            raise RunError("the job was refused: {}", error.errors()[0]["msg"]) from None
        missing = self._cache.missing(manifest.files)
        command = redact_secrets(shlex.join(manifest.command), manifest.secret_values)
        if slot is self._slots[0]:
            self._say(f"{job.launcher_name} runs: {command}")
        self._stored.make_room(manifest)
        if missing:
            size = format_size(sum(content.size for content in missing.values()))
            self._say(f"Receiving {len(missing)} of {len(manifest.files)} file(s) ({size}).")
        await self._cache.fetch(missing, self._note_received)
        return manifest

    def _note_received(self, fraction: float) -> None:
        for slot in self._slots:
            if slot.report.state == "receiving files":
                slot.report = slot.report.replace(received=fraction)

    async def _run_node(self, job: _Job, node: HelperNode) -> None:
        manifest = node.folder.manifest
        script = node.start(self._num_workers or 1, invite_file=self._folder / "invite")
        self._say(f"Started. Its output goes to {node.log}")
        is_first = node.log == self._stored.log
        with self._logs.serving(node.log, manifest.environment, job.offer.id) if is_first else nullcontext():
            problem = await node.wait(script)
        if problem is not None:
            raise RunError("{}", problem)

    async def _run_ranks(self, job: _Job, slot: _NodeSlot, node: HelperNode) -> None:
        """Wait for an attempt of a fixed job, and run this machine's ranks until they or the attempt end."""
        assert job.offer.fixed is not None and job.ranks is not None, "it is a fixed job"
        kind = job.offer.fixed.kind
        manifest = node.folder.manifest
        workers = self._num_workers or default_num_ranks(manifest.command, is_program=kind == "program")
        job.report_ranks(is_ready=True, workers=workers)
        slot.report = MachineReport()
        last_exit = job.ranks.last_exit
        while (attempt := job.attempt) is None or (last_exit is not None and last_exit.attempt_id == attempt.id):
            if job.received != job.offer.manifest:
                break
            await asyncio.sleep(_POLL_SECONDS)
        job.report_ranks(is_ready=False)
        if attempt is None or job.received != job.offer.manifest:  # an attempt that has begun waits for its ranks
            return
        slot.report = MachineReport(state="training")
        assignment = RankAssignment(kind=kind, attempt=attempt, invite_file=self._folder / "invite")
        try:
            script = node.start(assignment.variables(job.ranks.id), invite_file=None)
        except (GeartrainError, OSError) as error:
            job.report_ranks(last_exit=RanksExit(attempt_id=attempt.id, code=1, error=str(error)))
            raise
        self._say(f"Started. Its output goes to {node.log}")
        with self._logs.serving(node.log, manifest.environment, job.offer.id):
            await supervise(script, lambda: job.attempt != attempt)
        if job.attempt == attempt:
            code = script.poll() or 0
            problem = node.describe_failure(code) if code else ""
            self._last_error = problem or self._last_error
            job.report_ranks(last_exit=RanksExit(attempt_id=attempt.id, code=code, error=problem))
        while job.attempt == attempt:  # most jobs end now, and need no new folder
            await asyncio.sleep(_POLL_SECONDS)
