"""The outcome of a comparison as a value. `ranking.py` computes it, and `verdict_text.py` renders it as text."""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from enum import StrEnum, auto
from typing import Any, Literal

from geartrain.core.trace.run_files import to_jsonable
from geartrain.reports.entries import Entry, SeedStatistics

Outcome = Literal["winner", "no winner", "not checked"]
Basis = Literal["time to target", "step time"]


@dataclass(frozen=True, kw_only=True)
class Scope:
    """What a verdict covers.

    Attributes:
        subject, cluster, engine: What the compared runs have in common.
        title: What distinguishes them from the runs of other verdicts; empty if there are none.
        workers: The number of workers of the ranked runs: the largest that allows a ranking. 0 if no run finished.
            `single` is ranked with them, on one worker.
        workers_vary: Whether runs finished with different numbers of workers.
        basis: What the runs are ranked by.
        ranked: The strategies that have a place in the ranking, the best first.
        unranked: The others, because they failed, missed the target or are `untimed`.
        untimed: The strategies that a ranking by step time omits because no whole period of theirs was timed.
        cut_short: The strategies with a run that had less time than the others, and might have come first.
    """

    subject: str
    cluster: str
    engine: str
    title: str
    workers: int
    workers_vary: bool
    basis: Basis
    ranked: tuple[str, ...]
    unranked: tuple[str, ...]
    untimed: tuple[str, ...]
    cut_short: tuple[str, ...]


@dataclass(frozen=True, kw_only=True)
class RankingScore:
    """The times of one strategy, in seconds and averaged over the seeds.

    Attributes:
        time_to_target: None unless every seed reached a target.
        is_upper_bound: Whether a first evaluation met the target, so that the true time may be shorter.
    """

    strategy: str
    workers: int
    step_time: float
    time_per_sample: float
    time_to_target: SeedStatistics | None
    is_upper_bound: bool


class StopCause(StrEnum):
    """Why a run ended before its target."""

    INTERRUPTED = auto()
    ERROR = auto()
    END_OF_SCHEDULE = auto()
    STEP_LIMIT = auto()


@dataclass(frozen=True, kw_only=True)
class Stop:
    """A run that ended after `seconds` without reaching its target. `RunSetup` describes the other fields."""

    label: str
    cause: StopCause
    seconds: float
    schedule_steps: int | None


class DoubtKind(StrEnum):
    """Why the first strategy of a ranking is not a winner. The comments name the fields of `Doubt` that are set."""

    NO_RUN_FINISHED = auto()
    NO_RUN_TIMED = auto()
    OUT_OF_MEMORY = auto()
    TIMED_ONCE = auto()
    ONE_SEED = auto()
    IDENTICAL_SEEDS = auto()
    TARGET_IN_FIRST_PERIOD = auto()
    TARGET_AT_FIRST_EVALUATION = auto()  # strategy
    WITHIN_SEED_SPREAD = auto()  # strategy
    WITHIN_TIMING_NOISE = auto()  # strategy
    UNTUNED_LEARNING_RATE = auto()  # strategy
    DIFFERENT_TRAINING_LOSS = auto()  # strategy
    HIGHER_LOSS = auto()  # strategy, loss, baseline_loss
    INTERPOLATED_LEAD = auto()  # strategy, period_end
    RESUMED = auto()  # strategy, workers
    STOPPED_RUN_MAY_WIN = auto()  # stop
    STOPPED_RUN_MAY_TIE = auto()  # stop


@dataclass(frozen=True)
class Doubt:
    """A reason not to name a winner.

    Attributes:
        strategy, workers: The runs that cause the doubt; usually a baseline that the leader has not clearly beaten.
        loss, baseline_loss: The evaluation losses of the leader and of that baseline.
        period_end: Seconds until the end of the period in which the leader reached the target.
    """

    kind: DoubtKind
    strategy: str | None = None
    workers: int | None = None
    loss: float | None = None
    baseline_loss: float | None = None
    period_end: float | None = None
    stop: Stop | None = None


