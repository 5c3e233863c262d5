"""Schemas of the files that `compare --out` and `reproduce --out` write.

They cover the keys that are read back. Other keys are passed through, since strategies may log their own values.
"""

from typing import Annotated, Any, Literal, Required

from pydantic import AfterValidator, ConfigDict, Field, ValidatorFunctionWrapHandler, WrapValidator, with_config
from typing_extensions import TypedDict

from geartrain.common.resource_limits import MAX_INT_OPTION

_FiniteFloat = Annotated[float, Field(allow_inf_nan=False)]
_Timestamp = Annotated[float, Field(ge=-1e18, le=1e18)]
_NonNegativeInt = Annotated[int, Field(ge=0, le=MAX_INT_OPTION)]
_Metrics = dict[str, _FiniteFloat | None]


def _validate_non_negative(value: float, validate: ValidatorFunctionWrapHandler) -> float:
    if validate(value) < -1e-6:  # differences of timestamps can be slightly negative from rounding
        raise ValueError("expected a number that is not negative")
    return 0.0 if value and value < 1e-30 else value  # ratios stay finite, and integers stay integers


NonNegative = Annotated[float, Field(le=1e30), WrapValidator(_validate_non_negative)]
"""A float that pydantic validates as non-negative, for durations, byte sizes and counts."""


@with_config(ConfigDict(extra="allow"))
class _AllowExtraKeysSchema(TypedDict):
    """Base of the schemas that keep unknown keys."""


# --- run.json and compare.json ---


class RunSummarySchema(_AllowExtraKeysSchema, total=False):
    """The results of a run: an entry of compare.json, or `summary` in run.json."""

    strategy: Required[str]
    engine: str
    cluster: str
    ranks: _NonNegativeInt
    steps: _NonNegativeInt
    seed: int
    lr_scale: NonNegative
    counted_steps: _NonNegativeInt
    lost: dict[Annotated[str, Field(pattern="^[0-9]{1,9}$")], str]
    step_time: NonNegative | None
    compute: NonNegative | None
    exposed_communication: NonNegative | None
    hidden_communication: NonNegative | None
    communication: NonNegative | None
    wait: NonNegative | None
    codec: NonNegative | None
    residual_memory: NonNegative | None
    bytes_sent_per_rank: NonNegative | None
    messages_per_rank: NonNegative | None
    busiest_rank_sends: NonNegative
    efficiency: NonNegative | None
    final_loss: _FiniteFloat | None
    metric: _FiniteFloat | None
    metrics: _Metrics
    evaluations: list[tuple[_NonNegativeInt, _Metrics]]
    time_to_target: NonNegative | None
    analytical_step_time: _Timestamp | None
    training_time: NonNegative | None
    training_time_without_events: NonNegative | None
    time_to_target_without_events: NonNegative | None
    lost_work: NonNegative | None
    restarts: _NonNegativeInt | None
    error: str | None
    notes: list[str]


class _RunConfigSchema(_AllowExtraKeysSchema, total=False):
    subject: str
    batch: Required[_NonNegativeInt]
    steps: _NonNegativeInt
    seed: int
    targets: dict[str, Any] | None


class _RankSchema(_AllowExtraKeysSchema):
    rank: _NonNegativeInt
    role: str
    time: NonNegative
    compute: NonNegative
    exposed_communication: NonNegative
    wait: NonNegative
    bytes_sent: NonNegative


class _FaultSchema(_AllowExtraKeysSchema):
    begin: _Timestamp
    end: _Timestamp | None
    what: str
    where: str
    ranks: list[_NonNegativeInt]


class _RestartSchema(_AllowExtraKeysSchema):
    time: _Timestamp
    resumed: _Timestamp
    step: int
    lost_work: NonNegative
    workers: _NonNegativeInt
    why: str


class RunSchema(_AllowExtraKeysSchema, total=False):
    """Schema of run.json, which holds a saved run's configuration, results and per-rank totals."""

    format: Literal[1]
    summary: RunSummarySchema
    config: _RunConfigSchema
    versions: dict[str, str]
    analytical: dict[str, Any] | None
    files: dict[Literal["steps.jsonl", "trace.json.gz"], str]
    ranks: list[_RankSchema]
    waits: list[tuple[_NonNegativeInt, _NonNegativeInt | None, NonNegative]]
    link_bytes: dict[str, NonNegative]
    events: list[_FaultSchema]
    restarts: list[_RestartSchema]
    virtual: bool
    interrupted: str | None
    sentence: str


