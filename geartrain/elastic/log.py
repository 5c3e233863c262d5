"""Tells the user of a node what happens in its job.

What a user would act on is a warning, because a script may show nothing else. The rest needs `--verbose`.
"""

from __future__ import annotations

import logging
import math
import threading
import time

from geartrain.common.job_record import JobRecord, Member
from geartrain.common.terminal_text import expand_plural_markers
from geartrain.elastic.protocol import RoundProtocol

logger = logging.getLogger(__name__)

_REPEAT_SECONDS = 600.0  # a slow link may cause the same wait in every round
_OPEN_STEPS = 2  # with look-ahead, a lost node has a share in the step in flight and in the next


class JobLog:
    """Logs each event, change of the members and long wait once. Any thread may call its methods."""

    def __init__(self, protocol: RoundProtocol) -> None:
        self._protocol = protocol
        self._lock = threading.Lock()
        self._main_id: str | None = None
        self._last_event = 0
        self._members: list[str] = []
        self._announced: set[str] = set()  # names, because a node that returns from standby has a new ID
        self._loss_step: int | None = None  # of the last loss of a node, until its samples are logged
        self._dropped_samples = 0
        self._notice_times: dict[str, float] = {}

    def update(self) -> None:
        """Log the protocol's new events, and its notice."""
        with self._lock:
            if self._protocol.latest is not None:
                self._log_events(self._protocol.latest)
            notice = self._protocol.notice
            if notice is not None and time.monotonic() > self._notice_times.get(notice, -math.inf) + _REPEAT_SECONDS:
                self._notice_times[notice] = time.monotonic()
                logger.warning("%s", notice)

    def _log_events(self, record: JobRecord) -> None:
        own_id = self._protocol.node.id
        if record.main_id != self._main_id:
            if self._main_id is not None:
                logger.warning("The main node %s has started again, after step %d", record.main.name, record.step)
            self._main_id = record.main_id
            self._last_event = 0 if record.main_id == own_id or not record.events else record.events[-1].number
        for event in record.events:
            is_own_exit = event.node_id == own_id and event.kind in ("left", "refused")  # its loop says why
            if event.number > self._last_event and event.kind != "joined" and not is_own_exit:
                logger.warning("%s", event)
                if event.kind in ("left", "failed", "late", "evicted"):
                    self._announced.discard(event.name)
                if event.kind not in ("refused", "postponed", "unshareable"):
                    self._loss_step = event.step
            self._last_event = max(self._last_event, event.number)
        if record.main_id == own_id:
            self._log_dropped_samples(record)

    def _log_dropped_samples(self, record: JobRecord) -> None:
        if self._loss_step is None or record.dropped_samples <= self._dropped_samples:
            return
        if record.step >= self._loss_step + _OPEN_STEPS or record.has_ended:  # only a commit counts its step's samples
            self._loss_step = None
            self._dropped_samples = record.dropped_samples
            count = expand_plural_markers(f"{record.dropped_samples} sample(s)")
            logger.warning("The job has dropped %s so far, which their nodes did not deliver", count)

    def show_members(self, record: JobRecord) -> None:
        """Log the members of a step or a round that this node takes part in, if they have changed."""
        members = [member.id for member in record.members if member.is_verified]
        if members == self._members or record.end_step is not None:  # no step follows
            return
        self.update()
        self._members = members
        names = ", ".join(member.name for member in record.members if member.is_verified)
        own = record.member(self._protocol.node.id)
        if own is not None and len(members) > 1:
            names += f" (this is {own.name})"
        count = expand_plural_markers(f"{len(members)} node(s)")  # a script may have its own log handler
        # The first step of the open round, because nodes notice the change at different steps of it.
        logger.info("Step %d has %s: %s", record.step + 1, count, names)
        for member in record.members[1:]:
            if member.is_verified and member.name not in self._announced:
                self._announced.add(member.name)
                logger.warning("%s", _describe_join(record, member))


def _describe_join(record: JobRecord, member: Member) -> str:
    device = f" ({member.device})" if member.device else ""
    text = f"{member.name}{device} has joined at step {record.step + 1}"
    if record.spec.is_audited:
        text += ", is verified"
    elif member.local_samples is not None:
        text += ", is not verified because its data is its own"
    share = record.mean_share(member)
    if record.spec.batch is None or not share:
        return text
    return f"{text}, and starts with {100 * share / record.spec.batch:.0f} % of each step"
