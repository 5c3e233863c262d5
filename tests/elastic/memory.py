"""A server and a `JobTransport` in memory, for nodes that are threads. Failures are noticed at once.

with MemoryServer() as server:
    ctx = server.create_context(min_nodes=2)    # one for each thread; `ctx.elastic` is its node
"""

import math
import os
import queue
import threading
import time
from collections import deque
from contextlib import ExitStack, suppress
from unittest import mock

import torch
import torch.distributed as dist

from geartrain.common.torch_compat import make_local_store
from geartrain.common.torch_compat.process_group_registry import temporary_process_groups
from geartrain.core.trace.rank_log import RankLog
from geartrain.elastic.channel import Transfers
from geartrain.elastic.node import JobNode
from geartrain.elastic.protocol import parse_record
from geartrain.elastic.transport import PeerHeartbeat, StoreEntry
from geartrain.runtime.launch.loopback import LOOPBACK_ENV
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder
from geartrain.runtime.real.context import RankConfig, RealContext

_TICK_SECONDS = 0.02


class MemoryServer(ExitStack):
    """To cut a node off, set `transports[node.id].is_connected` to False."""

    def __init__(self):
        super().__init__()
        self.entry = StoreEntry(None, 0)
        self.transports = {}
        self.lock = threading.RLock()
        self.frames = queue.SimpleQueue()

    def __enter__(self):
        self.enter_context(mock.patch.dict(os.environ, LOOPBACK_ENV))
        self.enter_context(temporary_process_groups())
        dist.init_process_group("gloo", store=make_local_store(), rank=0, world_size=1)
        thread = threading.Thread(target=self._deliver_frames, daemon=True)
        thread.start()
        self.callback(thread.join)
        self.callback(self.frames.put, None)
        return self

    @property
    def record(self):
        return parse_record(self.entry.value)

    def lose_store(self):
        with self.lock:
            self.entry = StoreEntry(None, 0)

    def connect(self, address):
        transport = MemoryTransport(self, address)
        with self.lock:
            self.transports = {**self.transports, address: transport}
        return transport

    def create_context(self, *, min_nodes=1, timeout=60):
        """Return the context of a new node with one worker."""
        recorder = RankLogRecorder(RankLog(0, "worker"))
        recorder.recording = False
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
        )
        ctx = RealContext(config, recorder, dist.group.WORLD, dist.group.WORLD)
        ctx.elastic = JobNode(ctx, recorder, self.connect, timeout=timeout, min_nodes=min_nodes)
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
    def __init__(self, server, address):
        self._server = server
        self.is_connected = True
        self.has_news = threading.Event()
        self.payload = lambda: None
        self.messages = deque()
        self.transfers = Transfers(address, self._publish)

    @property
    def error(self):
        return None if self.is_connected else "disconnected"

    def read(self):
        return self._server.entry if self.is_connected else None

    def compare_and_set(self, value, revision):
        with self._server.lock:
            if not self.is_connected or self._server.entry.revision != revision:
                return False
            self._server.entry = StoreEntry(value, revision + 1)
        self._server.wake_all()
        return True

    def set_heartbeat(self, payload):
        self.payload = payload
        self._server.wake_all()

    def heartbeats(self):
        heard = {}
        for address, transport in self._server.transports.items():
            if self.is_connected and transport.is_connected and (payload := transport.payload()):
                heard[address] = PeerHeartbeat(payload, 0.0)
        return heard

    def listening_seconds(self):
        return math.inf if self.is_connected else 0.0

    def send(self, address, payload):
        receiver = self._server.transports[address]
        if self.is_connected and receiver.is_connected:
            receiver.messages.append(payload)
            receiver.has_news.set()

    def receive(self):
        return [self.messages.popleft() for _ in range(len(self.messages))]

    def wait(self, timeout):
        if self.has_news.wait(min(timeout, _TICK_SECONDS)):
            self.has_news.clear()

    def channel(self, name, addresses, nodes):
        return self.transfers.open(name, addresses, nodes)

    def close(self):
        self.is_connected = False
        self.transfers.close()

    def _publish(self, peer, lane, frame):
        if self.is_connected:
            self._server.frames.put((peer, frame))


def _raise(error):
    raise error
