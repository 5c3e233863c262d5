"""Makes the last node of a `MemoryServer` join in a chosen step of the main node, however busy the machine is."""

import threading

from geartrain.elastic import state
from geartrain.elastic.node import Node
from tests.elastic.test_node import PATIENCE, wait_until

MEASURED_SECONDS = PATIENCE  # on a busy machine, the estimate of a pause could keep the node out


class LateNode:
    """The node asks to join in step `asks`.

    Attributes:
        pauses: The steps before which the main node has paused since then, except for the final model.
        downloads: The bytes of the tensors that the node has received, for each download of the training state.
        final_bytes: The same for the final model.
    """

    def __init__(self, monkeypatch, server, *, asks):
        self.pauses = set()
        self.downloads = []
        self.final_bytes = 0
        self._server = server
        self._asks = asks
        self.is_due = threading.Event()
        monkeypatch.setattr(state, "_MIN_MEASURED_SECONDS", MEASURED_SECONDS)
        monkeypatch.setattr(state, "_receive", _wrap(state._receive, self._receive))
        monkeypatch.setattr(Node, "_transfer_state", _wrap(Node._transfer_state, self._transfer))

    def wait_until_due(self):
        """Call before the late node begins."""
        assert self.is_due.wait(PATIENCE)

    def before_step(self, step):
        """Call in each step of the main node, before its exchange."""
        if step == self._asks and not self.is_due.is_set():
            self.is_due.set()
            wait_until(self._server.waiting_nodes)

    def _receive(self, receive, route, *arguments):
        packed = receive(route, *arguments)
        nbytes = sum(packed.tensors[checksum].nbytes for checksum in packed.received)
        if route.request.is_final:
            self.final_bytes += nbytes
        elif self.is_due.is_set():
            self.downloads.append(nbytes)
        return packed

    def _transfer(self, transfer_state, node, decision):
        if decision.action == "pause" and node.is_main and self.is_due.is_set() and not node.record.is_finished:
            self.pauses.add(node.step)
        transfer_state(node, decision)


def _wrap(original, wrapper):
    return lambda *arguments: wrapper(original, *arguments)
