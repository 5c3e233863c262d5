"""Makes the second node of a `MemoryServer` catch up in chosen steps of the main node, however busy the machine is."""

import threading

from geartrain.elastic import catch_up, replay
from geartrain.elastic.node import JobNode
from tests.elastic.test_node import PATIENCE, wait_until


class LateNode:
    """The node asks for the state in step `asks`, and gets nothing before step `arrives` or a pause.

    From then on, each step of the main node waits until the node has applied what was sent.

    Attributes:
        pauses: The steps before which the main node has paused.
        snapshots, snapshot_bytes: The whole states that the node has received, and the bytes of their tensors.
        update_bytes: Those of the batches of updates.
    """

    def __init__(self, monkeypatch, server, *, asks, arrives):
        self.pauses = set()
        self.snapshots = 0
        self.snapshot_bytes = 0
        self.update_bytes = 0
        self._server = server
        self._asks = asks
        self._arrives = arrives
        self._step = -1
        self._is_due = threading.Event()
        self._num_sent = 0
        self._num_loaded = 0
        self._num_announced = 0
        monkeypatch.setattr(replay, "MIN_REPLAY_BYTES", 0)
        # On a busy machine, the estimate of a pause could keep the node out.
        monkeypatch.setattr(catch_up, "_MIN_MEASURED_SECONDS", PATIENCE)
        for owner, name, wrapper in [
            (catch_up, "receive_state", self._receive),
            (catch_up._StateUpload, "send", self._send),
            (JobNode, "_transfer_state", self._transfer),
            (JobNode, "_load_state", self._load),
            (JobNode, "_poll_other_step", self._poll),
        ]:
            monkeypatch.setattr(owner, name, _wrap(getattr(owner, name), wrapper))

    def wait_until_due(self):
        """Call before the late node begins."""
        assert self._is_due.wait(PATIENCE)

    def before_step(self, step):
        """Call in each step of the main node, before its exchange."""
        self._step = max(step, self._step)
        if step == self._asks and not self._is_due.is_set():
            self._is_due.set()
            wait_until(lambda: any(presence.download for presence in self._server.presences()))
        if step >= self._arrives:
            uploads = self._server.nodes[0]._uploads._uploads.values()
            wait_until(lambda: all(upload.future.done() for upload in uploads))
            wait_until(lambda: self._num_announced >= self._num_sent or not uploads)

    def _receive(self, receive_state, channel, *arguments):
        wait_until(lambda: self._step >= self._arrives or channel.error or self._server.record.joining)
        state = receive_state(channel, *arguments)
        if b'"updates"' in state.structure:
            self.update_bytes += state.copied_bytes
        else:
            self.snapshots += 1
            self.snapshot_bytes += state.copied_bytes
        return state

    def _send(self, send, upload, state):
        self._num_sent += 1
        send(upload, state)

    def _transfer(self, transfer_state, node, decision):
        if decision.action == "pause" and node.is_main and self._is_due.is_set():
            self.pauses.add(node._loop.step)
        transfer_state(node, decision)

    def _load(self, load_state, node, state):
        load_state(node, state)
        self._num_loaded += 1

    def _poll(self, poll, node):
        decision = poll(node)
        if node is self._server.nodes[-1]:
            self._num_announced = self._num_loaded
        return decision


def _wrap(original, wrapper):
    return lambda *arguments: wrapper(original, *arguments)
