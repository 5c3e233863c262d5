"""Runs a command in the first process of a multi-node job, while all its processes start the ranks.

In an elastic training, another process runs the command again if the first one is lost, and new processes may join.
"""

from __future__ import annotations

import itertools
import json
import logging
import os
import secrets
import socket
import threading
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from typing import Annotated, Any, TypeVar

from pydantic import Field

from geartrain.common.errors import ConfigurationError, PreemptedError, RunError
from geartrain.common.os_features import require_posix
from geartrain.engines.hosted_job import current_hosted_job
from geartrain.engines.launch.authentication import (
    SignedConnection,
    accept_rank_connections,
    connect,
    connection_pair,
    derive_key,
    load_secret,
)
from geartrain.engines.launch.host_discovery import (
    LaunchTopology,
    clear_rendezvous,
    configure_network_interfaces,
    local_host_info,
    read_store_value,
    rendezvous_processes,
    source_address_for,
)
from geartrain.engines.launch.launcher_env import LaunchEnv, detect_launcher
from geartrain.engines.launch.local_launcher import parse_timeout
from geartrain.engines.launch.loopback import LOOPBACK_ADDRESS, LOOPBACK_ENV
from geartrain.engines.launch.multinode.coordinator import Coordinator, RankSpawnerConnection
from geartrain.engines.launch.multinode.elastic_host import (
    ElasticHost,
    TrainingRequest,
    check_can_join,
    find_live_run,
    make_launch_key,
)
from geartrain.engines.launch.multinode.host_directory import HostDirectory, LeaderRecord
from geartrain.engines.launch.multinode.membership import LeadershipLost, Membership, membership_of
from geartrain.engines.launch.multinode.messages import CommandResult, Hello
from geartrain.engines.launch.multinode.rank_spawner import RankSpawner
from geartrain.engines.launch.rank_process import INSIDE_RANK_ENV_VAR
from geartrain.engines.launch.signals import save_on_signals

logger = logging.getLogger(__name__)

T = TypeVar("T")
_Port = Annotated[int, Field(gt=0, lt=65536)]

_STORE_KEY_PREFIX = "geartrain/command"
_CONNECT_TIMEOUT = 60.0  # Seconds to connect to the coordinator after rendezvous; chosen.
_DEFAULT_IDLE_TIMEOUT = "10 min"  # Long, since native code that holds the GIL also silences a process; chosen.
_command_ids = itertools.count()  # all processes give the same commands in the same order


@dataclass
class _ActiveCoordinator:
    coordinator: Coordinator | None = None


_command_state = _ActiveCoordinator()


def current_coordinator() -> Coordinator | None:
    """Return the object that starts ranks on all nodes during `run_multinode_command`, or None for a local run."""
    return _command_state.coordinator


def is_multiprocess_launch() -> bool:
    """Return whether this is one of several processes started by an external launcher such as torchrun or srun."""
    launch_env = detect_launcher()
    return launch_env is not None and launch_env.size > 1 and INSIDE_RANK_ENV_VAR not in os.environ


def run_multinode_command(
    command: Callable[[], T], timeout: str | None = None, training: TrainingRequest | None = None
) -> T:
    """Run `command` in a job's first process while all its processes host the ranks, and return the result on all.

    Every process must call this. Without a multi-process launch it just calls `command`.

    Args:
        timeout: Limits the wait for a frozen or unreachable process before, between and after the command's runs.
        training: What the command trains. If that training is elastic and already running, this process joins it.

    Raises:
        RunError: In the other processes, if the first one fails.
    """
    if (job := current_hosted_job()) is not None:
        return job.run_command(command)
    if _command_state.coordinator is not None or INSIDE_RANK_ENV_VAR in os.environ:
        return command()
    result = None
    if training is not None and (record := find_live_run(HostDirectory(training.out))) is not None:
        result = _join(command, training, record)
    if result is None:
        launch_env = detect_launcher()
        if launch_env is None or launch_env.size == 1:
            return command()
        result = _launch(command, training, launch_env, parse_timeout(timeout or _DEFAULT_IDLE_TIMEOUT))
    if result.error is not None:
        raise result.error
    value: T = result.value
    return value


