"""The record of an elastic job: the one value on the server that all nodes agree on. It needs no PyTorch."""

from __future__ import annotations

import math
from typing import Annotated, Any, Literal, Self

from pydantic import BaseModel, ConfigDict, Field, JsonValue, NonNegativeInt, PositiveFloat, PositiveInt

from geartrain.common.recipe import Recipe

# The record is written in every round, so its lists are bounded.
_MAX_BRANCHES = 64
_MAX_EVENTS = 16
_MAX_EVICTED = 64

Identifier = Annotated[str, Field(pattern=r"^[A-Za-z0-9-]{1,64}$")]
EventKind = Literal["joined", "left", "failed", "evicted", "repaired", "rejected", "restored", "rolled back"]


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
    """What a job trains. The node that creates the job defines it, and a node that differs is refused.

    Attributes:
        name: A label for the user, which is not compared.
        strategy: The current strategy.
        chooser: "auto" with its options, if that chooses and changes the strategy. It is then compared instead of
            `strategy` and `repeats_steps`.
        recipe: A description or checksum of each thing that must be equal on all nodes, by its name.
        batch: The global batch size, or None if each node loads its own batches.
        microbatch: If the loss couples its samples, the size of which shares are multiples. It is not compared.
        loader_batch: The batch size of a script's loader, of which a step may accumulate several.
        steps: The length of the job, or None if only the loop knows it.
        steps_per_epoch: For showing progress, if it is known. It is not compared.
        repeats_steps: Whether the loop repeats a step with new shares after a failure; see `RepeatStep`.
    """

    name: str = ""
    strategy: str
    chooser: str | None = None
    recipe: Recipe = {}
    batch: PositiveInt | None = None
    microbatch: PositiveInt | None = None
    loader_batch: PositiveInt | None = None
    steps: NonNegativeInt | None = None
    steps_per_epoch: float | None = None
    repeats_steps: bool = False


class State(Message):
    """Identifies the shared training state after a commit, and its ancestry.

    History can fork only where the job continues without a node, which may have seen a commit that the store has lost.
    A new branch begins at each such point, so the list of branches describes all ancestors.

    Attributes:
        id: The ID of the round that produced it. For the initial state, a checksum of the weights.
        index: The number of its ancestors.
        branches: The ID and the index of the first state of each branch that leads here, oldest first.
    """

    id: Identifier
    index: NonNegativeInt = 0
    branches: tuple[tuple[Identifier, NonNegativeInt], ...] = ()

    def child(self, state_id: str, *, starts_branch: bool) -> State:
        """Return the state that follows this one."""
        branches = self.branches
        if starts_branch or not branches:
            branches = (*branches, (state_id, self.index + 1))
        return State(id=state_id, index=self.index + 1, branches=branches[-_MAX_BRANCHES:])

    def common_index(self, other: State) -> int:
        """Return the index of the newest state in the histories of both, which must belong to the same job."""
        own_ends = self._branch_ends()
        other_ends = other._branch_ends()
        shared = [min(end, other_ends[branch]) for branch, end in own_ends.items() if branch in other_ends]
        if shared:
            return max(shared)
        older, newer = sorted([self, other], key=lambda state: state.index)
        if newer.branches and older.index < newer.branches[0][1]:  # from before the oldest branch that is still listed
            return older.index
        return 0

    def descends_from(self, other: State) -> bool:
        """Return whether `other` is an earlier state in the history of this one."""
        return other.index < self.index and self.common_index(other) == other.index

    def _branch_ends(self) -> dict[str, int]:
        ends = {}
        end = self.index
        for branch, first in reversed(self.branches):
            ends[branch] = end
            end = first - 1
        return ends


class ReplicaSummary(Message):
    """Random projections of the weights that should be equal on all nodes; see `training.projection.Projection`."""

    projections: Annotated[tuple[float, ...], Field(min_length=1)]
    norm: float
    epsilon: float