@dataclass(frozen=True, kw_only=True)
class MissedTarget:
    """Why no strategy reached the target with all its seeds.

    Attributes:
        allowed_time: The seconds for which every run should have trained.
        nan_metric: The target's metric, if it is NaN in every run.
        stop: A run that had less than `allowed_time`.
        schedule_ended: Whether the learning-rate schedule is over, so that more steps would not help.
    """

    allowed_time: float
    nan_metric: str | None = None
    stop: Stop | None = None
    schedule_ended: bool = False


class LeadCause(StrEnum):
    """The quantity per step that best explains a lead in throughput. Times are in seconds."""

    STEP_TIME = auto()  # the leader's is zero
    SAMPLES = auto()
    COMPUTE = auto()
    WAIT = auto()
    BYTES_SENT = auto()
    HIDDEN_COMMUNICATION = auto()
    MESSAGES = auto()
    EXPOSED_COMMUNICATION = auto()


@dataclass(frozen=True, kw_only=True)
class Lead:
    """The leader's advantage in step time over `baseline`, the next strategy that is not tied with it.

    Attributes:
        speedup: The ratio of their throughputs.
        value, baseline_value: Their values of the quantity that `cause` names.
    """

    baseline: str
    speedup: float
    cause: LeadCause
    value: float
    baseline_value: float


class ScalingKind(StrEnum):
    """How the best distributed strategy compares with one worker."""

    FASTER = auto()
    EQUAL = auto()
    SLOWER = auto()
    UNKNOWN = auto()
    FASTER_THAN_UNTUNED = auto()  # a better setting of one worker may yet be as fast
    UNTUNED_IS_NO_FASTER = auto()  # a better setting of a strategy may yet be faster
    ONE_WORKER_OUT_OF_MEMORY = auto()
    DATA_OF_CLIENTS = auto()  # they cannot hand it to one worker


@dataclass(frozen=True)
class Scaling:
    """The comparison with one worker.

    Attributes:
        strategy: The best distributed strategy, if it is faster.
        speedup: One worker's time divided by the best distributed time. To a target, both are those at the best
            batch size and learning rate that were tried.
        is_bound: Whether a run or the tuning was cut short. `speedup` is then a lower bound if the kind is `FASTER` or
            `UNTUNED_IS_NO_FASTER`, and otherwise an upper bound.
        stop: The trial, if the answer is open because that was cut short.
        needs_budget: Whether the answer is open because the budget has ended a tuning.
        untuned: The strategy whose tuning leaves the answer open, if it is not that of one worker.
    """

    kind: ScalingKind
    strategy: str | None = None
    speedup: float | None = None
    is_bound: bool = False
    stop: Stop | None = None
    needs_budget: bool = False
    untuned: str | None = None


@dataclass(frozen=True, kw_only=True)
class TuningSummary:
    """How far a comparison has tuned a strategy, or one worker alone.

    Attributes:
        num_settings: The pairs of batch size and learning rate that were tried, including the given ones.
        is_complete: Whether the best one has beaten a lower and a higher value of both.
    """

    strategy: str
    num_settings: int
    is_complete: bool


class CaveatKind(StrEnum):
    """What limits a result. The comments name the fields of `Caveat` that are set, besides `subject`."""

    TARGET_ON_TRAINING_DATA = auto()
    UNFINISHED = auto()
    BATCH_SIZE_AT_EDGE = auto()
    LEARNING_RATE_AT_EDGE = auto()  # lr_scale
    ONLY_WARMUP_TIMED = auto()  # needed_steps
    PERIOD_NOT_TIMED = auto()  # needed_steps, period
    EXACT_WITH_OPTIONS = auto()  # exact_as
    SETTING_CUT_SHORT = auto()  # stop
    METRIC_RISES_WITH_LOSS = auto()  # metric
    RUN_WARNING = auto()  # message


@dataclass(frozen=True)
class Caveat:
    """Something to know before acting on a verdict.

    Attributes:
        subject: The strategies or the run that it applies to; empty if it applies to all.
        lr_scale: The best learning-rate scale that was tried.
        needed_steps: The steps of the warm-up and one `period`.
        exact_as: See `RunResult.exact_as`.
        message: One of `RunResult.warnings`, unchanged.
    """

    kind: CaveatKind
    subject: str = ""
    lr_scale: float | None = None
    needed_steps: int | None = None
    period: int | None = None
    exact_as: str | None = None
    stop: Stop | None = None
    metric: str | None = None
    message: str = ""


