"""Decides which nodes take part in a job, and for how long the others stand by. It has no clock and does no I/O.

    reason      the node                                                    it is tried again after
    slow        has had no share for a few seconds                          its trial's cost times 50
    unhelpful   makes the steps slower than they are with fewer nodes       the same, and one such node at a time
    costly      needs a pause that the remaining steps would not repay      the same
    late        has missed a deadline                                       30 seconds
    unshareable could take nothing without changing the model               never

Each wait doubles with every further one. A node that has helped may only have stalled, so it is first tried again
after 30 seconds. When a member is lost, all but the late nodes return at once.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from geartrain.common.job_record import Advice, JobRecord, Member, StandbyReason
from geartrain.common.number_format import format_duration
from geartrain.common.units import format_time
from geartrain.elastic.audits import EXTRA_STEPS
from geartrain.elastic.record_shares import assign_shares
from geartrain.elastic.shares import WAIT_PER_TRIAL_COST

SECONDS_BEFORE_STANDBY = 5.0
"""A node stays a member for this long without a share, since a few slow steps may be chance."""

FIRST_BACKOFF_SECONDS = 30.0

_MAX_BACKOFF_SECONDS = 1800.0
_FREE_PAUSE_SECONDS = 2.0  # the estimate of a shorter one is mostly noise
_CLEAR_GAIN = 1.1
_HELPFUL_STEPS = 3
_STEPS_TO_FORGIVE = 100  # after a stall. More frequent ones would cost the job too many trials


# --- what a node gains ------------------------------------------------------------------------------------------------


def total_speed(nodes: Iterable[Member]) -> float:
    """Return the samples per second that `nodes` compute together. One without a speed counts as an average one."""
    speeds = [node.speed for node in nodes]
    measured = [speed for speed in speeds if speed]
    return sum(measured) * len(speeds) / len(measured) if measured else 0.0


def compute_seconds(record: JobRecord, nodes: Iterable[Member]) -> float | None:
    """Return how long `nodes` would compute for a step if they divided it by their speeds, or None if that is unknown.

    A part of a batch often takes longer per sample than the whole, so this is too long for fewer nodes than there are.
    """
    speed = total_speed(nodes)
    return record.spec.batch / speed if record.spec.batch and speed else None


def shares_one_dataset(record: JobRecord) -> bool:
    """Return whether any member can train on any sample, so that the job can do without one."""
    return record.spec.batch is not None and not any(member.local_samples for member in record.members)


@dataclass(frozen=True, kw_only=True)
class DownloadEstimate:
    """What the first seconds of a node's download predict.

    Attributes:
        seconds: For the rest of it.
        exchange_seconds: The time per step that its link would need for the rounds.
    """

    node_id: str
    seconds: float
    exchange_seconds: float = 0.0


def objection_to_pause(record: JobRecord, node: Member, download: DownloadEstimate) -> str | None:
    """Return why the members should not wait for the download of `node`, or None if the remaining steps repay that."""
    spec = record.spec
    lacks_samples = sum(len(member.share) for member in record.members) < (spec.batch or 0)
    adds_samples = lacks_samples or node.local_samples is not None or not shares_one_dataset(record)
    if download.seconds <= _FREE_PAUSE_SECONDS or record.step_seconds is None or adds_samples:
        return None
    fraction = 1 / (len(record.members) + 1)
    if speed := total_speed(record.members):
        fraction = 1 - speed / total_speed([*record.members, node])
    saved_per_step = min(fraction * record.step_seconds, record.step_seconds - download.exchange_seconds)
    if saved_per_step <= 0:
        return (
            f"its link needs {format_time(download.exchange_seconds)} per step for the exchange, "
            f"but a step takes only {format_time(record.step_seconds)} without it"
        )
    saved = math.inf if spec.steps is None else saved_per_step * max(0, spec.steps - record.step)
    if saved > download.seconds:
        return None
    return (
        f"its download would pause the job for {format_duration(download.seconds)}, "
        f"but it would save only {format_duration(saved)} in the remaining steps"
    )


def objection_to_audit(record: JobRecord, node: Member) -> str | None:
    """Return why the members should not wait for the first audit of a slow node, or None if that pays."""
    batch = record.spec.batch
    speed = total_speed(record.members)
    if node.tested_speed is None or not speed or batch is None or not can_take_batch(record, _ids(record.members)):
        return None
    seconds = audit_seconds(record, node)
    fraction = node.tested_speed / (node.tested_speed + speed)
    remaining = math.inf if record.spec.steps is None else record.spec.steps - record.step
    if seconds <= _FREE_PAUSE_SECONDS or (fraction * batch >= 1 and remaining * fraction * batch / speed > seconds):
        return None
    return f"with {100 * fraction:.2g} % of the job's speed, it would not repay an audit of {format_duration(seconds)}"


def audit_seconds(record: JobRecord, node: Member) -> float:
    """Return for how long a node computes in its first audit step."""
    return EXTRA_STEPS * len(record.main.share) / (node.tested_speed or math.inf)


def _ids(nodes: Iterable[Member]) -> frozenset[str]:
    return frozenset(node.id for node in nodes)


class MemberTimes:
    """Compares the seconds that a job needs for the progress of one exact step with those that fewer nodes need."""

    def __init__(self) -> None:
        self._seconds: dict[frozenset[str], float] = {}  # by the IDs of the members
        self._on_trial: tuple[str, ...] = ()  # the nodes that were last put on standby
        self._seconds_with_them = 0.0

    def begin_with(self, members: frozenset[str]) -> None:
        """Call when the members change. Only the times of their subsets still matter."""
        self._seconds = {known: seconds for known, seconds in self._seconds.items() if known < members}

    def add(self, members: frozenset[str], seconds: float) -> tuple[str, ...]:
        """Note the time of the current members. Return any nodes whose standby has turned out to be a mistake."""
        self._seconds[members] = seconds
        if not members.isdisjoint(self._on_trial):
            return ()
        nodes = self._on_trial
        self._on_trial = ()
        return nodes if _CLEAR_GAIN * self._seconds_with_them < seconds else ()

    def is_measured(self, members: frozenset[str]) -> bool:
        """Return whether the job has been timed with these members."""
        return members in self._seconds

    def seconds_alone(self, record: JobRecord) -> float:
        """Return the time of the main node alone: as measured, or else from its speed."""
        return self._seconds.get(frozenset([record.main_id])) or compute_seconds(record, [record.main]) or 0.0

    def forget(self, node_ids: frozenset[str]) -> None:
        """Drop the times with any of these nodes, which have become slower since."""
        self._seconds = {known: seconds for known, seconds in self._seconds.items() if known.isdisjoint(node_ids)}

    def best_subset(self, record: JobRecord, predicted: Mapping[frozenset[str], float]) -> tuple[frozenset[str], float]:
        """Return the fastest of the smaller sets of members, and its time. A prediction must win clearly."""
        members = frozenset(member.id for member in record.members)
        fewer = {known: seconds for known, seconds in self._seconds.items() if known < members}
        fewer[frozenset([record.main_id])] = self.seconds_alone(record)
        for node_ids, seconds in predicted.items():
            if all(len(known) != len(node_ids) for known in fewer):
                fewer[node_ids] = _CLEAR_GAIN * seconds
        best = min(fewer, key=fewer.__getitem__)
        return best, fewer[best]

    def try_without(self, node_ids: Sequence[str], seconds_with_them: float) -> None:
        """Note that these nodes go on standby, so that `add` can recall them."""
        self._on_trial = tuple(node_ids)
        self._seconds_with_them = seconds_with_them


def can_take_batch(record: JobRecord, node_ids: frozenset[str]) -> bool:
    """Return whether these members have room for a whole global batch."""
    limits = [member.max_share for member in record.members if member.id in node_ids]
    return None in limits or sum(limit or 0 for limit in limits) >= (record.spec.batch or 0)


# --- joining and standby ----------------------------------------------------------------------------------------------


def add_member(record: JobRecord, node: Member, now: float) -> JobRecord:
    """Return the record with `node` as a member without a share."""
    taken = {member.name for member in record.members}  # several nodes may run on one machine
    numbered = [f"{node.name}-{number}" for number in range(2, len(taken) + 2)]
    node = node.replace(name=next(name for name in [node.name, *numbered] if name not in taken))
    record = record.without(node.id)
    record = record.replace(members=(*record.members, node))
    return record if record.is_finished else record.with_event("joined", node, now)


def recall_all(record: JobRecord) -> JobRecord:
    """Return the record in which only the late nodes stand by. The others may be needed after a loss."""
    return record.replace(standby={key: reason for key, reason in record.standby.items() if reason == "late"})


@dataclass
class _NodeHistory:
    """A node's past. Its `helpful_steps` since the last standby were faster than the main node would be alone."""

    helpful_steps: int = 0
    has_stalled: bool = False
    needs_new_speed: bool = False
    times_out: int = 0
    times_late: int = 0
    pause_seconds: float = 0.0
    idle_since: float | None = None
    return_time: float = 0.0


