"""What a running `auto` job measures and remembers, and how it chooses its exchange from that."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean

from pydantic import BaseModel
from torch import nn

from geartrain.auto import rule
from geartrain.auto.choice import choose
from geartrain.auto.drift_deadline import DriftDeadline
from geartrain.auto.hardware import Hardware, describe_link, untraced_workload, with_step_times
from geartrain.auto.job import AutoJob
from geartrain.auto.links import MeasuredLink, slowest_link
from geartrain.common.job_record import JobRecord
from geartrain.common.units import format_time
from geartrain.core.adaptation import StrategyChange
from geartrain.core.results.forecast import Forecast
from geartrain.core.strategy import Strategy
from geartrain.simulator.compute.models import Roofline
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.local.local_sgd import LocalSGD

MIN_REVIEW_STEPS = 16

# These are chosen, not measured.
_SIMILAR_PERIOD_RATIO = 1.5
_LONE_OVERHEAD = 0.03
_MAX_LONE_PERIOD = 64
_RETURN_SECONDS = 300.0  # long enough for a reboot

PAYBACK = 10
"""A measurement or a change needs this many times its own duration of training to be worth it."""

TRAINING_PER_RETRY = 100
"""Looking for a faster link, or trying a standby node again, may take one part in this many of the time."""

MODELS_PER_CHANGE = 4
"""About how many times the model's bytes cross a link when the exchange changes, or when a node joins."""


@dataclass(frozen=True, kw_only=True)
class AdaptationLimits:
    """What `auto` may change in a run. It is equal on all workers.

    Attributes:
        exact, steps, allows_local_steps: See `AutoJob`.
        has_own_data: Whether the nodes may read their own data, instead of samples from one shared order.
        has_local_data: Whether that data cannot be read by any other node.
        allows_gradients: Whether the layout can exchange gradients between its replicas.
    """

    exact: bool = False
    steps: int | None = None
    allows_local_steps: bool = True
    has_own_data: bool = False
    has_local_data: bool = False
    allows_gradients: bool = True


class ReviewState(BaseModel):
    """What the reviews remember. It is equal on all workers, and part of checkpoints and of what a new node receives.

    Attributes:
        step, last_review, next_review, last_change: Numbers of completed steps.
        members: The workers or, in an elastic job, the nodes of the last round.
        has_new_members: Whether they have changed since the last choice.
        has_drifted: Whether local steps are ruled out from now on.
        awaits_timing: Whether the exchange has changed without a prediction, so that `forecast` is out of date.
        expected_seconds: The step time for which the exchange was chosen, or None until it has been measured.
        links, lone_seconds: By node, its last measured link, and its step time when it trained alone.
        probe_seconds, seconds_since_probe: How long the last measurement of links took, and the training since then.
        slow_reviews: For how many reviews in a row the job has been slower than its best node.
        former_standby: The nodes that a review has put on standby before.
        forecast: The latest figures for the current exchange. No decision depends on them.
        announced_members: The members for which such figures were last printed.
    """

    step: int = 0
    last_review: int = 0
    next_review: int = MIN_REVIEW_STEPS
    last_change: int = 0
    members: list[str] = []
    has_new_members: bool = False
    has_drifted: bool = False
    awaits_timing: bool = False
    expected_seconds: float | None = None
    links: dict[str, MeasuredLink] = {}
    lone_seconds: dict[str, float] = {}
    probe_seconds: float = 1.0
    seconds_since_probe: float = 0.0
    slow_reviews: int = 0
    former_standby: list[str] = []
    changes: list[StrategyChange] = []
    forecast: Forecast | None = None
    announced_members: list[str] = []


class WorkerObservation(BaseModel):
    """What one worker has seen since the last review.

    Attributes:
        compute, wait: Seconds per step outside and inside the exchange, or None if no step was timed.
        drift: See `DriftMonitor`.
        model_bytes: The size of the weights that it exchanges.
        memory: Bytes of its device for the weights, their gradients and moments, and the exchange.
    """

    node: str
    compute: float | None
    wait: float | None
    drift: float | None
    model_bytes: int
    memory: int
    has_gpu: bool


class Proposal(BaseModel):
    """The result of choosing again, which one worker sends to all.

    Attributes:
        step_seconds: The predicted step time.
        standby: The nodes without which the job is faster.
        links, probe_seconds: See `ReviewState`.
    """

    exchange: str
    reason: str
    step_seconds: float
    standby: list[str] = []
    links: dict[str, MeasuredLink] = {}
    probe_seconds: float = 0.0


