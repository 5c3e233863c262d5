"""What the ranks of a program learn from their environment, besides their `RankAssignment`."""

from __future__ import annotations

from geartrain.common.job_record import Message

PROGRAM_VARIABLE = "GEARTRAIN_PROGRAM"
"""The internal environment variable with the `ProgramSettings`. `sitecustomize.py` looks for it."""

START_VARIABLE = "GEARTRAIN_PROGRAM_START"
"""The internal environment variable with the `time.time_ns()` of a rank's start, a colon, and its first folder."""

JOINED_VARIABLE = "GEARTRAIN_PROGRAM_JOINED"
"""The internal environment variable that tells a rank's child processes that it has created its group."""


class ProgramSettings(Message):
    """`exclude` has the paths and glob patterns that are not mirrored."""

    exclude: tuple[str, ...] = ()
