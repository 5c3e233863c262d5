"""The record of an elastic job: what its main node has decided, and tells all others. It needs no PyTorch."""

from __future__ import annotations

import itertools
import math
from enum import StrEnum
from typing import Annotated, Any, Literal, Self

from pydantic import BaseModel, ConfigDict, Field, JsonValue, NonNegativeInt, PositiveFloat, PositiveInt

from geartrain.common.recipe import Recipe
from geartrain.common.sharing import AuditReport, Sharing

# The record is sent in every round, so its lists are bounded.
_MAX_EVENTS = 16
_MAX_EVICTED = 64

Identifier = Annotated[str, Field(pattern=r"^[A-Za-z0-9-]{1,64}$")]
EventKind = Literal[
    "joined", "refused", "left", "failed", "late", "evicted", "repaired", "rejected", "postponed", "unshareable"
]
StandbyReason = Literal["slow", "unhelpful", "late", "costly", "unshareable"]


class Message(BaseModel):
    """An immutable value that crosses the network as JSON, and is validated on arrival."""

    model_config = ConfigDict(frozen=True, extra="forbid", ser_json_inf_nan="constants")

    def replace(self, **changes: Any) -> Self:
        """Return a copy with other values for some fields."""
        return self.model_copy(update=changes)

    def encode(self) -> bytes:
        """Return the JSON that `model_validate_json` reads."""
        return self.model_dump_json(exclude_defaults=True).encode()


class JobSpec(Message):
    """What a job trains. The main node defines it, and a node that differs is refused.

    Attributes:
        name: A label for the user, which is not compared.
        strategy: The current strategy.
        chooser: "auto" with its options, if that chooses and changes the strategy. It is then compared instead of
            `strategy` and `repeats_steps`.
        recipe: A description or checksum of each thing that must be equal on all nodes, by its name.
        batch: The global batch size, or None if each node loads its own batches.
        loader_batch: The size of the micro-batches of one worker that trains alone. None if a step is a single one.
        microbatch: That size, if the user has declared that they must stay whole.
        share_unit: Shares that are not whole micro-batches are multiples of this, and of twice this where possible.
        counts_microbatches: Whether the loop runs all of a step's passes on every node, and so gains nothing from whole
            micro-batches. It is not compared, and nor are the three before it.
        steps: The length of the job, or None if only the loop knows it. Other nodes follow it.
        steps_per_epoch: For showing progress, if it is known. It is not compared.
        repeats_steps: Whether the loop repeats a step with new shares after a failure; see `RepeatStep`.
        is_audited: Whether a node needs an audit before it gets a share.
        has_first_test: Whether a node first spends several steps' time on the split test of its loop.
        fails_on_parts, fails_on_odd_parts: Whether such a part has ended the script of a node in its first test.
            Later tests leave them out.
        is_split_tested: Whether a verified node has run the whole first test. Later ones repeat only its beginning.
        exchanges_every_step: Only then are shares planned for each step. It is not compared.
        settings: Further options of the main node that the others take over, so they are not compared.
    """

    name: str = ""
    strategy: str
    chooser: str | None = None
    recipe: Recipe = {}
    batch: PositiveInt | None = None
    microbatch: PositiveInt | None = None
    share_unit: PositiveInt = 1
    counts_microbatches: bool = False
    loader_batch: PositiveInt | None = None
    steps: NonNegativeInt | None = None
    steps_per_epoch: float | None = None
    repeats_steps: bool = False
    is_audited: bool = False
    has_first_test: bool = False
    fails_on_parts: bool = False
    fails_on_odd_parts: bool = False
    is_split_tested: bool = False
    exchanges_every_step: bool = False
    settings: dict[str, JsonValue] = {}


class ExchangeChange(Message):
    """New values of two fields of the `JobSpec`, which apply from the step `step` on. `reason` is for the user."""

    step: NonNegativeInt
    strategy: str
    repeats_steps: bool
    reason: str = ""


class Advice(Message):
    """What the main node's `JobAdapter` wants of a commit. It never crosses the network.

    Attributes:
        standby: The IDs of members without which the job is faster.
        trial_seconds: What it will cost the job to try one of them again.
        recalled: The IDs of nodes whose standby should end now.
    """

    change: ExchangeChange | None = None
    standby: tuple[str, ...] = ()
    trial_seconds: float = 0.0
    recalled: tuple[str, ...] = ()


