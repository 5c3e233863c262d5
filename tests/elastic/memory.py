"""A server and a `JobTransport` in memory, for nodes that are threads. Failures are noticed at once.

with MemoryServer() as server:
    ctx = server.create_context(min_nodes=2)    # one for each thread; `ctx.elastic` is its node. The first is main.
"""

import math
import os
import queue
import threading
import time
from contextlib import ExitStack, suppress
from unittest import mock

import torch
import torch.distributed as dist

from geartrain.common.torch_compat import make_local_store, make_prefix_store
from geartrain.common.torch_compat.process_group_registry import temporary_process_groups
from geartrain.core.task import own_generators
from geartrain.core.trace.rank_log import RankLog
from geartrain.elastic.heartbeat import read_presences, read_records
from geartrain.elastic.node import Node
from geartrain.elastic.session import NodeOptions
from geartrain.network.channel import Transfers
from geartrain.network.transport import PeerHeartbeat
from geartrain.runtime.launch.loopback import LOOPBACK_ENV
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder
from geartrain.runtime.real.context import RankConfig, RealContext

_TICK_SECONDS = 0.02


class MemoryServer(ExitStack):
    """To cut a node off, set `transports[node.id].is_connected` to False."""

    def __init__(self):
        super().__init__()
        self.nodes = []
        self.transports = {}
        self.lock = threading.RLock()
        self.frames = queue.SimpleQueue()

    def __enter__(self):
        self.enter_context(mock.patch.dict(os.environ, LOOPBACK_ENV))
        # A test's variables lead to pytest's whole session, which each extra step would search for generators.
        self.enter_context(mock.patch.object(own_generators, "_MAX_OBJECTS", 1000))
        self.enter_context(temporary_process_groups())
        dist.init_process_group("gloo", store=make_local_store(), rank=0, world_size=1)
        thread = threading.Thread(target=self._deliver_frames, daemon=True)
        thread.start()
        self.callback(thread.join)
        self.callback(self.frames.put, None)
        return self

    @property
    def record(self):
        """The last record of the main node that has connected last."""
        heartbeats = list(read_records(MemoryTransport(self, "observer", "observer")).values())
        return heartbeats[-1].message if heartbeats else None

    def presences(self):
        """Return what the other nodes that are connected or have left tell the main node."""
        return [each.message for each in read_presences(MemoryTransport(self, "observer", "observer")).values()]

    def waiting_nodes(self):
        """Return the IDs of the nodes that ask a main node to join."""
        return [node_id for node in self.nodes for node_id in node.waiting_nodes()]

    def connect(self, address, role):
        transport = MemoryTransport(self, address, role)
        with self.lock:
            self.transports = {**self.transports, address: transport}
        return transport

    def create_context(self, *, is_main=None, min_nodes=1, timeout=60, needs_final_model=True):
        """Return the context of a new node with one worker. By default, the first is the main node."""
        recorder = RankLogRecorder(RankLog(0, "worker"))
        recorder.recording = False
        store = make_local_store()
        config = RankConfig(
            rank=0,
            world_size=1,
            num_workers=1,
            role="worker",
            device=torch.device("cpu"),
            seed=0,
            nodes=(0,),
            make_group=lambda name, ranks, gloo: dist.group.WORLD,
            exit_with_error=_raise,
            on_step=lambda step: None,
            make_store=lambda name: make_prefix_store(store, name),
        )
        ctx = RealContext(config, recorder, dist.group.WORLD, dist.group.WORLD)
        with self.lock:
            if is_main is None:
                is_main = not self.nodes
            options = NodeOptions(
                connect=self.connect,
                is_main=is_main,
                name="node",
                timeout=timeout,
                min_nodes=min_nodes,
                needs_final_model=needs_final_model,
            )
            ctx.elastic = Node(ctx, recorder, options)
            self.nodes.append(ctx.elastic)
        return ctx

    def wake_all(self):
        for transport in self.transports.values():
            transport.has_news.set()

    def _deliver_frames(self):
        next_tick = 0
        while True:
            with suppress(queue.Empty):
                item = self.frames.get(timeout=_TICK_SECONDS)
                if item is None:
                    return
                receiver, frame = item
                for transport in self.transports.values():
                    if transport.transfers.id == receiver and transport.is_connected:
                        transport.transfers.handle(frame)
            if time.monotonic() > next_tick:
                next_tick = time.monotonic() + _TICK_SECONDS
                for transport in self.transports.values():
                    transport.transfers.tick()


class MemoryTransport:
    def __init__(self, server, address, role):
        self._server = server
        self.sender = "main" if role == "main" else "node"
        self.last_payload = None  # once it is closed
        self.is_connected = True
        self.has_news = threading.Event()
        self.payload = lambda: None
        self.transfers = Transfers(address, self._publish)

    @property
    def error(self):
        return None if self.is_connected else "disconnected"

    def check(self):
        pass

    def set_heartbeat(self, payload):
        self.payload = payload
        self._server.wake_all()

    def heartbeats(self, sender):
        heard = {}
        for address, transport in self._server.transports.items():
            if not self.is_connected or transport is self or transport.sender != sender:
                continue
            if transport.is_connected and (payload := transport.payload()):
                heard[address] = PeerHeartbeat(payload, 0.0)
            elif transport.last_payload:
                heard[address] = PeerHeartbeat(transport.last_payload, math.inf)
        return heard

    def rate_to(self, address):
        return None

    def listening_seconds(self):
        return math.inf if self.is_connected else 0.0

    def wait(self, timeout):
        if self.has_news.wait(min(timeout, _TICK_SECONDS)):
            self.has_news.clear()

    def channel(self, name, addresses, nodes):
        return self.transfers.open(name, addresses, nodes)

    def is_transferring(self):
        return self.transfers.is_working()

    def close(self):
        if self.is_connected:
            self.last_payload = self.payload()
        self.is_connected = False
        self.transfers.close()

    def _publish(self, peer, lane, frame):
        if self.is_connected:
            self._server.frames.put((peer, frame))


def _raise(error):
    raise error
