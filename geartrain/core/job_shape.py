"""`JobShape`, what a strategy knows about a job before the ranks start."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from geartrain.core.splits import DataShardFn, split_global_batch

if TYPE_CHECKING:
    from geartrain.core.task.definition import Task


@dataclass(frozen=True, kw_only=True)
class JobShape:
    """The workers, batch size and task for which `Strategy.resolve_options` completes a strategy.

    Attributes:
        nodes: Node index of each worker, in rank order. Servers are not included.
        batch: Global batch size.
        speeds: Relative speed of each node, to which local batch sizes are proportional. None for an even split.
        task: The task to train. None in a prediction.
    """

    nodes: Sequence[int]
    batch: int
    speeds: Sequence[float] | None = None
    task: Task | None = None

    @property
    def num_workers(self) -> int:
        """The number of ranks that train."""
        return len(self.nodes)

    def local_batch_sizes(self, data_shard: DataShardFn) -> list[int]:
        """Return the samples per step of each data-parallel replica, given a strategy's `data_shard` method."""
        return split_global_batch(self.batch, self.nodes, self.speeds, data_shard)