class ReplicaSummary(Message):
    """Random projections of the weights that should be equal on all nodes; see `Projection`."""

    projections: Annotated[tuple[float, ...], Field(min_length=1)]
    norm: float
    epsilon: float


class SharePiece(Message):
    """The positions `start:stop` in the global batch of the step with the index `step`."""

    step: NonNegativeInt
    start: NonNegativeInt
    stop: NonNegativeInt

    @property
    def positions(self) -> range:
        """They may be empty."""
        return range(self.start, self.stop)


class Report(Message):
    """What a node tells the main node when it acknowledges a round.

    Attributes:
        samples, compute_seconds: What it has processed since the last commit, and the time for that without waiting.
        loss_sum, loss_denominator: Their quotient is its mean loss over those samples.
        losses: The number of completed steps, the loss sum and the denominator, for some or all of those steps.
        job_samples: The samples in the global batches of those steps, or 0 if it does not know them.
        made_up_samples: Those that it has added from earlier steps.
        share: What it has computed for this round, if others could compute that instead; see `JobRecord.lost`.
        can_repeat: On the main node, whether its loop could still repeat that step.
        owes_samples: On the main node, whether this round lacks some that were lost in earlier steps.
        speed: See `Member`. None keeps the previous value.
        sums: Further values of its loop, which are added up over its workers.
        notes: Values of its loop that cannot be added up. Those of its workers follow each other.
        local_position: How far it has read its own data, if it has any; see `Member.data_id`.
        is_delayed: Whether it begins its next step without waiting for the commit.
        counts_microbatches: See `JobSpec`. A loop shows only in its first step that it does not. None keeps the value.
        can_look_ahead: See `Member`. None keeps the value.
        has_skipped: Whether the script has skipped the batch on any of its workers.
        has_omitted_update: Whether the script has left out a committed update since the weights were last compared.
        has_overflow: Whether its float16 gradients have overflowed, so that all members skip the step.
        data_checksum: Its latest step, and a checksum of the global batch that its script's loader gave for it.
        learning_rates: For each optimizer whose rate its script sets, its last local step, its index and that rate.
        clipping: The limits at which its script clips in every local step, or None if they are unknown or vary.
        optimizer_options: On the main node of a user's loop, its step, and its learning rates and the like as JSON.
        update_norm: The norm of its own contribution, or None if it had none.
        is_result_finite: Whether the result of the exchange was finite.
        replica: Its weights before the round is applied. None if there is nothing to compare.
        value: Its argument of `ElasticNode.all_gather`.
        audit: Its argument of `ElasticNode.end_audit`.
    """

    samples: NonNegativeInt = 0
    compute_seconds: float = 0.0
    loss_sum: float = 0.0
    loss_denominator: float = 0.0
    losses: tuple[tuple[PositiveInt, float, PositiveFloat], ...] = ()
    job_samples: NonNegativeInt = 0
    made_up_samples: NonNegativeInt = 0
    share: SharePiece | None = None
    can_repeat: bool = False
    owes_samples: bool = False
    speed: PositiveFloat | None = None
    sums: dict[str, float] = {}
    notes: tuple[JsonValue, ...] = ()
    local_position: NonNegativeInt | None = None
    is_delayed: bool = False
    counts_microbatches: bool | None = None
    can_look_ahead: bool | None = None
    has_skipped: bool = False
    has_omitted_update: bool = False
    has_overflow: bool = False
    data_checksum: tuple[int, int] | None = None
    learning_rates: tuple[tuple[NonNegativeInt, NonNegativeInt, float], ...] = ()
    clipping: str | None = None
    optimizer_options: tuple[NonNegativeInt, str] | None = None
    update_norm: float | None = None
    is_result_finite: bool = True
    replica: ReplicaSummary | None = None
    value: JsonValue = None
    audit: AuditReport | None = None

    @property
    def is_finite(self) -> bool:
        """Whether its own contribution was finite."""
        return self.update_norm is None or math.isfinite(self.update_norm)


class LinkRate(Message):
    """The bytes per second that a link carries in each direction at once, and the seconds of a round trip."""

    bytes_per_second: Annotated[float, Field(ge=1, allow_inf_nan=False)]
    round_trip: Annotated[float, Field(ge=0, allow_inf_nan=False)]