class Admission:
    """Puts nodes on standby, and remembers when each returns. All times are in seconds on one clock.

    A member that goes on standby stays a member until its step is complete, since that may have further rounds.

    Args:
        min_nodes: The job keeps this many nodes, whether or not they help.
    """

    def __init__(self, min_nodes: int) -> None:
        self.min_nodes = min_nodes
        self._nodes = defaultdict[str, _NodeHistory](_NodeHistory)
        self._last_trial_time = 0.0
        self._last_commit: tuple[int, float] | None = None  # its step and its time

    def welcome(self, node: Member) -> Member:
        """Return a node that is about to become a member, without the speed that it had during a stall."""
        return node.replace(speed=None) if self._nodes[node.id].needs_new_speed else node

    def note_pause(self, node_id: str, seconds: float) -> None:
        """Record for how long the members have paused for a node that has now joined."""
        self._nodes[node_id].pause_seconds = seconds

    def review_download(self, record: JobRecord, download: DownloadEstimate, now: float, time: float) -> JobRecord:
        """Return the record without the joining node, if its pause does not pay. `time` is the Unix time."""
        node = record.joiner(download.node_id)
        if node is None or record.is_finished or len(record.members) < self.min_nodes:
            return record
        objection = objection_to_pause(record, node, download)
        if objection is None:
            return record
        # A link may become faster. Nothing else makes a later attempt worthwhile, as fewer steps remain.
        record = record.without(node.id).with_event("postponed", node, time, objection)
        return self._put_on_standby(record, node, "costly", now + self._next_wait(node, download.seconds))

    def review_audit(self, record: JobRecord, node: Member, now: float, time: float) -> JobRecord:
        """Return the record in which a node that asks to join stands by, if its first audit does not pay."""
        objection = objection_to_audit(record, node)
        if objection is None or len(record.members) < self.min_nodes:
            return record
        record = record.with_event("postponed", node, time, objection)
        return self._put_on_standby(record, node, "costly", now + self._next_wait(node, audit_seconds(record, node)))

    def review_shares(self, record: JobRecord, now: float) -> JobRecord:
        """Return the record of a commit, in which no exchange will depend on a member that is too slow for a share."""
        if record.spec.batch is None:
            return record
        self._count_helpful_steps(record, now)
        has_enough = sum(bool(member.share) for member in record.members) >= self.min_nodes
        for member in record.members[1:]:
            history = self._nodes[member.id]
            has_work = member.share or record.mean_share(member) or member.local_samples is not None
            if has_work or not member.is_verified or member.id in record.standby:
                history.idle_since = None
                continue
            if history.idle_since is None:
                history.idle_since = now
            if has_enough and now - history.idle_since >= SECONDS_BEFORE_STANDBY:
                # `SpeedMeter` makes its next share so small that it delays the job by about one step.
                cost = max(record.step_seconds or 0.0, history.pause_seconds)
                wait = FIRST_BACKOFF_SECONDS if self._forgives(member) else self._next_wait(member, cost)
                record = self._put_on_standby(record, member, "slow", now + wait)
        return record

    def _count_helpful_steps(self, record: JobRecord, now: float) -> None:
        last_step, last_time = self._last_commit or (record.step, now)
        self._last_commit = (record.step, now)
        steps = record.step - last_step
        if steps > 0 and now - last_time < steps * (compute_seconds(record, [record.main]) or 0.0):
            for member in record.members[1:]:
                self._nodes[member.id].helpful_steps += steps if member.share else 0

    def _forgives(self, node: Member) -> bool:
        """Return whether the node's standby counts as a stall. Its waits then begin anew."""
        history = self._nodes[node.id]
        is_stall = history.helpful_steps >= (_STEPS_TO_FORGIVE if history.has_stalled else _HELPFUL_STEPS)
        history.needs_new_speed = is_stall
        if is_stall:
            history.has_stalled = True
            history.times_out = history.times_late = 0
        return is_stall

    def follow_advice(self, record: JobRecord, advice: Advice, now: float) -> JobRecord:
        """Return the record with what a comparison of `MemberTimes` has found."""
        for node_id in advice.recalled:
            self._nodes[node_id].return_time = now
        for member in record.members:
            if member.id in advice.standby and self._forgives(member):
                record = self._put_on_standby(record, member, "unhelpful", now + FIRST_BACKOFF_SECONDS)
            elif member.id in advice.standby:
                # They return one after the other. Their costs then do not add up, and each is judged by itself.
                cost = advice.trial_seconds + self._nodes[member.id].pause_seconds
                self._last_trial_time = max(now, self._last_trial_time) + self._next_wait(member, cost)
                record = self._put_on_standby(record, member, "unhelpful", self._last_trial_time)
        return assign_shares(record) if advice.standby else record

    def leave_out(self, record: JobRecord, node: Member, now: float) -> JobRecord:
        """Return the record in which a node that has missed a deadline stands by."""
        history = self._nodes[node.id]
        self._forgives(node)
        wait = min(FIRST_BACKOFF_SECONDS * 2**history.times_late, _MAX_BACKOFF_SECONDS)
        history.times_late += 1
        return self._put_on_standby(record, node, "late", now + wait)

    def exclude(self, record: JobRecord, node: Member, time: float) -> JobRecord:
        """Return the record in which a node stands by because of `record.sharing`. `time` is the Unix time."""
        if self._nodes[node.id].return_time < math.inf:
            record = record.with_event("unshareable", node, time, record.sharing.reason)
        return self._put_on_standby(record, node, "unshareable", math.inf)

    def was_late(self, node_id: str) -> bool:
        """Return whether the node has ever missed a deadline."""
        return self._nodes[node_id].times_late > 0

    def is_standby_over(self, node_id: str, now: float) -> bool:
        """Return whether the node may join again."""
        return now >= self._nodes[node_id].return_time

    def _next_wait(self, node: Member, trial_seconds: float) -> float:
        history = self._nodes[node.id]
        wait: float = WAIT_PER_TRIAL_COST * trial_seconds * 2**history.times_out
        history.times_out += 1
        return wait

    def _put_on_standby(self, record: JobRecord, node: Member, reason: StandbyReason, return_time: float) -> JobRecord:
        history = self._nodes[node.id]
        history.return_time = return_time
        history.idle_since = None
        history.helpful_steps = 0
        return record.replace(standby={**record.standby, node.id: reason})
