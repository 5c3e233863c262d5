"""`NodeRole`, which answers a training loop's questions about the other nodes of its job."""

from __future__ import annotations

import enum


class NodeRole(enum.Enum):
    """What one launch is in its job. See `Context.node_role`.

    Attributes:
        FIXED: The launch is the whole job, and its workers never change.
        MAIN: The main node of an elastic job.
        HELPER: Any other node of an elastic job.
    """

    FIXED = enum.auto()
    MAIN = enum.auto()
    HELPER = enum.auto()

    @property
    def owns_run(self) -> bool:
        """Whether this launch decides the job's length and schedule, and writes its checkpoints and logs."""
        return self is not NodeRole.HELPER

    @property
    def is_elastic(self) -> bool:
        """Whether the job can have workers outside of this launch, so that it assigns each step's share."""
        return self is not NodeRole.FIXED

    @property
    def rejects_nonfinite_updates(self) -> bool:
        """Whether training continues without a contribution that is NaN or infinite. Otherwise it ends."""
        return self is not NodeRole.FIXED
