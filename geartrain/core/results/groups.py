"""The groups of measurements in a `RunResult`: quality, timing, traffic, memory and nodes."""

from __future__ import annotations

import math
from typing import Annotated, Any, Self

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field

from geartrain.common.metric_names import loss_name
from geartrain.core.results.schemas import Count, FaultSchema, JobEventSchema, NonNegative, RankSchema, Timestamp


def _null_to_nan(value: object) -> object:
    return math.nan if value is None else value


Metric = Annotated[float, BeforeValidator(_null_to_nan)]
"""A loss or an evaluation metric. JSON has no NaN, so files hold null instead."""


class FieldGroup(BaseModel):
    """Base of `RunResult` and its groups: immutable, and without unknown fields."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    def replace(self, **values: Any) -> Self:
        """Return a copy with other values in the given fields.

        The values are not validated: a finished training must not be lost because a clock gave an implausible time.

        Raises:
            TypeError: If a name is not a field.
        """
        fields = type(self).model_fields
        for name in values:
            if name not in fields:
                raise TypeError(f"{type(self).__name__} has no field {name!r}; its fields are {', '.join(fields)}")
        return self.model_copy(update=values)

    def saved_fields(self) -> dict[str, Any]:
        """Return the fields that run.json holds, with a dictionary for each group."""
        saved = {}
        for name, value in self:
            if isinstance(value, FieldGroup):
                saved[name] = value.saved_fields()
            elif not type(self).model_fields[name].exclude:
                saved[name] = value
        return saved


class Quality(FieldGroup):
    """What the model learned. Steps are counted from 1.

    Attributes:
        losses: Training loss of the global batch, by step.
        metrics: The task's metrics on held-out data, the main one first, including the evaluation loss as "loss". They
            are from the evaluation that met the targets, or else of the final model.
        evaluations: Metrics of the periodic evaluations, by step. Like `metrics`, they are those of the run's model,
            which is the mean of the replicas, buffers included.
        replica_metrics: What the replicas score by themselves, where their parameters differ: the "mean", the "worst"
            value and the standard deviation ("spread"), by step and metric. They are evaluated after the last step,
            and with each periodic evaluation of a run without a target. Sharded replicas are not.
        client_metrics: What the final model scores on each client's own held-out data, by client.
        client_replica_metrics: The same for each client's own replica after the last step, if the replicas differ.
        strategy_metrics: The values that the strategy logs, by name and step, as means over the workers.
        best_step, best_metric: With `keep_best`, the step of the best checkpoint, and the metric that chose it.
        steps_to_target: Steps from the start of training until the model met the targets, interpolated between the
            evaluation that met them and the one before.
    """

    metrics: dict[str, Metric] = Field(default_factory=dict)
    best_step: Count | None = None
    best_metric: str | None = None
    steps_to_target: NonNegative | None = None
    evaluations: dict[Count, dict[str, Metric]] = Field(default_factory=dict)
    replica_metrics: dict[Count, dict[str, dict[str, Metric]]] = Field(default_factory=dict)
    client_metrics: dict[Count, dict[str, Metric]] = Field(default_factory=dict)
    client_replica_metrics: dict[Count, dict[str, Metric]] = Field(default_factory=dict)
    strategy_metrics: dict[str, dict[Count, float]] = Field(default_factory=dict)
    losses: dict[Count, float] = Field(default_factory=dict)

    @property
    def metric(self) -> float | None:
        """The task's main metric."""
        return self.metrics.get(self.metric_name)

    @property
    def metric_name(self) -> str:
        """The name of the task's main metric."""
        return next(iter(self.metrics), "metric")

    @property
    def evaluation_loss(self) -> float | None:
        """The loss that a target applies to: on held-out data or, if the task has none, on fixed training samples."""
        return self.metrics.get(loss_name(self.metrics))

    @property
    def meets_target_at_once(self) -> bool:
        """Whether the first evaluation met the target, which makes `time_to_target` only an upper bound."""
        return self.steps_to_target is not None and self.steps_to_target == min(self.evaluations, default=None)

    @property
    def last_strategy_metrics(self) -> dict[str, float]:
        """The last value of each metric that the strategy logs."""
        return {name: values[max(values)] for name, values in self.strategy_metrics.items() if values}