@dataclass(frozen=True)
class OutOfMemory:
    """A simulated run that would not fit in memory: its `RunSetup.description` and its `Memory.shortage`."""

    run: str
    shortage: str


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """Which strategy wins on one task or workload, cluster and engine. Print the `Comparison` to read it as text.

    Attributes:
        outcome: "winner". Or "no winner", if the best are tied, none reaches the target, or the first does not fit in
            memory. Or "not checked", if the runs cannot tell: fewer than two could be compared, they learn
            differently and had no target or only one seed, a real clock timed them only once, or a baseline was
            stopped before the first met the target.
        winner: The winning strategy, or None.
        scope: What was ranked, and by what.
        leader: The first of the ranking, whether or not it wins.
        tied: Strategies that are about as fast as the leader. By time to target, only the closest one.
        doubt: Why the leader is not a winner.
        lead: The size and the cause of its lead, in a ranking by step time.
        missed_target: Set if there is a target and no strategy reached it. The ranking is then by step time.
        needs_target: Whether the strategies learn differently, so that their step times cannot decide.
        faster_with_fewer_workers: A strategy that beats the leader with fewer workers than were ranked.
        speedup: How many times as fast as one worker the best distributed strategy is. None if one worker did not run
            or does not fit in memory, or if the runs give only a bound.
        scaling: The comparison with one worker. By step time, clients get it only if they are faster.
        tuning: What was tuned for that comparison: one worker, and then the leading strategies.
        warnings: What a reader must know before acting on the answer.
        out_of_memory: The simulated runs that would not fit in memory.
        ranking: The runs of each strategy in `scope.ranked`, at its best learning rate and batch size.
        entries: The same for all strategies and numbers of workers, in the order in which they ran.
        one_worker: One worker alone: with a target, trained at its best setting, and otherwise only timed. None if it
            did not run, does not fit or is among the `entries`.
        tuned: The best trial of each strategy that tuning has made faster, the fastest first. These count against
            one worker, but not in the ranking, where all strategies have the given settings.
    """

    outcome: Outcome
    winner: str | None
    scope: Scope
    leader: RankingScore | None
    tied: tuple[str, ...]
    doubt: Doubt | None
    lead: Lead | None
    missed_target: MissedTarget | None
    needs_target: bool
    faster_with_fewer_workers: RankingScore | None
    speedup: float | None
    scaling: Scaling | None
    tuning: tuple[TuningSummary, ...]
    warnings: tuple[Caveat, ...]
    out_of_memory: tuple[OutOfMemory, ...]
    ranking: tuple[Entry, ...] = field(compare=False, repr=False)
    entries: tuple[Entry, ...] = field(compare=False, repr=False)
    one_worker: Entry | None = field(compare=False, repr=False)
    tuned: tuple[Entry, ...] = field(compare=False, repr=False)

    @property
    def beats_one_worker(self) -> bool | None:
        """Whether the best distributed strategy is clearly faster than one worker. None if the runs cannot tell."""
        open_kinds = (ScalingKind.FASTER_THAN_UNTUNED, ScalingKind.UNTUNED_IS_NO_FASTER)
        if self.scaling is None or self.scaling.speedup is None or self.scaling.kind in open_kinds:
            return None
        return self.scaling.kind is ScalingKind.FASTER

    @property
    def trails_one_worker(self) -> bool:
        """Whether one worker was at least as fast as all others at the settings that were tried."""
        is_open = self.scaling is not None and self.scaling.kind is ScalingKind.UNTUNED_IS_NO_FASTER
        return is_open or self.beats_one_worker is False

    @property
    def trained_entries(self) -> tuple[Entry, ...]:
        """The `entries`, followed by the `tuned` ones and by `one_worker` if it was trained. Figures draw these."""
        if self.one_worker is None or not self.one_worker.runs[0].setup.has_target:
            return (*self.entries, *self.tuned)
        return (*self.entries, *self.tuned, self.one_worker)

    def as_json(self) -> dict[str, Any]:
        """Return the verdict as plain values, without the runs."""
        values = {item.name: to_jsonable(getattr(self, item.name)) for item in fields(self) if item.compare}
        return {**values, "beats_one_worker": self.beats_one_worker}