class LearningRates(Message):
    """The learning rates that a user's loop has set in some steps of a round.

    Attributes:
        values: The index of the step, that of the optimizer, and its mean over the parameter groups.
        max_lag: The steps that this node has skipped, which the schedule may not have counted. None if its optimizer
            adapts the learning rate.
        mismatch: Describes a learning rate of the most senior node that no skipped step explains.
    """

    values: tuple[tuple[NonNegativeInt, NonNegativeInt, float], ...] = ()
    max_lag: NonNegativeInt | None = 0
    mismatch: str | None = None

    @property
    def may_differ(self) -> bool:
        """Whether the same script could give other values in the same steps on another node."""
        return self.max_lag != 0

    def difference_from(self, other: LearningRates, name: str) -> str | None:
        """Describe the first difference from the node `name`, in the steps that both have."""
        expected = {(step, index): rate for step, index, rate in other.values}
        for step, index, rate in self.values:
            other_rate = expected.get((step, index), rate)
            if not is_same_learning_rate(rate, other_rate):
                return f"its learning rate in step {step + 1} was {rate:.6g}, but {other_rate:.6g} on {name}"
        return None


def is_same_learning_rate(one: float, other: float) -> bool:
    """Return whether two learning rates are equal, given that a node may compute its own in float32."""
    return math.isclose(one, other, rel_tol=1e-3, abs_tol=1e-8)


class Report(Message):
    """What a node tells the others when it acknowledges a round.

    Attributes:
        samples, compute_seconds: What it has processed since the last commit, and the time for that without waiting.
        loss_sum, loss_denominator: Their quotient is its mean loss over those samples.
        losses: The number of completed steps, the loss sum and the denominator, for some or all of those steps.
        job_samples: The samples in the global batches of those steps, or 0 if it does not know them.
        speed: See `Member`. None keeps the previous value.
        max_share: The most samples of a global batch that it can take, if there is a limit.
        wants_standby: Whether it asks to get no share, as long as the others can take the whole batch.
        has_overflow: Whether its float16 gradients have overflowed, so that all members skip the step.
        data_checksum: Its latest step, and a checksum of the global batch that its script's loader gave for it.
        learning_rates: Those of its local steps, if no scheduler in the recipe sets them.
        clipping: The limits at which its script clips in every local step, or None if they are unknown or vary.
        update_norm: The norm of its own contribution, or None if it had none.
        is_result_finite: Whether the result of the exchange was finite.
        replica: Its weights before the round is applied. None if there is nothing to compare.
        value: Its argument of `ElasticNode.all_gather`.
        new_strategy: Its arguments of `ElasticNode.change_strategy`.
    """

    samples: NonNegativeInt = 0
    compute_seconds: float = 0.0
    loss_sum: float = 0.0
    loss_denominator: float = 0.0
    losses: tuple[tuple[PositiveInt, float, PositiveFloat], ...] = ()
    job_samples: NonNegativeInt = 0
    speed: PositiveFloat | None = None
    max_share: NonNegativeInt | None = None
    wants_standby: bool = False
    has_overflow: bool = False
    data_checksum: tuple[int, int] | None = None
    learning_rates: LearningRates = LearningRates()
    clipping: str | None = None
    update_norm: float | None = None
    is_result_finite: bool = True
    replica: ReplicaSummary | None = None
    value: JsonValue = None
    new_strategy: tuple[str, bool] | None = None

    @property
    def is_finite(self) -> bool:
        """Whether its own contribution was finite."""
        return self.update_norm is None or math.isfinite(self.update_norm)