class StepSchema(_AllowExtraKeysSchema, total=False):
    """Schema of one line of steps.jsonl: the times and loss of one training step on one rank."""

    rank: Required[_NonNegativeInt]
    step: Required[_NonNegativeInt]
    begin: Required[_Timestamp]
    end: Required[_Timestamp]
    paused_seconds: _FiniteFloat
    loss: _FiniteFloat | None
    samples: NonNegative
    items: NonNegative | None
    time: NonNegative
    compute: NonNegative
    exposed_communication: NonNegative
    wait: NonNegative
    bytes: NonNegative
    consensus_distance: _FiniteFloat | None


# --- trace.json.gz ---


class _TraceEventArgsSchema(_AllowExtraKeysSchema, total=False):
    loss: _FiniteFloat | None
    bytes: NonNegative
    size: NonNegative


class _TraceEventSchema(_AllowExtraKeysSchema):
    ph: str
    pid: _NonNegativeInt
    tid: Annotated[_NonNegativeInt, Field(default=0)]
    name: Annotated[str, Field(default="")]
    ts: Annotated[_Timestamp, Field(default=0.0)]
    dur: Annotated[NonNegative, Field(default=0.0)]
    args: Annotated[_TraceEventArgsSchema, Field(default_factory=dict)]


class TraceSchema(_AllowExtraKeysSchema):
    """Schema of trace.json.gz, a run's timeline in Chrome trace format. Times are in microseconds."""

    traceEvents: list[_TraceEventSchema]


# --- grid.json ---


class _GridOptionsSchema(_AllowExtraKeysSchema, total=False):
    task: str | None
    target_loss: _FiniteFloat | None
    target_metric: _FiniteFloat | None


class ComparisonGridSchema(_AllowExtraKeysSchema):
    """Schema of grid.json, which holds the options and run configurations of a strategy comparison.

    The `asked` field has the user's options. This schema validates only some of them; `compare --resume` checks the
    rest.
    """

    format: Literal[2]
    asked: _GridOptionsSchema
    files: dict[str, str]
    cells: Annotated[dict[str, _RunConfigSchema], Field(min_length=1)]


# --- validation.json and cells/*.json ---


@with_config(ConfigDict(extra="ignore"))
class _StepBreakdownSchema(TypedDict):
    step_time: NonNegative
    compute: NonNegative
    exposed_communication: NonNegative
    wait: NonNegative
    hidden_communication: NonNegative
    bytes_sent: NonNegative
    messages: NonNegative


class _ValidationCaseSchema(_AllowExtraKeysSchema):
    grid: str
    task: str
    strategy: str
    cluster: str
    workers: _NonNegativeInt
    simulated: _StepBreakdownSchema | None
    measured: _StepBreakdownSchema | None
    folders: dict[str, Annotated[str, Field(pattern=r"^[^\x00]*$")]] | None
    failed: str | None


class SavedValidationCaseSchema(_ValidationCaseSchema):
    """Schema of a saved validation case: the simulated and measured times of one configuration."""

    config: dict[str, Any]
    bandwidth_term: NonNegative | None
    small_collective: NonNegative | None
    host_busy: NonNegative | None


class _CaseReliabilitySchema(_ValidationCaseSchema):
    trustworthy: bool | None
    why_not: str | None


class _ValidationDetailsSchema(_AllowExtraKeysSchema, total=False):
    cells: list[_CaseReliabilitySchema]


class _ValidationSectionSchema(_AllowExtraKeysSchema):
    title: str
    columns: list[str]
    rows: list[Annotated[list[str | bool | _FiniteFloat | None], Field(min_length=1)]]
    notes: list[str]
    missed: _NonNegativeInt
    known: Annotated[_NonNegativeInt, Field(default=0)]
    details: _ValidationDetailsSchema


def _check_row_lengths(section: _ValidationSectionSchema) -> _ValidationSectionSchema:
    if any(len(row) != len(section["columns"]) for row in section["rows"]):
        raise ValueError("expected one value for each of `columns` in all `rows`")
    return section


class ValidationSchema(_AllowExtraKeysSchema):
    """Schema of validation.json, which holds the result tables of `geartrain reproduce`."""

    format: Literal[1]
    missed: _NonNegativeInt
    sections: dict[str, Annotated[_ValidationSectionSchema, AfterValidator(_check_row_lengths)]]
