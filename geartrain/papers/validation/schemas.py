"""Schemas of validation.json and of the saved cases next to it. They cover the keys that are read back."""

from typing import Annotated, Any, Literal

from pydantic import AfterValidator, ConfigDict, Field, with_config
from typing_extensions import TypedDict

from geartrain.report.schemas import Count, FiniteFloat, NonNegative, OpenSchema


@with_config(ConfigDict(extra="ignore"))
class _StepBreakdownSchema(TypedDict):
    step_time: NonNegative
    compute: NonNegative
    exposed_communication: NonNegative
    wait: NonNegative
    hidden_communication: NonNegative
    bytes_sent: NonNegative
    messages: NonNegative


class _ValidationCaseSchema(OpenSchema):
    grid: str
    task: str
    strategy: str
    cluster: str
    workers: Count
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


class _ValidationDetailsSchema(OpenSchema, total=False):
    cases: list[_CaseReliabilitySchema]


class _ValidationSectionSchema(OpenSchema):
    title: str
    columns: list[str]
    rows: list[Annotated[list[str | bool | FiniteFloat | None], Field(min_length=1)]]
    notes: list[str]
    missed: Count
    known: Annotated[Count, Field(default=0)]
    details: _ValidationDetailsSchema


def _check_row_lengths(section: _ValidationSectionSchema) -> _ValidationSectionSchema:
    if any(len(row) != len(section["columns"]) for row in section["rows"]):
        raise ValueError("expected one value for each of `columns` in all `rows`")
    return section


class ValidationSchema(OpenSchema):
    """Schema of validation.json, which holds the result tables of `geartrain reproduce`."""

    format: Literal[1]
    missed: Count
    sections: dict[str, Annotated[_ValidationSectionSchema, AfterValidator(_check_row_lengths)]]
