"""Pairwise model averaging for AD-PSGD: active workers send requests and passive workers reply.

    active     s <- x;  send s;  receive y;  x <- x + (y - s)/2
    passive    receive s;  y <- x;  x <- x + (s - y)/2;  send y

Each averager is a background task with a dedicated process group. See `geartrain.papers.ad_psgd_spectral`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.comm.averaging import gossip_graphs
from geartrain.comm.collectives.p2p import post_recv, post_send, wait_all
from geartrain.comm.collectives.surviving_ranks import CONNECTION_ERRORS
from geartrain.common.compute_accounting import copy_or_simulate_copy
from geartrain.core.context import BackgroundTask
from geartrain.core.strategy_api import Context

_REQUEST_TAG = 1
_REPLY_TAG = 2
_STOP_COMMAND = "stop"
_PAUSE_COMMAND = "pause"


class SharedModel:
    """Flat model parameters shared, under a lock, by the training loop and the averaging task."""

    def __init__(self, ctx: Context, flat: Tensor) -> None:
        self.flat = flat
        # A queue with one token is the lock: a simulation can advance its clock only for waits that the context sees.
        self._lock = ctx.queue()
        self._lock.put(None)

    @contextmanager
    def locked(self) -> Iterator[Tensor]:
        """Hold the lock and yield the flat parameters, with autograd disabled."""
        self._lock.get()
        try:
            with torch.no_grad():
                yield self.flat
        finally:
            self._lock.put(None)


class PairwiseModelAverager(ABC):
    """Base class for the background task that averages a worker's model with its partners.

    The task starts with the first step, so that a checkpoint can be loaded before.

    Attributes:
        count: Number of exchanges started.
    """

    def __init__(self, ctx: Context, shared: SharedModel, group: dist.ProcessGroup) -> None:
        self._ctx = ctx
        self._shared = shared
        self._group = group
        self._send_buffer = torch.empty_like(shared.flat)
        self._recv_buffer = torch.empty_like(shared.flat)
        self._background_task: BackgroundTask | None = None
        self.count = 0

    @abstractmethod
    def set_max_model_exchanges(self, exchanges: float) -> None:
        """Set how many more pairwise model averages the background task may start."""

    @abstractmethod
    def pause(self) -> None:
        """Finish the model average that this worker started, and start no more until `set_max_model_exchanges`."""

    @abstractmethod
    def stop(self) -> None:
        """Stop the background task."""

    def _ensure_background_task_started(self, loop: Callable[[], None]) -> None:
        if self._background_task is None:
            self._background_task = self._ctx.spawn(loop, "averaging", daemon=True)


class PassiveAverager(PairwiseModelAverager):
    """Replies to averaging requests from any worker until the rank exits."""

    def __init__(
        self,
        ctx: Context,
        shared: SharedModel,
        group: dist.ProcessGroup,
        *,
        requesters: Sequence[int],
    ) -> None:
        super().__init__(ctx, shared, group)
        self._requesters = requesters

    def set_max_model_exchanges(self, exchanges: float) -> None:
        self._ensure_background_task_started(self._averaging_loop)

    def pause(self) -> None:
        """Keep replying, even if this rank has not had a batch since it resumed."""
        self.set_max_model_exchanges(0)

    def stop(self) -> None:
        """Do nothing: a passive rank serves its peers until it exits."""

    def _averaging_loop(self) -> None:
        with suppress(*CONNECTION_ERRORS):
            while True:
                source = self._ctx.recv_any(self._recv_buffer, self._group, _REQUEST_TAG)
                self._average_and_reply(source, self._send_buffer, self._recv_buffer)
        # A sender died after announcing a request, and gloo can no longer receive from any source.
        # Fall back to one task per requester. That is not the default, because each needs a buffer for the model.
        for requester in self._requesters:
            self._ctx.spawn(partial(self._serve_requester, requester), f"averaging-{requester}", daemon=True)

    def _serve_requester(self, requester: int) -> None:
        send_buffer = torch.empty_like(self._send_buffer)
        recv_buffer = torch.empty_like(self._recv_buffer)
        with suppress(*CONNECTION_ERRORS):
            while True:
                wait_all(post_recv(recv_buffer, requester, self._group, _REQUEST_TAG))
                self._average_and_reply(requester, send_buffer, recv_buffer)

    def _average_and_reply(self, source: int, send_buffer: Tensor, recv_buffer: Tensor) -> None:
        with self._shared.locked() as flat:
            copy_or_simulate_copy(send_buffer, flat)
            flat.add_(recv_buffer.sub_(send_buffer), alpha=0.5)
        with suppress(*CONNECTION_ERRORS):  # the requester may have died; its model is already merged
            wait_all(post_send(send_buffer, source, self._group, _REPLY_TAG))


class ActiveAverager(PairwiseModelAverager):
    """Repeatedly averages with a random neighbor, up to the allowed number of exchanges.

    The background task reads commands from a queue: a number of exchanges, `_PAUSE_COMMAND` or `_STOP_COMMAND`.
    """

    def __init__(
        self,
        ctx: Context,
        shared: SharedModel,
        group: dist.ProcessGroup,
        *,
        partners: Sequence[int],
        index: int,
    ) -> None:
        super().__init__(ctx, shared, group)
        self._partners = list(partners)
        self._index = index
        self._idle = True
        self._commands = ctx.queue()
        self._paused = ctx.queue()

    def set_max_model_exchanges(self, exchanges: float) -> None:
        self._ensure_background_task_started(self._averaging_loop)
        self._commands.put(exchanges)
        self._idle = False

    def pause(self) -> None:
        if not self._idle:
            self._commands.put(_PAUSE_COMMAND)
            self._paused.get()
            self._idle = True

    def stop(self) -> None:
        """Stop the background task. Join it only if idle, since its exchange partner may have exited."""
        self._commands.put(_STOP_COMMAND)
        if self._background_task is not None and self._idle:
            self._background_task.join()

    def _averaging_loop(self) -> None:
        remaining: float = 0
        while True:
            # Exchanges continue until a command arrives. With none left to do, `get` blocks.
            if remaining > 0 and self._partners and not self._commands.ready():
                self._average_with_random_neighbor()
                remaining -= 1
                continue
            command = self._commands.get()
            if command == _STOP_COMMAND:
                return
            if command == _PAUSE_COMMAND:
                remaining = 0
                self._paused.put(None)
            else:
                remaining = command

    def _average_with_random_neighbor(self) -> None:
        partner = gossip_graphs.sample_gossip_peer(self._partners, self._ctx.seed, self._index, self.count)
        self.count += 1
        with self._shared.locked() as flat:
            copy_or_simulate_copy(self._send_buffer, flat)
        # The lock is free while the messages travel, so that training continues.
        try:
            reply = post_recv(self._recv_buffer, partner, self._group, _REPLY_TAG)
            request = post_send(self._send_buffer, partner, self._group, _REQUEST_TAG)
            wait_all([*request, *reply])
        except CONNECTION_ERRORS:
            self._partners.remove(partner)
            return
        with self._shared.locked() as flat:
            flat.add_(self._recv_buffer.sub_(self._send_buffer), alpha=0.5)
        self._ctx.trace.count("exchanges", 1)
