"""Halves the passes of a node whose device cannot hold those of the main node.

    under a library    the integration catches the error. The node drops out, and joins again with smaller passes
    in a user's loop   the error ends the script. `join` starts it again, and the job's events say how often it has

The split test decides, as for any node with smaller batches, whether such passes may count.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import torch

from geartrain.attach.alone import release_other_machines
from geartrain.attach.pool_script import is_started_by_join
from geartrain.attach.progress import Progress
from geartrain.common.errors import describe_error
from geartrain.core.elastic import ElasticNode

logger = logging.getLogger(__name__)

_MIN_SAMPLES = 2  # the split test needs a pass that it can divide
_STARTS_AGAIN = "its memory is too small for the job's passes, so it starts again with half as many samples"


class SmallerPasses:
    """For a node other than the main one."""

    def __init__(self, node: ElasticNode, progress: Progress) -> None:
        self._node = node
        self._progress = progress

    @property
    def _samples(self) -> int:
        """Those of the largest pass that this worker may get now."""
        plan = self._progress.plan
        return plan.max_microbatch or plan.loader_batch or 0

    def _halve(self) -> None:
        plan = self._progress.plan
        limit = max(_MIN_SAMPLES, self._samples // 2)
        has_one_pass = not plan.is_under_library or plan.max_share is not None  # for each of the step's batches
        max_share = limit * plan.unit if has_one_pass else None
        self._progress.set_plan(replace(plan, max_microbatch=limit, max_share=max_share))

    def follow_earlier_starts(self) -> None:
        """Call once the loop has its plan."""
        if is_started_by_join() and self._samples > _MIN_SAMPLES:
            for _ in range(self._node.count_earlier_errors(_STARTS_AGAIN)):
                self._halve()

    @contextmanager
    def around_passes(self) -> Iterator[None]:
        """End the block early if memory runs out. Whatever the loop makes of this step then counts nowhere."""
        try:
            yield
        except torch.OutOfMemoryError:
            # Other workers would wait for this one's exchange.
            has_one_pass = self._progress.plan.max_share is not None
            if self._samples <= _MIN_SAMPLES or has_one_pass or self._progress.workers.ctx.num_workers > 1:
                raise
            self._halve()
            self._node.limit_passes(self._samples)
            self._progress.dispatcher.strategy_loop.optimizer.zero_grad(set_to_none=True)
            logger.warning("Memory has run out, so this node continues with passes of %d samples", self._samples)

    def explain(self, error: BaseException | None) -> str | None:
        """If the script ends for lack of memory, return what to tell the main node. A hopeless node does not return."""
        if not (isinstance(error, torch.OutOfMemoryError) and is_started_by_join() and self._samples):
            return None
        if self._samples > _MIN_SAMPLES:
            return _STARTS_AGAIN
        release_other_machines()  # here, that tells `join` that the job is over
        reason = f"it cannot help, because its memory is too small even for a pass of {self._samples} sample(s)"
        return f"{reason} ({describe_error(error)})"
