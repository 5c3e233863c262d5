"""Local batch sizes proportional to speed, so that unequal devices finish a step together."""

from __future__ import annotations

import math
from typing import Any

import torch
import torch.distributed as dist

from geartrain.distributed.averaging.membership import ElasticGroup
from geartrain.perf.cluster.batch_split import split_proportionally
from geartrain.training.core.context import Context
from geartrain.training.core.worker import Batch, Batches


class BatchBalancer:
    """Chooses this worker's local batch size. Sizes are equal until speeds have been measured."""

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self._num_samples: int | None = None
        self._step_start, self._seconds, self._samples_seen, self._steps = 0.0, 0.0, 0, 0

    def take(self, batches: Batches) -> Batch:
        batch = batches.take(self._num_samples)
        self._step_start = self._ctx.clock.now()
        if self._num_samples is None:
            self._samples_seen += batch.num_samples
            self._steps += 1
        return batch

    def on_step_end(self) -> None:
        """Record the step time. Before the first average, it includes no waiting for other workers."""
        if self._num_samples is None:
            self._seconds += self._ctx.clock.now() - self._step_start

    def rebalance(self, members: ElasticGroup) -> None:
        """Gather all workers' throughput and split the global batch in proportion to it."""
        speed = self._samples_seen / self._seconds if self._seconds > 0 else math.inf
        local_stats = torch.tensor(
            [speed, self._samples_seen / self._steps], dtype=torch.float64, device=self._ctx.device
        )

        def gather_stats() -> list[torch.Tensor]:
            all_stats = [torch.empty_like(local_stats) for _ in members.ranks]
            dist.all_gather(all_stats, local_stats, group=members.group)
            return all_stats

        all_stats = members.run_with_retry(gather_stats)
        speeds, samples = zip(*(stats.tolist() for stats in all_stats), strict=True)
        if not all(math.isfinite(speed) for speed in speeds):  # zero compute time: assume equal speeds
            speeds = (1.0,) * len(speeds)
        self._num_samples = split_proportionally(round(sum(samples)), speeds)[members.ranks.index(self._ctx.rank)]

    @property
    def is_balanced(self) -> bool:
        """Whether the batch sizes have been set from measured speeds."""
        return self._num_samples is not None

    def state_dict(self) -> dict[str, Any]:
        return {
            "workers": self._ctx.num_workers,
            "num_samples": self._num_samples,
            "seconds": self._seconds,
            "taken": self._samples_seen,
            "steps": self._steps,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if state["workers"] != self._ctx.num_workers:
            return  # measure the speeds again
        self._num_samples, self._seconds = state["num_samples"], state["seconds"]
        self._samples_seen, self._steps = state["taken"], state["steps"]
