"""Finds the job on the server, or else the nodes that start together and measure their links to choose a strategy."""

from __future__ import annotations

import time

from geartrain.common.job_record import JobRecord
from geartrain.elastic.presence import BatchProposal, MeasuringPlan, Peers
from geartrain.elastic.protocol import JobLostError, parse_record, random_id
from geartrain.elastic.transport import JobTransport

_CHOICE_SECONDS = 60.0  # from the end of a measurement until its nodes have created the job

_MAX_STRAGGLER_SECONDS = 10.0
"""How long to wait for a node that still times its step. On a slow link, joining late costs the job more; chosen."""


class JobRendezvous:
    """The first worker polls this before its node takes part in the protocol. See `Participant` for the arguments.

    Attributes:
        job: The record that `poll_job` has found, if any.
    """

    def __init__(
        self, transport: JobTransport, peers: Peers, *, timeout: float, min_nodes: int, previous_job: str | None
    ) -> None:
        self._transport = transport
        self._peers = peers
        self._timeout = timeout
        self._min_nodes = min_nodes
        self._previous_job = previous_job
        self._begin = time.monotonic()
        self._not_before = self._begin
        self._used_plans: set[str] = set()
        self.job: JobRecord | None = None

    def poll_job(self) -> bool:
        """Return whether it is known if a job exists. Raises `JobLostError` after the timeout."""
        entry = self._transport.read()
        record = None if entry is None else parse_record(entry.value)
        if record is not None and record.job_id != self._previous_job:
            self.job = record
            return True
        if time.monotonic() - self._begin > self._timeout:
            what = "the server" if entry is None else "the other nodes"
            raise JobLostError(f"it has waited {self._timeout:g} s for {what}")
        if entry is None or not self._peers.has_discovered_all():
            return False
        # Any other node is about to create or restore the record.
        return all(peer.is_choosing for peer in self._peers.alive().values())

    def poll_batch(self, own: BatchProposal) -> BatchProposal | None:
        """Return the batch sizes of the job, or else those of the first node that has proposed any."""
        can_read_store = self._transport.read() is not None  # otherwise it may hold a job with other sizes
        self.poll_job()
        if self.job is not None:
            spec = self.job.spec
            return own.replace(batch=spec.batch or own.batch, loader_batch=spec.loader_batch or own.loader_batch)
        proposals = [peer.proposal for peer in self._peers.alive().values() if peer.proposal is not None]
        earliest = min([own, *proposals], key=lambda proposal: proposal.time)
        self._peers.announce(proposal=earliest)
        return earliest if can_read_store and self._peers.has_discovered_all() else None

    def poll_plan(self) -> MeasuringPlan | None:
        """Return the nodes to measure with, once they are known. The one with the lowest ID proposes them."""
        self._peers.announce(measuring=None)
        own = self._peers.own.node
        now = time.monotonic()
        others = [peer for peer in self._peers.alive().values() if peer.is_choosing]
        plans = [peer.measuring for peer in others if peer.measuring is not None]
        for plan in plans:
            if plan.id not in self._used_plans and own in plan.nodes:
                return self._follow(plan)
        if plans:  # a choice of its own could differ from theirs
            if all(plan.id not in self._used_plans for plan in plans):
                self._not_before = now + min(_CHOICE_SECONDS, self._timeout / 2)
            return None

        ready = [peer.node for peer in others if not peer.is_timing]
        has_straggler = len(ready) < len(others)
        if has_straggler and now - self._begin < min(_MAX_STRAGGLER_SECONDS, self._timeout / 4):
            return None

        nodes = sorted([own, *ready], key=lambda node: node.id)
        if nodes[0] != own or len(nodes) < self._min_nodes or now < self._not_before:
            return None
        return self._follow(MeasuringPlan(id=random_id(), nodes=tuple(nodes)))

    def _follow(self, plan: MeasuringPlan) -> MeasuringPlan:
        self._used_plans.add(plan.id)
        self._peers.announce(measuring=plan, round_id=plan.id)
        return plan

    def reason_to_abort(self, plan: MeasuringPlan) -> str | None:
        """Return why the measurement cannot complete, if so. Any thread may call this."""
        if failed := self._peers.failed(plan.nodes):
            return f"{failed[0].name} does not answer"
        for peer in self._peers.alive().values():
            has_given_up = peer.round_id == plan.id and peer.measuring is None
            has_other_plan = peer.measuring is not None and peer.measuring.id not in self._used_plans
            if peer.node in plan.nodes and (has_given_up or has_other_plan):
                return f"{peer.node.name} has stopped measuring"
        return None