@dataclass(frozen=True, kw_only=True)
class Review:
    """The observations of all members, and what the record of an elastic job says about them.

    Attributes:
        replica_size: The workers that together hold one model.
        batch, speeds: If shares follow speed, the global batch size and the samples per second of each node.
        allows_standby: Whether the main node could take the whole batch.
    """

    observations: Sequence[WorkerObservation]
    replica_size: int
    batch: int | None = None
    speeds: Mapping[str, float] | None = None
    allows_standby: bool = False

    def with_record(self, record: JobRecord) -> Review:
        """Add what the commit that gathered the observations says about the shares."""
        batch = record.spec.batch
        # The reports, unlike the members, are the same in all revisions of the record until the next commit.
        reports = [record.reports[node] for node in self.nodes]
        measured = [report.speed for report in reports if report.speed]
        if batch is None or not measured or any(member.local_samples for member in record.members):
            return self
        speeds = {node: report.speed or min(measured) for node, report in zip(self.nodes, reports, strict=True)}
        max_share = record.reports[record.main_id].max_share or batch
        return replace(self, batch=batch, speeds=speeds, allows_standby=max_share >= batch)

    @property
    def nodes(self) -> list[str]:
        return list(dict.fromkeys(each.node for each in self.observations))

    @property
    def num_replicas(self) -> int:
        return len(self.observations) // self.replica_size

    @property
    def drift(self) -> float:
        return fmean([each.drift for each in self.observations if each.drift is not None] or [0.0])

    @property
    def compute(self) -> float:
        """The slowest worker's seconds per step, or 0 if none has timed a step."""
        return max((each.compute or 0.0 for each in self.observations), default=0.0)

    @property
    def wait(self) -> float:
        """The seconds per step that the exchange adds. All but the last worker also wait for that one."""
        return min((each.wait for each in self.observations if each.wait is not None), default=0.0)

    @property
    def step_seconds(self) -> float:
        return self.compute + self.wait

    def round_seconds(self, exchange: Strategy) -> float:
        """Return the wait for one round of `exchange`, under which the steps were timed."""
        if isinstance(exchange, LocalSGD):
            return self.wait * exchange.period / exchange.fragments
        return self.wait

    def fastest_node(self, lone_seconds: Mapping[str, float]) -> tuple[str, float]:
        """Return the node that would be fastest alone, and its step time."""
        return min(self.seconds_alone(lone_seconds).items(), key=lambda item: item[1])

    def seconds_alone(self, lone_seconds: Mapping[str, float]) -> dict[str, float]:
        """Return the step time that each node would have alone. In an elastic job, the main node is the first."""
        seconds = {}
        if self.batch is None or self.speeds is None:  # assume that all workers have equal shares
            for node in self.nodes:
                computes = [each.compute or self.compute for each in self.observations if each.node == node]
                seconds[node] = max(computes) * len(self.observations) / len(computes)
            return seconds
        for node, speed in self.speeds.items():
            # A speed that was measured on a small share underestimates a node with a fixed cost per step.
            estimate = min(self.batch / speed, lone_seconds.get(node, math.inf))
            seconds[node] = max(estimate, *(each.compute or 0.0 for each in self.observations if each.node == node))
        return seconds