class Member(Message):
    """A node: one launch, with one or more workers.

    Attributes:
        id: Unique to the launch.
        name, device: Labels for the user.
        shards: The shard of the model that each of its workers holds.
        speed: Samples per second of compute, or None until it is measured.
        free_memory: The bytes of host memory that each of its workers could still allocate when it began.
        can_look_ahead: False until the loop's optimizers have taken a provisional step within its device's memory.
        max_share: The most samples of a global batch that it can take, if there is a limit.
        max_microbatch: The most samples that one of its workers can compute at once, if there is a limit.
        min_share, local_samples, needs_share: See `Capacity`.
        data_id: Identifies its own data, also in a later launch. The job keeps its position under this name.
        needs_final_model: False if `geartrain join` has started it, and will discard its results.
        prefetch_steps: For how many steps its loader reads ahead, and so needs to know its share in advance.
        start, stop: Its range of the batch of the record's step. If that is empty, it only follows the exchanges.
        timed_steps: The steps in which it has had a share since it last joined.
        strikes: The number of consecutive rounds in which its contribution was rejected.
        is_muted: Whether it must give its contribution to this round a weight of zero.
        link: Its link to the main node, which `auto` measures when it joins.
        recent_rate: The bytes per second at which the main node's long messages have lately reached it. Only
            `JobAdapter.review` gets it.
        finding: What its tests before it joined allow, if it has run any.
        tested_speed: Its `speed` in those tests, which is too rough for a share.
        is_verified: False while it must pass an audit before it gets a share.
    """

    id: Identifier
    name: str
    device: str = ""
    shards: Annotated[tuple[NonNegativeInt, ...], Field(min_length=1)] = (0,)
    speed: float | None = None
    free_memory: NonNegativeInt | None = None
    can_look_ahead: bool = True
    max_share: NonNegativeInt | None = None
    max_microbatch: PositiveInt | None = None
    min_share: PositiveInt = 1
    local_samples: PositiveInt | None = None
    needs_share: bool = False
    data_id: str | None = None
    needs_final_model: bool = True
    prefetch_steps: NonNegativeInt = 0
    start: NonNegativeInt = 0
    stop: NonNegativeInt = 0
    timed_steps: NonNegativeInt = 0
    strikes: NonNegativeInt = 0
    is_muted: bool = False
    link: LinkRate | None = None
    recent_rate: PositiveFloat | None = None
    finding: Sharing | None = None
    tested_speed: PositiveFloat | None = None
    is_verified: bool = True

    @property
    def share(self) -> range:
        """Its positions in the global batch of the record's step."""
        return range(self.start, self.stop)


class SharePlan(Message):
    """How the members divide each step. It stays as it is when one is lost, so all agree on where its samples are.

    Attributes:
        node_ids: In the order of their ranges. That of a node which is no longer a member is empty.
        turns: The sizes of those ranges, for a cycle of steps. A node has samples in all of them or in none.
        weights: The proportions in which the nodes take a step's tokens. Empty if its samples must keep their order.
        allows_odd_parts: See `Sharing`.
        is_whole: Whether the ranges consist of whole micro-batches, which no worker may then divide.
    """

    node_ids: tuple[str, ...] = ()
    turns: Annotated[tuple[tuple[NonNegativeInt, ...], ...], Field(min_length=1)] = ((),)
    weights: tuple[float, ...] = ()
    allows_odd_parts: bool = False
    is_whole: bool = False

    def stops(self, step: int) -> tuple[int, ...]:
        """Return where each range ends in the batch of `step`."""
        return tuple(itertools.accumulate(self.turns[step % len(self.turns)]))

    def share(self, node_id: str, step: int) -> range:
        """Return a node's positions in the batch of `step`."""
        if node_id not in self.node_ids:
            return range(0)
        index = self.node_ids.index(node_id)
        return range(*(0, *self.stops(step))[index : index + 2])

    def sizes(self, node_id: str) -> list[int]:
        """Return a node's number of samples in each step of the cycle."""
        return [len(self.share(node_id, step)) for step in range(len(self.turns))]

    def without(self, node_id: str) -> SharePlan:
        """Return the plan in which nobody has that node's ranges."""
        return self.replace(node_ids=tuple("" if each == node_id else each for each in self.node_ids))


