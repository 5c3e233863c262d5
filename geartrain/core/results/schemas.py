"""Schemas of the parts of a run's files that are plain dictionaries.

They cover the keys that are read back. Other keys are passed through, since strategies may log their own values.
"""

from typing import Annotated

from pydantic import ConfigDict, Field, ValidatorFunctionWrapHandler, WrapValidator, with_config
from typing_extensions import TypedDict

from geartrain.common.resource_limits import MAX_INT_OPTION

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


class JobEventSchema(TypedDict):
    """What happened to a node of an elastic job after `step` steps, such as "joined" or "failed"."""

    step: Count
    kind: str
    name: str
