"""`geartrain run`: runs a command as the main node of a new job, and offers it to the machines of the pool."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from nats.aio.msg import Msg

from geartrain.checkpoint.finished_runs import remove_listed_runs
from geartrain.common.errors import ConfigurationError, GeartrainError, OutputError
from geartrain.common.job_record import JobRecord
from geartrain.common.units import format_size
from geartrain.elastic.heartbeat import (
    DISCOVERY_SECONDS,
    EMPTY_POOL_VARIABLE,
    describe_version_mismatch,
    encode_heartbeat,
    parse_heartbeat,
)
from geartrain.elastic.presence import MachineReport
from geartrain.elastic.protocol import random_id
from geartrain.network.connection import PersistentConnection, subject
from geartrain.network.invite import Invite
from geartrain.pool.cards import card_use_variables, visible_cards
from geartrain.pool.environment import ALONE_VARIABLE, NEEDS_FIXED_JOB_CODE, RESUME_VARIABLE, script_environment
from geartrain.pool.files import FileSource
from geartrain.pool.fixed.job import FixedJob, JobServices
from geartrain.pool.fixed.messages import FixedKind, FixedOffer, JobMachine
from geartrain.pool.fixed.supervisor import JobSupervisor
from geartrain.pool.history import job_name, report_job
from geartrain.pool.machine_folder import MachineFolder
from geartrain.pool.messages import ChunkRequest, JobOffer
from geartrain.pool.processes import ScriptProcesses, default_num_ranks, find_python, is_single_script
from geartrain.pool.seeds import JobSeeds
from geartrain.pool.server import JobServer, pool_folder
from geartrain.pool.shipment import Shipment
from geartrain.pool.spare_cards import SpareCards
from geartrain.pool.speedup import SpeedupMeter
from geartrain.pool.transfer_bar import TransferBar

_OFFER_SECONDS = 0.1
_LISTEN_SECONDS = 0.3  # for the offers of another launcher, and the reports of the machines
_CONNECT_SECONDS = 1.5
_PATIENCE_SECONDS = 10.0  # with more, pings are too rare for `unbroken_seconds`, and no silent machine counts as lost
_FILE_PATIENCE_SECONDS = 15.0  # a ping can wait behind chunks
_POLL_SECONDS = 0.05
_FORWARDED_SIGNALS = ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGWINCH", "SIGCONT")


class Launcher:
    """One job. It is a fixed one if the request gives its number of nodes, or if `geartrain train` asks for that.

    Args:
        say: Shows a line to the user.
    """

    def __init__(self, invite: Invite, shipment: Shipment, say: Callable[[str], None], *, resume: bool) -> None:
        self._request = shipment.request
        self._invite = replace(invite, min_nodes=self._request.min_nodes)
        self._is_program = self._request.nodes is not None and not self._request.is_own_command
        self._shipment = shipment
        self._say = say
        self._record_file = shipment.record_file
        self._source = FileSource()
        self._resume = resume
        seeds = JobSeeds.create(self._record_file.read().seed_to_resume(self._request) if resume else None)
        self._manifest = shipment.create_manifest(self._source, seeds)
        self._manifest_content = self._source.add_bytes(self._manifest.encode())
        self._offer = JobOffer(
            id=random_id(),
            manifest=self._manifest_content,
            name=job_name(self._request.command),
            is_single_script=is_single_script(self._manifest.command),
        )

        self._is_alone = False
        self._fixed_job: FixedJob | None = None
        self._meter = SpeedupMeter()
        self._record_payload = b""
        self._rival: str | None = None
        self._has_heard_main = False
        self._machines: set[str] = set()
        self._bar = TransferBar(sys.stderr)
        self._last_event = 0
        self._in_job: set[str] = set()  # the machines whose failure the script's own log will mention
        self._failed: set[str] = set()
        self._said: set[str] = set()
        self._requests = asyncio.Queue[tuple[str, bytes]](maxsize=4096)
        subscriptions = {
            subject("*", "job"): self._handle_offer,
            subject("*", "machine", "*"): self._handle_report,
            subject("*", "main", "*"): self._handle_record,
        }
        self._connection = PersistentConnection(invite, "launcher", subscriptions, _PATIENCE_SECONDS)
        # Offers must not wait behind the files of a machine that joins late.
        requests = {subject("*", "request", invite.user): self._handle_request}
        self._file_connection = PersistentConnection(invite, "launcher's files", requests, _FILE_PATIENCE_SECONDS)

    async def run(self, command: Sequence[str], *, obstacle: GeartrainError | None = None) -> int:
        """Run `command` here, and return its exit code. Raises `ConfigurationError` if the job cannot start.

        Args:
            obstacle: Why the pool cannot be used, if that is already known. The command then runs alone.
        """
        coroutines = [self._connection.run(), self._file_connection.run(), self._answer_requests()]
        tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
        try:
            try:
                if obstacle is not None:
                    raise obstacle
                await self._listen()
            except GeartrainError as error:
                self._stay_alone(error, tasks)
            try:
                self._remember_start()
            except OutputError as error:  # `python` would run the script
                if not self._is_alone:
                    self._say(f"this run cannot be resumed without its command: {error}")
            with tempfile.TemporaryDirectory() as folder:
                begin = time.monotonic()
                try:
                    code = await self._run_command(list(command), Path(folder))
                except GeartrainError:
                    await self._end_offer()
                    self._remember_outputs()
                    raise
                result = self._meter.describe(time.monotonic() - begin)
                if code == 0 and remove_listed_runs(Path(folder)):
                    with suppress(OSError, GeartrainError), self._record_file.edit() as record:
                        record.is_finished = True
            await report_job(self._connection, self._invite, self._offer.id, self._offer.name, begin, code, result)
            await self._end_offer()
            self._remember_outputs()
            if result is not None and code == 0:
                self._say(result)
            elif result is not None:
                self._say("the job has stopped; `geartrain run --resume` continues from its last checkpoint")
            return code
        except asyncio.CancelledError:  # by Ctrl-C, while a fixed job waits for machines
            await self._end_offer()
            raise
        finally:
            for task in tasks:
                task.cancel()

    def _stay_alone(self, error: GeartrainError, tasks: Sequence[asyncio.Task[None]]) -> None:
        """Leave the pool before the script starts, unless the user needs other machines."""
        if max(self._request.min_nodes, self._request.nodes or 1) > 1:
            raise error
        self._say(f"running alone, because {'; '.join(map(str.strip, str(error).splitlines()))}")
        self._is_alone = True
        self._invite = JobServer.offline_invite()
        for task in tasks:
            task.cancel()

    async def _listen(self) -> None:
        """Make sure that the pool is free, and say who is in it."""
        deadline = time.monotonic() + _CONNECT_SECONDS
        while self._connection.current is None and time.monotonic() < deadline:
            if self._connection.rejection is not None:
                raise self._connection.rejection
            await asyncio.sleep(_POLL_SECONDS / 5)
        if self._connection.current is None:
            start = "starting alone, and " if self._request.may_be_elastic else ""
            self._say(f"{start}trying again to reach the pool ({self._connection.error})")
            return
        await asyncio.sleep(_LISTEN_SECONDS)
        if self._rival is not None:
            raise ConfigurationError(
                "the pool runs one job at a time, and is busy with one from {}\n"
                "  to get help, start again when it has ended (see `geartrain status`)",
                self._rival,
            )
        files = self._manifest.files
        secrets = self._shipment.describe_secrets()
        if self._machines:
            size = format_size(sum(content.size for content in files.values()))
            line = f"sending {len(files)} file(s) ({size}) to {', '.join(sorted(self._machines))}"
            held_back = f", but not {secrets}" if secrets else ""
            dry_run = "`geartrain run --dry-run`"
            if self._is_program:  # which also gets the checkpoints
                dry_run = f"`geartrain run --nodes {self._request.nodes} --dry-run`"
            if files or secrets:
                self._say(f"{line}{held_back}; {dry_run} lists them")
        elif self._request.may_be_elastic:
            line = "starting alone, because no other machine is online yet"
            self._say(f"{line}; none will get {secrets}" if secrets else line)
        elif secrets:
            self._say(f"no other machine will get {secrets}")

    async def _run_command(self, command: list[str], folder: Path) -> int:
        if command[0].endswith(".py"):
            command = [find_python(), *command]
        self._invite.write(folder / "invite")  # trackers may record the environment
        if self._request.may_be_elastic:
            code = await self._run_elastic_job(command, folder)
            if code != NEEDS_FIXED_JOB_CODE or not self._request.is_own_command:
                return code
        return await self._run_fixed_job(command, folder)

    async def _run_elastic_job(self, command: list[str], folder: Path) -> int:
        end_file = folder / "ended"
        environment = self._environment(folder, end_file)
        environment.update(GEARTRAIN_JOIN=str(folder / "invite"), GEARTRAIN_MAIN="1")
        empty_file = folder / "empty"
        environment[EMPTY_POOL_VARIABLE] = str(empty_file)
        environment[ALONE_VARIABLE] = str(int(self._request.min_nodes <= 1))
        if self._is_alone:
            end_file.touch()
        async with self._using_spare_cards(folder, end_file) as variables:
            with self._start(command, environment | variables, self._request.num_workers or 1) as script:
                next_offer = 0.0
                while (code := script.poll()) is None:
                    if time.monotonic() >= next_offer:
                        next_offer = time.monotonic() + _OFFER_SECONDS
                        await self._renew_offer(self._offer.replace(has_ended=end_file.exists()))
                        if not variables:  # otherwise nodes may start on this machine's other cards
                            self._mark_empty_pool(empty_file)
                    await asyncio.sleep(_POLL_SECONDS)
        self._read_record()
        return code

    @asynccontextmanager
    async def _using_spare_cards(self, folder: Path, end_file: Path) -> AsyncIterator[dict[str, str]]:
        """Yield the variables with which the main script says which cards it leaves to further nodes."""
        may_add_nodes = self._offer.is_single_script and self._request.num_workers is None and not self._is_alone
        cards = await asyncio.to_thread(visible_cards) if may_add_nodes else []
        if len(cards) < 2:
            yield {}
            return
        spare = SpareCards(
            cards=cards,
            manifest=self._manifest,
            source=self._source,
            stored=MachineFolder(pool_folder() / "machines" / self._invite.machine_name),
            invite_file=folder / "invite",
            use_file=folder / "cards",
            end_file=end_file,
            on_failure=lambda card, error: self._say_once(f"the node on GPU {card} failed: {self._explain(error)}"),
        )
        task = asyncio.create_task(spare.run())
        try:
            yield card_use_variables(spare.use_file)
        finally:
            task.cancel()
            await asyncio.wait([task])

    def _mark_empty_pool(self, path: Path) -> None:
        """Listen while the script imports PyTorch, so that it need not wait for others before its first step."""
        has_listened = self._connection.unbroken_seconds() >= DISCOVERY_SECONDS
        with suppress(OSError):  # then the script listens itself
            if has_listened and not (self._machines or self._has_heard_main):
                path.touch()
            else:
                path.unlink(missing_ok=True)

    async def _run_fixed_job(self, command: list[str], folder: Path) -> int:
        request = self._request
        kind: FixedKind = "program" if self._is_program else "training"
        workers = request.num_ranks or request.num_workers or default_num_ranks(command, is_program=self._is_program)
        main = JobMachine(id=random_id(), user=self._invite.user, name=self._invite.machine_name, workers=workers)

        async def offer(fixed: FixedOffer) -> None:
            await self._renew_offer(self._offer.replace(fixed=fixed, manifest=self._manifest_content, has_ended=False))

        services = JobServices(
            connection=self._connection,
            offer=offer,
            start=lambda ranks: self._start(command, self._environment(folder, None), ranks),
            renew_files=self._renew_files,
            say=self._say,
        )
        supervisor = JobSupervisor(main, kind, request.nodes, request.min_nodes, time.monotonic())
        self._fixed_job = FixedJob(supervisor, kind, folder / "invite", services)
        return await self._fixed_job.run()

    def _renew_files(self) -> None:
        """Offer the files as they are now. It may take long, so it runs in a thread while the offers go on."""
        shipment = self._shipment.renewed()
        if shipment is not self._shipment:
            self._manifest = shipment.create_manifest(self._source, self._manifest.seeds)
            self._manifest_content = self._source.add_bytes(self._manifest.encode())

    def _environment(self, folder: Path, end_file: Path | None) -> dict[str, str]:
        environment = os.environ | script_environment(os.environ, end_file=end_file, strategy=self._request.strategy)
        environment.update(self._record_file.script_variables() | self._shipment.job_variables)
        environment.update(self._manifest.seeds.variables(folder / f"starts-{random_id()}"))
        if self._resume:
            environment[RESUME_VARIABLE] = "1"
        return environment

    @contextmanager
    def _start(
        self, command: list[str], environment: Mapping[str, str], workers: int | Sequence[Mapping[str, str]]
    ) -> Iterator[ScriptProcesses]:
        script = ScriptProcesses(command, environment, workers)
        with ExitStack() as cleanup:
            cleanup.callback(script.release)
            cleanup.callback(self._bar.hide)
            _forward_signals(script, cleanup, before_suspending=self._bar.hide)
            yield script

    async def _renew_offer(self, offer: JobOffer) -> None:
        self._offer = offer
        await self._publish_offer()
        self._read_record()
        self._bar.draw()
        with suppress(OSError):
            os.utime(self._record_file.path)  # see `LastRunRecord.open_run`

    async def _publish_offer(self) -> None:
        if self._is_alone:
            return
        payload = encode_heartbeat(self._invite.machine_name, self._offer)
        await self._connection.publish(subject(self._invite.user, "job"), payload)

    async def _end_offer(self) -> None:
        if self._is_alone:
            return
        self._offer = self._offer.replace(has_ended=True)
        await self._publish_offer()
        with suppress(TimeoutError):
            await asyncio.wait_for(self._connection.flush(), _CONNECT_SECONDS)

    def _remember_start(self) -> None:
        with self._record_file.edit() as record:
            if record.last_run is None or record.last_run.command != self._request.command:
                record.is_new_experiment = not self._resume
            record.last_run = self._request
            record.is_finished = False
            record.outputs = self._shipment.outputs
            record.open_run = self._shipment.selection.listing()
            record.seed = self._manifest.seeds.seed
            record.hashes = self._source.hashes
            record.searched = self._shipment.search.clean

    def _remember_outputs(self) -> None:
        # The script may have deleted anything.
        with suppress(OSError, GeartrainError), self._record_file.edit() as record:
            record.outputs = self._shipment.find_outputs(record)
            record.open_run = None

    def _handle_record(self, message: Msg) -> None:
        self._has_heard_main = True
        if message.subject.split(".")[1] == self._invite.user:  # a fast job sends too many to parse them all
            self._record_payload = message.data or self._record_payload

    def _read_record(self) -> None:
        heartbeat = parse_heartbeat(self._record_payload, JobRecord)
        if self._is_alone or heartbeat is None or (record := heartbeat.message) is None:
            return
        self._meter.update(record)
        self._in_job |= {event.name for event in record.events if event.number > self._last_event}
        self._last_event = record.events[-1].number if record.events else 0

    def _handle_offer(self, message: Msg) -> None:
        heartbeat = parse_heartbeat(message.data, JobOffer)
        if heartbeat is not None and (heartbeat.message is None or not heartbeat.message.has_ended):
            self._rival = heartbeat.header.node

    def _handle_report(self, message: Msg) -> None:
        _, user, _, name = message.subject.split(".")
        heartbeat = parse_heartbeat(message.data, MachineReport)
        if heartbeat is None or user == self._invite.user or self._offer.has_ended:
            return
        report = heartbeat.message
        if report is None:
            self._say_once(f"{describe_version_mismatch(heartbeat.header)}; install the same version on both")
            return
        if report.can_launch or not self._is_program:
            self._machines.add(name)
        is_own_job = report.job_id == self._offer.id
        if self._fixed_job is not None:  # a machine may still be stopping its part of an earlier job
            idle = MachineReport(has_left=report.has_left, can_launch=report.can_launch, description=report.description)
            self._fixed_job.hear(user, name, report if is_own_job else idle)
        self._bar.update(name, report.received if is_own_job else None)
        if is_own_job and report.error is not None:
            self._handle_failure(name, report.error)
        elif name in self._failed:  # it has started again
            self._failed.remove(name)
            self._in_job.discard(name)

    def _handle_failure(self, name: str, error: str) -> None:
        if name in self._failed:
            return
        self._failed.add(name)
        if name not in self._in_job or self._shipment.advise(error):
            self._say_once(f"{name} failed, and will try again: {self._explain(error)}")

    def _explain(self, error: str) -> str:
        return "; ".join([*map(str.strip, error.splitlines()), *self._shipment.advise(error)])

    def _say_once(self, line: str) -> None:
        if line not in self._said:
            self._said.add(line)
            self._say(line)

    def _handle_request(self, message: Msg) -> None:
        with suppress(asyncio.QueueFull):
            self._requests.put_nowait((message.subject.split(".")[1], message.data))

    async def _answer_requests(self) -> None:
        while True:
            user, payload = await self._requests.get()
            with suppress(ValueError):
                answer = self._source.answer(ChunkRequest.model_validate_json(payload))
                if answer is not None:
                    await self._file_connection.publish(subject(self._invite.user, "file", user), answer)
            await asyncio.sleep(0)


def _forward_signals(script: ScriptProcesses, cleanup: ExitStack, before_suspending: Callable[[], None]) -> None:
    def suspend(signum: int, frame: object) -> None:
        before_suspending()
        script.send_signal(signal.SIGSTOP)  # in a session of its own, it would ignore Ctrl-Z
        os.kill(os.getpid(), signal.SIGSTOP)

    cleanup.callback(signal.signal, signal.SIGTSTP, signal.signal(signal.SIGTSTP, suspend))
    for name in _FORWARDED_SIGNALS:
        number = signal.Signals[name]
        if signal.getsignal(number) is not signal.SIG_IGN:  # as under nohup
            previous = signal.signal(number, lambda signum, frame: script.send_signal(signum))
            cleanup.callback(signal.signal, number, previous)