class Member(Message):
    """A node: one launch, with one or more workers.

    Attributes:
        id: Unique to the launch.
        name, device: Labels for the user.
        shards: The shard of the model that each of its workers holds.
        speed: Samples per second of compute, or None until it is measured.
        max_share, wants_standby: See `Report`.
        min_share, local_samples: See `Capacity`.
        start, stop: Its range of each global batch. If that is empty, it only follows the exchanges.
        strikes: The number of consecutive rounds in which its contribution was rejected.
        is_muted: Whether it must give its contribution to this round a weight of zero.
        needs_repair: Whether it must download the state although it has seen every commit.
    """

    id: Identifier
    name: str
    device: str = ""
    shards: Annotated[tuple[NonNegativeInt, ...], Field(min_length=1)] = (0,)
    speed: float | None = None
    max_share: NonNegativeInt | None = None
    wants_standby: bool = False
    min_share: PositiveInt = 1
    local_samples: PositiveInt | None = None
    start: NonNegativeInt = 0
    stop: NonNegativeInt = 0
    strikes: NonNegativeInt = 0
    is_muted: bool = False
    needs_repair: bool = False


class Event(Message):
    """A change in the job. Events are numbered from 1, and `time` is the Unix time on the node that wrote it."""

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
        "restored": "restored the job's record",
        "rolled back": "rolled the job back",
    }
    return f"{name} {verbs.get(kind, kind)} after step {step}"


class JobRecord(Message):
    """An elastic job. It changes only by compare-and-set.

    Attributes:
        server_id: A checksum of the public part of the invite, which outlives the server's store.
        predecessors: The jobs whose records this one has replaced. None of them is ever restored over it.
        round_id: Names the one round that may be committed on top of this record. Every write draws a new one.
        origin: The ID of the state from which the job began.
        state: The last committed state.
        starts_branch: Whether the next commit begins a new branch; see `State`.
        step: The steps that are complete once that commit is applied, and so the position in the data. The members'
            shares apply from this step on.
        members: The nodes that take part in the round, in order of seniority.
        joining: The nodes for which the members pause before their next step, to send them the state.
        reports: The acknowledgements of the last commit, by node ID.
        evicted: The IDs of the evicted nodes. A fault may predate its detection, so all their checkpoints are suspect.
        checkpoint_step: The step of the newest checkpoint that any node has reported.
        is_finished: Whether `state` is the final model.
        finished_nodes: The nodes that have left with the final model.
        failure: Why all members must save and stop, if they must.
        time: The Unix time of the last commit.
        step_seconds, throughput: Wall time per step and samples per second, smoothed over the recent commits.
        loss: The mean loss of the last commit that had samples.
        samples, dropped_samples: The samples that were committed so far, and those that were lost or rejected.
            With a delay, the second may be off by a few steps for one round, and so be negative.
        events: The most recent ones, oldest first.
    """

    job_id: Identifier
    server_id: str = ""
    predecessors: tuple[Identifier, ...] = ()
    spec: JobSpec
    round_id: Identifier
    origin: Identifier
    state: State
    starts_branch: bool = False
    step: NonNegativeInt = 0
    members: tuple[Member, ...] = ()
    joining: tuple[Member, ...] = ()
    reports: dict[str, Report] = {}
    evicted: tuple[Identifier, ...] = ()
    checkpoint_step: NonNegativeInt | None = None
    is_finished: bool = False
    finished_nodes: tuple[Member, ...] = ()
    failure: str | None = None
    time: float = 0.0
    step_seconds: float | None = None
    throughput: float | None = None
    loss: float | None = None
    samples: NonNegativeInt = 0
    dropped_samples: int = 0
    events: tuple[Event, ...] = ()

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
            evicted = (*evicted, node.id)[-_MAX_EVICTED:]
        return self.replace(events=(*self.events, event)[-_MAX_EVENTS:], evicted=evicted)

    def without(self, node_id: str) -> JobRecord:
        """Return a copy in which a node is neither a member nor joining. The others keep their shares."""
        return self.replace(
            members=tuple(member for member in self.members if member.id != node_id),
            joining=tuple(member for member in self.joining if member.id != node_id),
            starts_branch=True,
        )
