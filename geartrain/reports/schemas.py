"""Schemas of the files that only reports and comparisons read back: steps.jsonl, trace.json.gz and grid.json."""

from typing import Annotated, Required

from pydantic import ConfigDict, Field, with_config
from typing_extensions import TypedDict

from geartrain.core.results.schemas import Count, NonNegative, OpenSchema, Timestamp

FiniteFloat = Annotated[float, Field(allow_inf_nan=False)]

# --- steps.jsonl ---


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
    one_worker_budget: FiniteFloat
    target_loss: FiniteFloat | None
    target_metric: FiniteFloat | None
    evaluate_every: int
    count_evaluation: bool
    checkpoint_every: int
    keep_models: bool
    device: str | None
    log_to: str | list[str] | None
    log_every: int