def propose(
    review: Review,
    links: Mapping[str, MeasuredLink],
    model: nn.Module,
    limits: AdaptationLimits,
    drift_deadline: DriftDeadline | None = None,
) -> Proposal:
    """Choose the exchange and the nodes of an elastic job again. `model` is what one worker holds."""
    replicas = review.observations[:: review.replica_size]
    names = list(dict.fromkeys(replica.node for replica in replicas))
    nodes = tuple(names.index(replica.node) for replica in replicas)
    batch = max(review.batch or 0, len(nodes))
    samples = batch / len(nodes)
    step_times = [review.compute] * len(nodes)
    if review.speeds is not None:
        step_times = [samples * nodes.count(node) / review.speeds[names[node]] for node in nodes]
    hardware = Hardware(
        nodes=nodes,
        step_times=tuple(step_times),
        samples=samples,
        memory=min(replica.memory for replica in replicas),
        has_gpus=all(replica.has_gpu for replica in replicas),
        links=tuple(links[name] for name in names),
        is_elastic=True,
    )
    workload = untraced_workload(model, hardware.device, min(step_times) / samples)
    cluster = hardware.cluster().model_copy(update={"batch_split": "equal" if review.speeds is None else "speed"})
    compute_model = Roofline()
    job = AutoJob(
        workload=workload,
        placement=with_step_times(cluster, hardware, workload, compute_model),
        batch=batch,
        compute_model=compute_model,
        steps=limits.steps,
        exact=limits.exact,
        is_elastic=True,
        fixed_layout=DDP(),
        keeps_all_nodes=not review.allows_standby,
        allows_local_steps=limits.allows_local_steps,
        drift_deadline=drift_deadline,
    )
    choice = choose(job)
    if choice.active_ranks is not None and 0 not in choice.active_ranks:  # the main node takes part in every round
        choice = choose(replace(job, keeps_all_nodes=True))
    assert choice.forecast is not None, "`choose` predicts"
    active = {names[nodes[rank]] for rank in choice.active_ranks or job.all_ranks}
    reason = (
        f"a step took {format_time(review.step_seconds)} on {len(names)} nodes with "
        f"{describe_link(slowest_link(hardware.links))}, and could take {format_time(choice.forecast.step_time)}"
    )
    standby = [name for name in names if name not in active]
    return Proposal(
        exchange=str(choice.strategy), reason=reason, step_seconds=choice.forecast.step_time, standby=standby
    )


def exchange_for_lone_node(review: Review, current: Strategy, limits: AdaptationLimits) -> Strategy:
    """Return the exchange of an elastic job that has one node.

    Each round costs some bookkeeping. A single replica can save most of them with local steps, which then are
    those of `ddp`.
    """
    if review.num_replicas > 1 or limits.exact or not limits.allows_local_steps:
        return DDP()
    is_fast_enough = review.step_seconds <= rule.TOLERANCE * review.compute
    if is_fast_enough and current in (DDP(), LocalSGD(period=current.steps_per_period)):
        return current
    round_seconds = review.round_seconds(current)
    if review.compute + round_seconds <= rule.TOLERANCE * review.compute:
        return DDP()
    return LocalSGD(period=min(_MAX_LONE_PERIOD, math.ceil(round_seconds / (_LONE_OVERHEAD * review.compute))))


def standby_steps(trial_steps: float, remaining_steps: float, *, is_confirmed: bool) -> int:
    """Return the steps after which a standby node of an elastic job is tried again.

    Args:
        trial_steps: The time that trying it costs the job, in steps.
        remaining_steps: Infinite if the length of the job is not known.
        is_confirmed: Whether it has been on standby before. A single measurement may be noise, so it is repeated soon.
    """
    steps = math.ceil(trial_steps * (TRAINING_PER_RETRY if is_confirmed else PAYBACK))
    if 2 * steps > remaining_steps:  # the rest of the job would not pay for the trial
        return math.ceil(remaining_steps)
    return steps


def keeps_stream_for_lost_node(review: Review, current: Strategy, record: JobRecord) -> bool:
    """Return whether a lone node keeps its streaming local SGD for now, because another node may return soon.

    After a change, that node's return would pause the job, take a few uncompressed steps, and need a second change.
    """
    is_stream = isinstance(current, LocalSGD) and current.delay > 0
    if not is_stream or review.step_seconds > rule.TOLERANCE * review.compute:
        return False
    departures = [event for event in record.events if event.kind in ("failed", "left")]
    return any(record.time - event.time < _RETURN_SECONDS for event in departures)


def is_faster_with_standby(proposal: Proposal, review: Review, current: Strategy) -> bool:
    """Return whether the job is predicted to gain from the proposal's standby, compared with its measured steps.

    A new choice prefers fewer nodes unless more are clearly faster. That is no reason to slow down a running job.
    """
    factor = rule.step_factor(current, replicas=review.num_replicas)
    return proposal.step_seconds < factor * review.step_seconds


def is_similar(first: Strategy, second: Strategy) -> bool:
    """Return whether two exchanges differ too little for a change to be worth its cost."""
    if isinstance(first, DDP) and isinstance(second, DDP):
        return replace(first, bucket_size=second.bucket_size) == second
    if isinstance(first, LocalSGD) and isinstance(second, LocalSGD):
        shorter, longer = sorted([first.period, second.period])
        return first.codec == second.codec and longer < _SIMILAR_PERIOD_RATIO * shorter
    return False