class Event(Message):
    """A change in the job. Events are numbered from 1, and `time` is the Unix time on the main node."""

    number: PositiveInt
    kind: EventKind
    node_id: str
    name: str
    step: NonNegativeInt
    time: float
    detail: str = ""
    device: str = ""

    def __str__(self) -> str:
        text = describe_event(self.name, self.kind, self.step)
        return f"{text}: {self.detail}" if self.detail else text


def describe_event(name: str, kind: str, step: int) -> str:
    """Return an event of the node `name` as text, as in "laptop failed after step 40"."""
    verbs = {
        "evicted": "was evicted",
        "repaired": "is being repaired",
        "rejected": "had its update rejected",
        "refused": "could not join",
        "late": "was late",
        "postponed": "waits on standby",
        "unshareable": "cannot help",
    }
    return f"{name} {verbs.get(kind, kind)} after step {step}"


class JobPhase(StrEnum):
    """What the main node is doing."""

    STARTING = "starting"  # it listens for another main node
    WAITING = "waiting"  # the job has fewer than its minimum number of nodes
    TRAINING = "training"
    FINISHED = "finished"  # the committed state is the final model
    STOPPED = "stopped"  # it has left before the end


class JobRecord(Message):
    """An elastic job, from one start of its main node on. Only that node changes it.

    Attributes:
        main_id, start_time: The ID of the main node, and the Unix time at which it began.
        revision: Counts the changes of the record.
        round_id: Names the one round that may be committed next.
        state_id: Names the last committed state, by the round that produced it. `num_commits` counts those rounds.
        step: The steps that are complete once that commit is applied, and so the position in the data. The members'
            shares apply from this step on.
        is_delayed: Whether members may have begun that step before they learn of the commit, as with look-ahead.
        plan: Gives their shares of each step.
        next_plan, next_shares_step: Its successor, if there is one, and the step from which that applies.
        exchange_change: The latest change of the strategy, which may lie ahead.
        imbalanced_since: The step since which other shares would have been clearly faster, if they would.
        sharing: What all tests so far allow. The shares follow it.
        audit_step: The next step in which the members are audited, if one is planned.
        pause_step: The step before which the members wait, such as for joining nodes, if they must.
        end_step: The steps after which the main node has begun to end the job, if it has.
        members: The nodes that take part in the round. The main node is the first.
        joining: The nodes for which the members pause, so that they can download the state.
        standby: Why a node must wait outside the job for now, by its ID. A member first completes its step.
        evicted: Why a node must leave for good, by its ID.
        reports: The acknowledgements of the last commit, by node ID.
        is_repeated: Whether that commit is void, so that the members repeat its step with their new shares.
        lost: What it lacks otherwise. The main node adds these samples to a later step, on top of its own weight.
        local_positions: The last committed `Report.local_position` of each `Member.data_id`.
        waiting_for: The names of the nodes for which the main node has been waiting unusually long, if any.
        checkpoint_step: The step of the main node's newest checkpoint.
        failure: Why all nodes must stop, if they must.
        time: The Unix time of the last commit.
        step_seconds, throughput: Wall time per step and samples per second, smoothed over the recent commits.
        loss: The mean loss of the last commit that had samples.
        samples, dropped_samples: The samples that were committed so far, and those that nobody will make up for.
            With a delay, the second may be off by a few steps for one round, and so be negative.
        events: The most recent ones, oldest first.
    """

    main_id: Identifier
    start_time: float = 0.0
    revision: NonNegativeInt = 0
    phase: JobPhase = JobPhase.STARTING
    spec: JobSpec
    round_id: Identifier
    state_id: Identifier
    num_commits: NonNegativeInt = 0
    step: NonNegativeInt = 0
    is_delayed: bool = False
    plan: SharePlan = SharePlan()
    next_plan: SharePlan | None = None
    next_shares_step: NonNegativeInt | None = None
    exchange_change: ExchangeChange | None = None
    imbalanced_since: NonNegativeInt | None = None
    sharing: Sharing = Sharing()
    audit_step: NonNegativeInt | None = None
    pause_step: NonNegativeInt | None = None
    end_step: NonNegativeInt | None = None
    members: Annotated[tuple[Member, ...], Field(min_length=1)]
    joining: tuple[Member, ...] = ()
    standby: dict[str, StandbyReason] = {}
    evicted: dict[str, str] = {}
    reports: dict[str, Report] = {}
    is_repeated: bool = False
    lost: tuple[SharePiece, ...] = ()
    local_positions: dict[str, NonNegativeInt] = {}
    waiting_for: str | None = None
    checkpoint_step: NonNegativeInt | None = None
    failure: str | None = None
    time: float = 0.0
    step_seconds: float | None = None
    throughput: float | None = None
    loss: float | None = None
    samples: NonNegativeInt = 0
    dropped_samples: int = 0
    events: tuple[Event, ...] = ()

    @property
    def main(self) -> Member:
        """The main node."""
        return self.members[0]

    @property
    def main_report(self) -> Report:
        """What the main node has reported in the last commit."""
        return self.reports[self.main_id]

    @property
    def is_finished(self) -> bool:
        """Whether the committed state is the final model."""
        return self.phase is JobPhase.FINISHED

    @property
    def has_ended(self) -> bool:
        """Whether the main node has finished the job, or has left it."""
        return self.phase in (JobPhase.FINISHED, JobPhase.STOPPED)

    @property
    def are_shares_whole(self) -> bool:
        """See `SharePlan.is_whole`."""
        return self.plan.is_whole

    @property
    def open_step(self) -> int:
        """The first step that no member can have begun before the last commit. Decisions apply from there on."""
        return self.step + self.is_delayed

    @property
    def is_update_skipped(self) -> bool:
        """Whether no member applies the result of the last commit."""
        has_overflow = any(report.has_overflow for report in self.reports.values())
        return self.main_report.has_skipped or has_overflow or self.is_repeated

    @property
    def delivered_fraction(self) -> float:
        """The part of its global batch that the last commit has. Its mean must count only that much."""
        return 1 - sum(len(piece.positions) for piece in self.lost) / (self.spec.batch or 1)

    def at_step(self, step: int) -> JobRecord:
        """Return the record with the shares and the strategy of `step`, which may be the planned ones."""
        change = self.exchange_change
        if change is not None and step >= change.step and self.spec.strategy != change.strategy:
            spec = self.spec.replace(strategy=change.strategy, repeats_steps=change.repeats_steps)
            return self.replace(spec=spec).at_step(step)
        record = self
        if self.next_shares_step is not None and step >= self.next_shares_step:
            record = self.replace(plan=self.next_plan, next_plan=None, next_shares_step=None)
        elif len(self.plan.turns) == 1:
            return self
        members = []
        for member in self.members:
            share = record.plan.share(member.id, step)
            members.append(member.replace(start=share.start, stop=share.stop))
        return record.replace(members=tuple(members))

    def mean_share(self, member: Member) -> float:
        """Return a member's mean number of samples in a step, by the newest plan."""
        plan = self.next_plan or self.plan
        return sum(plan.sizes(member.id)) / len(plan.turns) if plan.node_ids else len(member.share)

    def share(self, node_id: str, step: int) -> range:
        """Return a node's positions in the global batch of `step`, as far as they are known."""
        member = self.at_step(step).member(node_id)
        return range(0) if member is None else member.share

    def member(self, node_id: str) -> Member | None:
        """Return the member with this ID, if there is one."""
        return next((member for member in self.members if member.id == node_id), None)

    def joiner(self, node_id: str) -> Member | None:
        """Return the joining node with this ID, if there is one."""
        return next((member for member in self.joining if member.id == node_id), None)

    def with_event(self, kind: EventKind, node: Member, time: float, detail: str = "") -> JobRecord:
        """Return a copy with one more event."""
        number = self.events[-1].number + 1 if self.events else 1
        event = Event(
            number=number,
            kind=kind,
            node_id=node.id,
            name=node.name,
            step=self.step,
            time=time,
            detail=detail,
            device=node.device,
        )
        evicted = self.evicted
        if kind == "evicted":
            evicted = dict([*evicted.items(), (node.id, detail)][-_MAX_EVICTED:])
        return self.replace(events=(*self.events, event)[-_MAX_EVENTS:], evicted=evicted)

    def without(self, node_id: str) -> JobRecord:
        """Return a copy in which a node is neither a member nor joining. The others keep their shares."""
        return self.replace(
            members=tuple(member for member in self.members if member.id != node_id),
            joining=tuple(member for member in self.joining if member.id != node_id),
            plan=self.plan.without(node_id),
            next_plan=self.next_plan and self.next_plan.without(node_id),
        )
