"""Schemas of the files that `compare --out` and `validate --out` write.

They cover the keys that are read back. Other keys are passed through, since strategies may log their own values.
"""

from typing import Annotated, Any, Literal, Required

from pydantic import AfterValidator, ConfigDict, Field, ValidatorFunctionWrapHandler, WrapValidator, with_config
from typing_extensions import TypedDict

from geartrain.common.resource_limits import MAX_INT_OPTION

_Finite = Annotated[float, Field(allow_inf_nan=False)]
_Timestamp = Annotated[float, Field(ge=-1e18, le=1e18)]
_Index = Annotated[int, Field(ge=0, le=MAX_INT_OPTION)]
_Metrics = dict[str, _Finite | None]


def _non_negative(value: float, validate: ValidatorFunctionWrapHandler) -> float:
    if validate(value) < -1e-6:  # differences of timestamps can be slightly negative from rounding
        raise ValueError("expected a number that is not negative")
    return 0.0 if value and value < 1e-30 else value  # ratios stay finite, and integers stay integers


NonNegative = Annotated[float, Field(le=1e30), WrapValidator(_non_negative)]
"""A number of seconds, bytes or items."""


@with_config(ConfigDict(extra="allow"))
class _OpenSchema(TypedDict):
    """Base of the schemas that keep unknown keys."""


# --- run.json and compare.json ---


class SummarySchema(_OpenSchema, total=False):
    """The results of a run: an entry of compare.json, or `summary` in run.json."""

    strategy: Required[str]
    engine: str
    cluster: str
    ranks: _Index
    steps: _Index
    seed: int
    lr_scale: NonNegative
    counted_steps: _Index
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
    final_loss: _Finite | None
    metric: _Finite | None
    metrics: _Metrics
    evaluations: list[tuple[_Index, _Metrics]]
    time_to_target: NonNegative | None
    analytical_step_time: _Timestamp | None
    training_time: NonNegative | None
    training_time_without_events: NonNegative | None
    time_to_target_without_events: NonNegative | None
    lost_work: NonNegative | None
    restarts: _Index | None
    error: str | None
    notes: list[str]


class _ConfigSchema(_OpenSchema, total=False):
    subject: str
    batch: Required[_Index]
    seed: int
    targets: dict[str, Any] | None


class _RankSchema(_OpenSchema):
    rank: _Index
    role: str
    time: NonNegative
    compute: NonNegative
    exposed_communication: NonNegative
    wait: NonNegative
    bytes_sent: NonNegative


class _FaultSchema(_OpenSchema):
    begin: _Timestamp
    end: _Timestamp | None
    what: str
    where: str
    ranks: list[_Index]


class _RestartSchema(_OpenSchema):
    time: _Timestamp
    resumed: _Timestamp
    step: int
    lost_work: NonNegative
    workers: _Index
    why: str


class RunSchema(_OpenSchema, total=False):
    """run.json."""

    format: Literal[1]
    summary: SummarySchema
    config: _ConfigSchema
    versions: dict[str, str]
    analytical: dict[str, Any] | None
    files: dict[Literal["steps.jsonl", "trace.json.gz"], str]
    ranks: list[_RankSchema]
    waits: list[tuple[_Index, _Index | None, NonNegative]]
    link_bytes: dict[str, NonNegative]
    events: list[_FaultSchema]
    restarts: list[_RestartSchema]
    virtual: bool
    interrupted: str | None
    sentence: str


class StepSchema(_OpenSchema, total=False):
    """One line of steps.jsonl."""

    rank: Required[_Index]
    step: Required[_Index]
    begin: Required[_Timestamp]
    end: Required[_Timestamp]
    loss: _Finite | None
    samples: NonNegative
    items: NonNegative | None
    time: NonNegative
    compute: NonNegative
    exposed_communication: NonNegative
    wait: NonNegative
    bytes: NonNegative
    consensus_distance: _Finite | None


# --- trace.json.gz ---


class _EventArgsSchema(_OpenSchema, total=False):
    loss: _Finite | None
    bytes: NonNegative
    size: NonNegative


class _EventSchema(_OpenSchema):
    ph: str
    pid: _Index
    tid: Annotated[_Index, Field(default=0)]
    name: Annotated[str, Field(default="")]
    ts: Annotated[_Timestamp, Field(default=0.0)]
    dur: Annotated[NonNegative, Field(default=0.0)]
    args: Annotated[_EventArgsSchema, Field(default_factory=dict)]


class TraceSchema(_OpenSchema):
    """trace.json.gz, in Chrome trace format. Times are in microseconds."""

    traceEvents: list[_EventSchema]


# --- grid.json ---


class _GridOptionsSchema(_OpenSchema, total=False):
    task: str | None
    target_loss: _Finite | None
    target_metric: _Finite | None


class GridSchema(_OpenSchema):
    """grid.json. `compare --resume` checks the other keys of `asked` against its own options."""

    format: Literal[2]
    asked: _GridOptionsSchema
    files: dict[str, str]
    cells: Annotated[dict[str, _ConfigSchema], Field(min_length=1)]


# --- validation.json and cells/*.json ---


@with_config(ConfigDict(extra="ignore"))
class _PhasesSchema(TypedDict):
    step_time: NonNegative
    compute: NonNegative
    exposed_communication: NonNegative
    wait: NonNegative
    hidden_communication: NonNegative
    bytes_sent: NonNegative
    messages: NonNegative


class _CaseSchema(_OpenSchema):
    grid: str
    task: str
    strategy: str
    cluster: str
    workers: _Index
    simulated: _PhasesSchema | None
    measured: _PhasesSchema | None
    folders: dict[str, Annotated[str, Field(pattern=r"^[^\x00]*$")]] | None
    failed: str | None


class SavedCaseSchema(_CaseSchema):
    """A file in the `cells` folder of a validation."""

    config: dict[str, Any]
    bandwidth_term: NonNegative | None
    small_collective: NonNegative | None
    host_busy: NonNegative | None


class _JudgedCaseSchema(_CaseSchema):
    trustworthy: bool | None
    why_not: str | None


class _DetailsSchema(_OpenSchema, total=False):
    cells: list[_JudgedCaseSchema]


class _SectionSchema(_OpenSchema):
    title: str
    columns: list[str]
    rows: list[Annotated[list[str | bool | _Finite | None], Field(min_length=1)]]
    notes: list[str]
    missed: _Index
    known: Annotated[_Index, Field(default=0)]
    details: _DetailsSchema


def _check_row_lengths(section: _SectionSchema) -> _SectionSchema:
    if any(len(row) != len(section["columns"]) for row in section["rows"]):
        raise ValueError("expected one value for each of `columns` in all `rows`")
    return section


class ValidationSchema(_OpenSchema):
    """validation.json."""

    format: Literal[1]
    missed: _Index
    sections: dict[str, Annotated[_SectionSchema, AfterValidator(_check_row_lengths)]]
