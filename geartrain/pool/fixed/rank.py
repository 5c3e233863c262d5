"""Connects one rank of a fixed job to the others."""

from __future__ import annotations

import atexit
import os
from functools import cache

from geartrain.common.torch_compat import Store
from geartrain.network.channel import MAIN_PREFIX, Channel, owned_address
from geartrain.network.client import Client
from geartrain.network.invite import Invite
from geartrain.pool.fixed.messages import RankAssignment
from geartrain.pool.fixed.store import RemoteStore, serve_store


class PoolRank:
    """A rank's connection. The constructor does not wait for the others.

    Attributes:
        nodes: The machine of each rank.
        store: The job's store, which rank 0 holds.
    """

    def __init__(self, assignment: RankAssignment, rank: int) -> None:
        self.assignment = assignment
        self.rank = rank
        self.nodes = assignment.attempt.nodes
        self.size = len(self.nodes)
        self._addresses = [self._address(other) for other in range(self.size)]
        self._client = Client(Invite.load(assignment.invite_file), self._addresses[rank], "worker")
        self._pid = os.getpid()
        self._channels: list[Channel] = []
        channel = self.channel("store")
        self.store: Store = serve_store(channel) if rank == 0 else RemoteStore(channel)

    def _address(self, rank: int) -> str:
        """The server lets only invites with `--launch` send from a main node's address, and a program needs that."""
        is_trusted = self.nodes[rank] == 0 or self.assignment.kind == "program"
        attempt = self.assignment.attempt
        name = f"{MAIN_PREFIX if is_trusted else 'rank'}-{attempt.id}-{rank}-"
        return owned_address(name, attempt.machines[self.nodes[rank]].name)

    def channel(self, name: str) -> Channel:
        """Return this rank's end of a new channel between all ranks, without communicating. Use each name once."""
        self._channels.append(self._client.channel(f"{self.assignment.attempt.id}/{name}", self._addresses, self.nodes))
        return self._channels[-1]

    def finish(self) -> None:
        """Wait until all ranks have called this, and disconnect. The job ends as soon as rank 0 has exited."""
        channel = self.channel("finish")
        if self.rank == 0:
            for peer in range(1, self.size):
                channel.receive(peer, 0, 1).result()
            for peer in range(1, self.size):
                channel.send(peer, 0, b"\0")
        else:
            channel.send(0, 0, b"\0")
            channel.receive(0, 0, 1).result()
        self.close()

    def close(self) -> None:
        """Deliver what has been sent, and disconnect."""
        if os.getpid() != self._pid:  # a forked child, such as a loader's worker
            return
        for channel in self._channels:
            channel.close()
        self._client.close()


@cache
def pool_rank() -> PoolRank:
    """Return the connection of this process, which a pool has started as a rank of a fixed job."""
    assignment = RankAssignment.of_process()
    assert assignment is not None, "the caller has seen the variable"
    rank = PoolRank(assignment, int(os.environ["RANK"]))
    atexit.register(rank.close)
    return rank
