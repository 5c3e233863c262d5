"""Keeps several buckets of a round in flight, so that the round waits for the network once and not for each bucket."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch.distributed as dist

MAX_HELD_BYTES = 2**26
"""No bucket starts while two or more hold this many bytes. That is enough to fill the window of the transport."""


@dataclass(frozen=True)
class PhaseInFlight:
    """The transfers that a bucket waits for, and the memory that it holds meanwhile."""

    works: Sequence[dist.Work]
    held_bytes: int


BucketSteps = Iterator[PhaseInFlight]
"""Reduces one bucket. It yields after it has launched a phase, and waits for that phase when it is resumed."""


class BucketPipeline:
    """Resumes buckets in the order in which they have launched their phases. One thread uses it at a time.

    All members therefore launch their first phases in the same order, and also their second ones. How the two kinds
    alternate depends on timing, so each needs its own process group.
    """

    def __init__(self) -> None:
        self._in_flight = deque[tuple[PhaseInFlight, BucketSteps]]()

    @property
    def is_empty(self) -> bool:
        return not self._in_flight

    def add(self, steps: BucketSteps) -> None:
        """Start a bucket once there is room for it. Then resume the buckets that need not wait."""
        while len(self._in_flight) > 1 and sum(phase.held_bytes for phase, _ in self._in_flight) >= MAX_HELD_BYTES:
            self.resume_oldest()
        self._resume(steps)
        while self._in_flight:
            oldest, _ = self._in_flight[0]
            if not all(work.is_completed() for work in oldest.works):
                return
            self.resume_oldest()

    def resume_oldest(self) -> None:
        """Wait for the oldest phase, and then launch the bucket's next one, or write its result."""
        _, steps = self._in_flight.popleft()
        self._resume(steps)

    def drain(self) -> None:
        """Complete all buckets."""
        while self._in_flight:
            self.resume_oldest()

    def _resume(self, steps: BucketSteps) -> None:
        phase = next(steps, None)
        if phase is not None:
            self._in_flight.append((phase, steps))
