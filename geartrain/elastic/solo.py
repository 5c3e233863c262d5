"""The steps of a main node that is the job's only member. They have no round, and so cost next to nothing.

    a reported step   begins like any other, and is timed. After it, one commit reports all steps since the last
    a silent step     is only counted. It too ends with that commit if a node asks to join, or if the loop stops

The clock decides only what `status` shows. Both kinds compute what the script would compute without geartrain.
"""

from __future__ import annotations

import time

from geartrain.common.job_record import JobRecord

_REPORT_SECONDS = 0.5
_FIRST_REPORTED_STEPS = 8  # they give the speed against which other nodes are judged


class SoloSteps:
    """Decides which steps are of which kind.

    Attributes:
        is_active: Whether the open step, or else the last one, has no round.
        is_reported: Whether that step is not a silent one.
        has_unreported_steps: Whether the last commit lacks any.
    """

    def __init__(self) -> None:
        self.is_active = False
        self.is_reported = True
        self.has_unreported_steps = False
        self._num_reported = 0
        self._silent_until = 0.0

    def begin_silent_step(self) -> bool:
        """Return whether the next step is one. Otherwise call `begin_step` once its record is known."""
        self.is_reported = time.monotonic() >= self._silent_until
        return not self.is_reported

    def begin_step(self, record: JobRecord, *, is_allowed: bool) -> None:
        """Begin a step that is not silent, with whether the loop could do without a round."""
        has_whole_batch = len(record.main.share) == (record.spec.batch or 0) and not record.main.is_muted
        self.is_active = is_allowed and len(record.members) == 1 and has_whole_batch and not record.is_delayed
        self._num_reported = self._num_reported + 1 if self.is_active else 0
        if self._num_reported >= _FIRST_REPORTED_STEPS:
            self._silent_until = time.monotonic() + _REPORT_SECONDS

    def note_commit(self, record: JobRecord | None) -> None:
        """Call after a commit of these steps, with its record."""
        self.has_unreported_steps = False
        if record is None or record.joining:
            self.end_silence()

    def end_silence(self) -> None:
        """Let the next step begin by following the record."""
        self._silent_until = 0.0
