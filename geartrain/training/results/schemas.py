"""Schemas of the parts of a run's files that are plain dictionaries.

They cover the keys that are read back. Other keys are passed through, since strategies may log their own values.
"""

from typing import Annotated, Required

from pydantic import ConfigDict, Field, ValidatorFunctionWrapHandler, WrapValidator, with_config
from typing_extensions import TypedDict

from geartrain.common.resource_limits import MAX_INT_OPTION

FiniteFloat = Annotated[float, Field(allow_inf_nan=False)]
Timestamp = Annotated[float, Field(ge=-1e18, le=1e18)]
Count = Annotated[int, Field(ge=0, le=MAX_INT_OPTION)]


def _validate_non_negative(value: float, validate: ValidatorFunctionWrapHandler) -> float:
    if validate(value) < -1e-6:  # differences of timestamps can be slightly negative from rounding
        raise ValueError("expected a number that is not negative")
    if value and value < 1e-30:  # so that ratios stay finite
        return 0.0
    return value  # not the validated float, so that integers stay integers


NonNegative = Annotated[float, Field(le=1e30), WrapValidator(_validate_non_negative)]
"""A float that pydantic validates as non-negative, for durations, byte sizes and counts."""


@with_config(ConfigDict(extra="allow"))
class OpenSchema(TypedDict):
    """Base of the schemas that keep unknown keys."""


# --- run.json and steps.jsonl ---


class RankSchema(OpenSchema):
    """The total times and traffic of one rank."""

    rank: Count
    role: str
    time: NonNegative
    compute: NonNegative
    exposed_communication: NonNegative
    wait: NonNegative
    bytes_sent: NonNegative


class FaultSchema(OpenSchema):
    """A saved `FaultEvent`. A permanent fault has no end."""

    begin: Timestamp
    end: Timestamp | None
    what: str
    where: str
    ranks: list[Count]


class StepSchema(OpenSchema, total=False):
    """Schema of one line of steps.jsonl: the times and loss of one training step on one rank."""

    rank: Required[Count]
    step: Required[Count]
    begin: Required[Timestamp]
    end: Required[Timestamp]
    paused_seconds: FiniteFloat
    loss: FiniteFloat | None
    samples: NonNegative
    items: NonNegative | None
    time: NonNegative
    compute: NonNegative
    exposed_communication: NonNegative
    wait: NonNegative
    bytes: NonNegative
    consensus_distance: FiniteFloat | None


# --- trace.json.gz ---


class _TraceEventArgsSchema(OpenSchema, total=False):
    loss: FiniteFloat | None
    bytes: NonNegative
    size: NonNegative


class _TraceEventSchema(OpenSchema):
    ph: str
    pid: Count
    tid: Annotated[Count, Field(default=0)]
    name: Annotated[str, Field(default="")]
    ts: Annotated[Timestamp, Field(default=0.0)]
    dur: Annotated[NonNegative, Field(default=0.0)]
    args: Annotated[_TraceEventArgsSchema, Field(default_factory=dict)]


class TraceSchema(OpenSchema):
    """Schema of trace.json.gz, a run's timeline in Chrome trace format. Times are in microseconds."""

    traceEvents: list[_TraceEventSchema]


# --- grid.json ---


@with_config(ConfigDict(extra="forbid"))
class ArgumentsSchema(TypedDict, total=False):
    """The arguments of `compare` that a resumed comparison repeats, as grid.json saves them."""

    task: str | None
    workload: str | None
    strategies: str | None
    cluster: str
    workers: list[int]
    batch: int | list[int] | None
    engine: str
    compute: str | None
    batch_split: str | None
    steps: int | None
    seeds: list[int]
    lr_scales: list[FiniteFloat] | None
    target_loss: FiniteFloat | None
    target_metric: FiniteFloat | None
    evaluate_every: int
    charge_evaluation: bool
    checkpoint_every: int
    keep_models: bool
    device: str | None
    log_to: str | list[str] | None
    log_every: int
