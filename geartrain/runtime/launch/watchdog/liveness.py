"""The heartbeats between the processes of a launch, which end the job when a node freezes or drops off the network.

Each process hosts an empty store of PyTorch's, whose server is a native thread. So it answers however busy the process
is, even while an extension holds the GIL. The ranks form a ring, in which each asks the next one twice a second. One
that gets no answer tells the others through the launcher's store, and they all watch that store in the same way.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

from geartrain.common.errors import RankFailed
from geartrain.runtime.launch.launcher_env import LaunchEnv
from geartrain.runtime.launch.loopback import LOOPBACK_ADDRESS, BoundTCPStore, create_server_store
from geartrain.runtime.launch.node_discovery import source_address_for
from geartrain.runtime.launch.watchdog.deadline import POLL_SECONDS, SILENCE_SECONDS
from geartrain.runtime.launch.watchdog.traffic import TransferMeter, list_connections, shut_down_connections

logger = logging.getLogger(__name__)

_SILENT_RANK_KEY = "heartbeat/silent rank"
_NO_TIMEOUT = timedelta(days=365)


@dataclass
class _WatchedServer:
    """A server whose answers are awaited.

    Attributes:
        is_watched: False until it has answered once. A firewall that blocks its port must not end a healthy job.
    """

    rank: int
    port: int = 0
    is_watched: bool = False
    silent_seconds: float = 0.0
    transfers: TransferMeter = field(default_factory=TransferMeter)

    def is_behind_busy_link(self) -> bool:
        """Return whether the question is still on its way, while other data moves to or from the same node."""
        busy_nodes = {connection.peer_address for connection in self.transfers.find_busy()}
        for connection in list_connections():
            is_waiting = connection.peer_port == self.port and connection.awaits_acknowledgment
            if is_waiting and connection.peer_address in busy_nodes:
                return True
        return False


class LivenessMonitor:
    """Answers for this process, and watches the others, until it is closed. All processes must create one.

    Args:
        store: The launcher's store, under a prefix that only this launch uses.
        machines: The machine of each rank.
        on_silence: Called from another thread with `error`.
        ranks_may_exit: Whether a rank may end long before the others, as in a script whose first rank saves at the end.

    Attributes:
        error: Why the job must end, once a heartbeat has been missing for `SILENCE_SECONDS`.
    """

    def __init__(
        self,
        store: Any,
        env: LaunchEnv,
        machines: Sequence[int],
        *,
        on_silence: Callable[[RankFailed], None] = lambda error: None,
        ranks_may_exit: bool = False,
    ) -> None:
        self.error: RankFailed | None = None
        self._env = env
        self._on_silence = on_silence
        self._ranks_may_exit = ranks_may_exit
        self._closed = threading.Event()
        self._next = _WatchedServer((env.rank + 1) % env.size)
        self._store_host = _WatchedServer(0, env.port, is_watched=True)

        if len(set(machines)) == 1:
            self._server = create_server_store(LOOPBACK_ADDRESS)
            address = LOOPBACK_ADDRESS
        else:
            # Without a socket of ours, PyTorch listens on all interfaces.
            self._server = BoundTCPStore("localhost", 0, is_master=True, wait_for_workers=False, master_listen_fd=None)
            address = ""  # on the first machine, which each rank reaches under the name that its launcher gave it
            if machines[env.rank] != machines[0]:
                address = source_address_for(env.address, env.port)
        store.set(f"heartbeat/{env.rank}", f"{address} {self._server.port}")
        self._threads = [
            threading.Thread(target=self._ask_next_rank, args=(store.clone(),), name="heartbeat", daemon=True),
            threading.Thread(target=self._ask_store, args=(store.clone(),), name="store heartbeat", daemon=True),
            threading.Thread(target=self._count_silence, name="silence", daemon=True),
        ]
        for thread in self._threads:
            thread.start()

    def close(self) -> None:
        self._closed.set()
        for thread in self._threads:  # one that woke up in native code while the interpreter exits would abort it
            thread.join(POLL_SECONDS)
        self._server = None

    def _ask_next_rank(self, store: Any) -> None:
        peer = self._next
        key = f"heartbeat/{peer.rank}"
        try:
            while not store.check([key]):
                if self._closed.wait(POLL_SECONDS):
                    return
            address, _, port = store.get(key).decode().partition(" ")
            peer.port = int(port)
            if self._closed.wait(POLL_SECONDS):  # a short job may have ended, and PyTorch would retry for long
                return
            server = BoundTCPStore(address or self._env.address, peer.port, timeout=timedelta(seconds=SILENCE_SECONDS))
            server.set_timeout(_NO_TIMEOUT)
            while not self._closed.is_set():
                server.check(["alive"])
                peer.silent_seconds = 0.0
                peer.is_watched = True
                self._closed.wait(POLL_SECONDS)
        except (RuntimeError, ValueError) as error:
            logger.info("rank %d gets no heartbeat from rank %d: %s", self._env.rank, peer.rank, error)
            if self._ranks_may_exit:
                peer.is_watched = False

    def _ask_store(self, store: Any) -> None:
        try:
            while not self._closed.wait(POLL_SECONDS):
                if self.error is not None:
                    store.set(_SILENT_RANK_KEY, str(self.error.rank))
                    return
                if store.check([_SILENT_RANK_KEY]):
                    self._declare_silent(int(store.get(_SILENT_RANK_KEY)))
                self._store_host.silent_seconds = 0.0
        except (RuntimeError, ValueError):
            if self._ranks_may_exit:
                self._store_host.is_watched = False

    def _count_silence(self) -> None:
        # Polls are counted instead of time, so that a job that was suspended as a whole continues.
        while self.error is None and not self._closed.wait(POLL_SECONDS):
            for peer in (self._next, self._store_host):
                if not peer.is_watched:
                    continue
                peer.silent_seconds += POLL_SECONDS
                if peer.silent_seconds > SILENCE_SECONDS / 2 and peer.is_behind_busy_link():
                    peer.silent_seconds = SILENCE_SECONDS / 2
                if peer.silent_seconds >= SILENCE_SECONDS:
                    self._declare_silent(peer.rank)
        if self.error is None:
            return
        self._closed.wait(2 * POLL_SECONDS)  # in which the store learns of it
        if self._store_host.silent_seconds > SILENCE_SECONDS / 2:
            shut_down_connections(self._env.port)  # a call to a frozen store ignores its timeout
        self._on_silence(self.error)

    def _declare_silent(self, rank: int) -> None:
        if self.error is None:
            self.error = RankFailed(
                f"rank {rank} has sent no heartbeat for {SILENCE_SECONDS:g} s: its node is frozen, off or unreachable\n"
                "  let the launcher restart the job, and resume it from its last checkpoint",
                rank=rank,
            )