def _launch(
    command: Callable[[], Any], training: TrainingRequest | None, launch_env: LaunchEnv, idle_timeout: float
) -> CommandResult:
    """Start the command together with the other processes that the launcher started."""
    require_posix("a run on real processes")
    secret = load_secret()
    store, topology = rendezvous_processes(launch_env)
    configure_network_interfaces(topology)
    key = f"{_STORE_KEY_PREFIX}/{next(_command_ids)}"
    is_local = topology.num_machines == 1
    hellos = []
    for rank, info in enumerate(topology.host_infos):
        if topology.machine_by_rank[rank] == 0:
            info = replace(info, address=LOOPBACK_ADDRESS if is_local else launch_env.address)
        hellos.append(Hello(f"{rank:06d}", info, rank))
    hello = hellos[launch_env.rank]

    if launch_env.rank:
        port, salt = read_store_value(store, key, tuple[_Port, str])
        address = hellos[0].info.address
        connection = connect((address, port), make_launch_key(secret, salt), launch_env.rank, _CONNECT_TIMEOUT)
        with closing(_CommandProcess(command, training, topology, hello, secret, salt, idle_timeout)) as process:
            return process.follow(connection, is_known=True) or process.find_new_leader()

    logger.info("%s", topology)
    salt = secrets.token_hex(16)  # public; it gives each launch its own keys
    with socket.create_server((LOOPBACK_ADDRESS if is_local else "", 0), backlog=socket.SOMAXCONN) as server:
        store.set(key, json.dumps([server.getsockname()[1], salt]))
        ranks = range(1, launch_env.size)
        connections = accept_rank_connections(server, make_launch_key(secret, salt), ranks, _CONNECT_TIMEOUT)
    # torchrun keeps its store when it restarts us. The new processes must not find this attempt's port there.
    store.delete_key(key)
    clear_rendezvous(store, launch_env.size)
    others = []
    for other, connection in zip(hellos[1:], connections, strict=True):
        others.append(RankSpawnerConnection(_process_name(other), connection, other, idle_timeout))
    with closing(_CommandProcess(command, training, topology, hello, secret, salt, idle_timeout)) as process:
        return process.lead(others) or process.find_new_leader()


def _join(command: Callable[[], Any], training: TrainingRequest, record: LeaderRecord) -> CommandResult | None:
    """Take part in the live run of `record`. Return None if it ends before this process is admitted."""
    statuses = HostDirectory(training.out).read_statuses()
    if record.host_id not in statuses:
        return None
    leader = statuses[record.host_id]
    info = local_host_info(source_address_for(leader.info.address, leader.port))
    if info.machine == leader.info.machine:
        info = replace(info, address=leader.info.address)
    elif leader.info.address == LOOPBACK_ADDRESS:
        raise ConfigurationError(
            f"the run in {str(training.out)!r} began on {leader.info.name} alone, so it accepts no other machines\n"
            "  end it with SIGTERM, and resume it on all machines"
        )
    infos = (leader.info, *(status.info for status in statuses.values()), info)
    env = LaunchEnv(
        launcher="geartrain",
        rank=len(infos) - 1,
        size=len(infos),
        local_rank=None,
        local_size=None,
        address=leader.info.address,
        port=leader.port,
    )
    topology = LaunchTopology(env, infos)
    configure_network_interfaces(topology)
    launch_env = detect_launcher()
    hello = Hello(secrets.token_hex(8), info, launch_env.rank if launch_env else None)
    with closing(
        _CommandProcess(command, training, topology, hello, load_secret(), record.salt, record.timeout)
    ) as process:
        assert process.host is not None, "it has a training"
        check_can_join(process.host, record)
        logger.warning(
            "%r holds a live run; this process joins it at its next opportunity, and trains the leader's task. "
            "Differences in its own code, data or optimizer are not checked",
            str(training.out),
        )
        return process.take_part()


def _process_name(hello: Hello) -> str:
    return f"process {hello.launch_rank} of the launch, on {hello.info.name},"