class Timing(FieldGroup):
    """How long the run and its steps took, in seconds.

    Attributes:
        loss_times: When the last worker finished each step, in seconds since the first step began. Pauses for
            evaluation and checkpoints do not count.
        evaluation_times: When the evaluating worker finished each evaluated step, on the clock of `loss_times`.
        time_to_target: Seconds until `Quality.steps_to_target`, interpolated in the same way.
        timed_steps: The number of steps that the following means cover. These are whole periods after the warm-up, if
            the run is long enough. `train` leaves out the steps before a resume, as the hardware may have changed.
        measured_samples: Mean samples per step if time decides their number, as with `abs_sgd`; otherwise 0.
        step_time: Mean seconds per step of the slowest worker, or None if no step was timed.
        compute, exposed_communication, wait: The parts of `step_time`, for the worker that is busy longest.
        max_compute: Seconds per step of the worker that computes longest, such as a straggler.
        codec: The part of `compute` that compresses and decompresses messages.
        communication: Seconds per step with data in flight. `hidden_communication` of them overlap with compute.
        analytical: The strategy's analytical step cost. Only in a comparison.
        analytical_step_time: The step time by that model.
        training_time: Seconds from the start of the first step to the end of the last.
        training_time_without_events, time_to_target_without_events: The times of the same run without injected faults.
        trained_on: The cluster of the comparison whose training this run reuses with its own times, or None.
        virtual: Whether the times are simulated.
    """

    time_to_target: NonNegative | None = None
    timed_steps: Count = 0
    measured_samples: NonNegative = 0.0
    step_time: NonNegative | None = None
    compute: NonNegative = 0.0
    exposed_communication: NonNegative = 0.0
    wait: NonNegative = 0.0
    max_compute: NonNegative = 0.0
    codec: NonNegative = 0.0
    communication: NonNegative = 0.0
    hidden_communication: NonNegative = 0.0
    analytical: dict[str, Any] | None = None
    analytical_step_time: Timestamp | None = None
    training_time: NonNegative | None = None
    training_time_without_events: NonNegative | None = None
    time_to_target_without_events: NonNegative | None = None
    trained_on: str | None = None
    virtual: bool = False
    evaluation_times: dict[Count, Timestamp] = Field(default_factory=dict)
    loss_times: dict[Count, Timestamp] = Field(default_factory=dict)

    @property
    def analytical_model_error(self) -> float | None:
        """Relative deviation of the step time from the analytical model: 0.1 means 10% slower."""
        if not self.step_time or not self.analytical_step_time:
            return None
        return self.step_time / self.analytical_step_time - 1


class NetworkTraffic(FieldGroup):
    """What the ranks sent, in bytes.

    Attributes:
        cumulative_bytes: The payload that all ranks, including servers, have sent until the end of each step.
        bytes_sent_per_rank, messages: Means per worker and step.
        max_bytes_sent: Bytes per step of the rank that sends the most, servers included.
        link_bytes: Total bytes by link.
        emulation: How accurately the network was emulated.
    """

    bytes_sent_per_rank: NonNegative = 0.0
    messages: NonNegative = 0.0
    max_bytes_sent: NonNegative = 0.0
    link_bytes: dict[str, NonNegative] = Field(default_factory=dict)
    emulation: dict[str, Any] = Field(default_factory=dict)
    cumulative_bytes: dict[Count, NonNegative] = Field(default_factory=dict)


class Memory(FieldGroup):
    """What the strategy's cost model predicts about the memory of a worker.

    Attributes:
        residual: Bytes of error feedback per worker.
        shortage: Says what a simulated run would lack, if it does not fit in memory.
    """

    residual: NonNegative | None = None
    shortage: str | None = None


class Nodes(FieldGroup):
    """What happened on the individual ranks.

    Attributes:
        lost_workers: Why each worker was lost that training continued without, by rank.
        events: The injected faults.
        job_events: The joins and failures of an elastic job's nodes.
        ranks: Total times and traffic of each rank.
        waits: `(rank, rank that it waited for or None, seconds)`.
        counts: The counters of the ranks that have any.
        slowest_rank: A sentence on where the slowest rank spent its time.
    """

    lost_workers: dict[int, str] = Field(default_factory=dict)
    events: list[FaultSchema] = Field(default_factory=list)
    job_events: list[JobEventSchema] = Field(default_factory=list)
    ranks: list[RankSchema] = Field(default_factory=list)
    waits: list[tuple[Count, Count | None, NonNegative]] = Field(default_factory=list)
    counts: dict[int, dict[str, Any]] = Field(default_factory=dict)
    slowest_rank: str = ""
