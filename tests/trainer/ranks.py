"""Ranks that share only coordination logs, with which a test decides who is lost and sees who would wait forever."""

import threading
from collections import defaultdict
from types import SimpleNamespace

from geartrain.core.control_plane import (
    CONTROL_LOG_NAMES,
    ControlPlane,
    CoordinationLog,
    CoordinationMessage,
    WorkerLost,
)
from geartrain.core.node_role import NodeRole
from geartrain.core.trace.rank_log import RankLog


class Blocked(Exception):
    """A rank waits for a message that no running rank can post."""


class Ranks:
    """Workers, followed by services. Call the code of one rank directly with its context, or that of all with `run`."""

    def __init__(self, num_workers, num_services=0):
        self.logs = defaultdict(list)
        self.changed = threading.Condition()
        self.waiting = set()
        self.num_running = 1
        world_size = num_workers + num_services
        self.contexts = []
        for rank in range(world_size):
            control_plane = LocalControlPlane(self, RankLog(rank, "worker" if rank < num_workers else "server"))
            ctx = SimpleNamespace(
                rank=rank,
                num_workers=num_workers,
                world_size=world_size,
                seed=0,
                uses_meta_tensors=False,
                adapter=None,
                node_role=NodeRole.FIXED,
                control_plane=control_plane,
                clock=control_plane,
            )
            self.contexts.append(ctx)

    def lose(self, rank):
        for name in CONTROL_LOG_NAMES:
            LocalLog(self, name).post(WorkerLost(rank))

    def run(self, main):
        """Return the result of `main(ctx)` on each rank, or raise the first error."""
        results = {}
        errors = []

        def run_rank(ctx):
            try:
                results[ctx.rank] = main(ctx)
            except BaseException as error:
                errors.append(error)
            with self.changed:
                self.num_running -= 1
                self.changed.notify_all()

        threads = [threading.Thread(target=run_rank, args=[ctx], daemon=True) for ctx in self.contexts]
        self.num_running = len(threads)
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        self.num_running = 1
        if errors:
            raise errors[0]
        return [results[ctx.rank] for ctx in self.contexts]


class LocalLog(CoordinationLog):
    def __init__(self, ranks, name):
        self._ranks = ranks
        self._entries = ranks.logs[name]
        self._num_read = 0

    def post(self, entry):
        with self._ranks.changed:
            self._entries.append(entry.to_json())
            self._ranks.waiting.clear()
            self._ranks.changed.notify_all()

    def read(self):
        entries = self._entries[self._num_read :]
        self._num_read += len(entries)
        return [CoordinationMessage.from_json(entry) for entry in entries]

    def wait(self):
        ranks = self._ranks
        with ranks.changed:
            while not (entries := self.read()):
                ranks.waiting.add(self)
                if len(ranks.waiting) == ranks.num_running:
                    ranks.waiting.remove(self)
                    raise Blocked
                ranks.changed.wait()
        return entries


class LocalControlPlane(ControlPlane):
    """Also the clock. `time` and `generators` are plain values that a test sets and reads."""

    has_virtual_clock = False

    def __init__(self, ranks, log):
        self._ranks = ranks
        self.log = log
        self.time = 0.0
        self.generators = "fresh"

    def now(self):
        return self.time

    def resume_clock_at(self, timestamp):
        self.time = timestamp

    def open_coordination_log(self, name):
        return LocalLog(self._ranks, name)

    def random_state(self):
        return {"generators": self.generators}

    def load_random_state(self, state):
        self.generators = state["generators"]

    def current_rank_log(self):
        return self.log