class _CommandProcess:
    """This process's part in one command. It hosts ranks, and runs the command while it is the leader.

    Attributes:
        host: None unless the command is a training.
    """

    def __init__(
        self,
        command: Callable[[], Any],
        training: TrainingRequest | None,
        topology: LaunchTopology,
        hello: Hello,
        secret: bytes,
        salt: str,
        idle_timeout: float,
    ) -> None:
        self._idle_timeout = idle_timeout
        self._command = command
        self._topology = topology
        self._hello = hello
        self.host = None
        if training is not None:
            self.host = ElasticHost(training, secret, salt, hello.host_id, hello.info)
        environ = {**os.environ, **(LOOPBACK_ENV if topology.num_machines == 1 else {})}
        signing_key = derive_key(make_launch_key(secret, salt), "objects")
        self._spawner = RankSpawner(hello.info.name, environ, signing_key, idle_timeout, self._start_host)

    def _start_host(self) -> None:
        if self.host is not None:
            self.host.start()

    def close(self) -> None:
        self._spawner.close()
        if self.host is not None:
            self.host.close()

    def follow(self, connection: SignedConnection, *, is_known: bool) -> CommandResult | None:
        """Start ranks for the leader at the other end. Return the command's result, or None if the leader is lost."""
        with save_on_signals(self._spawner.request_save):
            result = self._spawner.serve(connection, None if is_known else self._hello)
        if result is None and self.host is not None and self.host.has_started:
            logger.warning("%s has lost contact with the leading process, and looks for one", self._hello.info.name)
        return result

    def lead(self, others: Sequence[RankSpawnerConnection], record: LeaderRecord | None = None) -> CommandResult | None:
        """Run the command, while a thread hosts this process's ranks. Return None if another host should lead.

        Args:
            record: The new term, if this process replaces the leader of an elastic run.
        """
        coordinator_end, slot_end = connection_pair()
        thread = threading.Thread(target=self._spawner.serve, args=(slot_end, self._hello), name="slot", daemon=True)
        thread.start()
        own_slot = RankSpawnerConnection(
            _process_name(self._hello), coordinator_end, coordinator_end.recv(), self._idle_timeout
        )
        topology = self._topology
        if record is not None:
            env = replace(topology.env, rank=0, size=1, address=self._hello.info.address)
            topology = LaunchTopology(env, (self._hello.info,))
        coordinator = Coordinator(topology, [own_slot, *others], self.host)
        if record is not None and self.host is not None:
            coordinator.membership = Membership(coordinator, self.host, record)

        _command_state.coordinator = coordinator
        result = None
        try:
            result = CommandResult(self._command())
        except LeadershipLost as reason:
            logger.warning("%s; this process stops its workers, and joins the others if it can", reason)
        except BaseException as error:
            result = CommandResult(error=_error_for_other_processes(error))
            raise
        finally:
            _command_state.coordinator = None
            if (membership := membership_of(coordinator)) is not None:
                membership.close(result)
            if result is not None:
                coordinator.finish_command(result)
            else:
                for slot in coordinator.slots:
                    slot.disconnect()
            thread.join()
        return result

    def find_new_leader(self) -> CommandResult:
        """Continue after the leader is lost, if the run is elastic. Return the command's result."""
        if self.host is None or not self.host.has_started:
            return CommandResult(error=RunError("the first process of the launch has ended or is unreachable"))
        out = str(self.host.request.out)
        ended = RunError(f"the run in {out!r} has ended on other hosts, without this one; their output says how")
        return self.take_part() or CommandResult(error=ended)

    def take_part(self) -> CommandResult | None:
        """Follow or become the leader of an elastic run until it ends. Return None if it ends without this process."""
        assert self.host is not None, "only a training is elastic"
        while (leader := self.host.find_leader()) is not None:
            if isinstance(leader, LeaderRecord):
                result = self.lead((), leader)
            else:
                result = self.follow(leader, is_known=False)
            if result is not None:
                return result
        return None


def _error_for_other_processes(error: BaseException) -> RunError:
    if isinstance(error, PreemptedError):
        return PreemptedError(str(error), step=error.step)
    return RunError(f"the first process of the launch ended with {type(error).__name__}: {error}")
