"""The ends of one channel in one process, without a server."""

import queue
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

from geartrain.network.channel import Transfers, wire_id


class LocalNetwork:
    """One channel for each entry of `nodes`, and a thread that delivers their frames until `stack` closes."""

    def __init__(self, stack, nodes):
        addresses = [f"worker-{rank}" for rank in range(len(nodes))]
        self.uploaded_bytes = Counter()
        self.is_connected = threading.Event()
        self.is_connected.set()
        self._node_of = dict(zip(map(wire_id, addresses), nodes, strict=True))
        self._frames = queue.SimpleQueue()
        self._workers = {}
        self.channels = []
        for address, node in zip(addresses, nodes, strict=True):
            worker = Transfers(address, partial(self._publish, node))
            self._workers[worker.id] = worker
            self.channels.append(worker.open("round", addresses, nodes))
        thread = threading.Thread(target=self._deliver)
        thread.start()
        stack.callback(thread.join)
        stack.callback(self._frames.put, None)
        stack.callback(self.is_connected.set)

    def run_ranks(self, function):
        """Return `function(rank)` of each rank, from a thread of its own. An error aborts the channel."""

        def run(rank):
            try:
                return function(rank)
            except BaseException as error:
                self.channels[rank].abort(f"rank {rank} has failed: {error!r}")
                raise

        with ThreadPoolExecutor(len(self.channels)) as threads:
            return list(threads.map(run, range(len(self.channels))))

    def _publish(self, node, peer, lane, frame):
        if self._node_of[peer] != node:
            self.uploaded_bytes[node] += len(frame)
        self._frames.put((peer, frame))

    def _deliver(self):
        last_tick = time.monotonic()
        while self.is_connected.wait():
            with suppress(queue.Empty):
                item = self._frames.get(timeout=0.01)
                if item is None:
                    return
                self.is_connected.wait()
                self._workers[item[0]].handle(item[1])
            if time.monotonic() > last_tick + 0.01:
                last_tick = time.monotonic()
                for worker in self._workers.values():
                    worker.tick()
