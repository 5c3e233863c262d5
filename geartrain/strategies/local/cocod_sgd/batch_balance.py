"""Shares of a batch in proportion to speed, so that unequal devices end a step together."""

from __future__ import annotations

import math
from typing import Any

import torch
import torch.distributed as dist

from geartrain.distributed.averaging.membership import Members
from geartrain.perf.cluster.batch_split import proportional
from geartrain.training.core.context import Context
from geartrain.training.core.worker import Batch, Batches


class MeasuredShares:
    """How many samples this worker takes in a step: an equal share while the workers' speeds are measured."""

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self._num_samples: int | None = None
        self._begin, self._seconds, self._taken, self._steps = 0.0, 0.0, 0, 0

    def take(self, batches: Batches) -> Batch:
        batch = batches.take(self._num_samples)
        self._begin = self._ctx.clock.now()
        if self._num_samples is None:
            self._taken += batch.num_samples
            self._steps += 1
        return batch

    def stepped(self) -> None:
        """The step has been taken; before the first average a worker waits for nobody in it."""
        if self._num_samples is None:
            self._seconds += self._ctx.clock.now() - self._begin

    def measure(self, members: Members) -> None:
        """Exchange samples per second and per step, and share out the global batch anew."""
        speed = self._taken / self._seconds if self._seconds > 0 else math.inf
        mine = torch.tensor([speed, self._taken / self._steps], dtype=torch.float64, device=self._ctx.device)

        def told() -> list[torch.Tensor]:
            found = [torch.empty_like(mine) for _ in members.ranks]
            dist.all_gather(found, mine, group=members.group)
            return found

        found = members.together(told)
        speeds, samples = zip(*(there.tolist() for there in found), strict=True)
        if not all(math.isfinite(speed) for speed in speeds):  # where computing takes no time, all are as fast
            speeds = (1.0,) * len(speeds)
        self._num_samples = proportional(round(sum(samples)), speeds)[members.ranks.index(self._ctx.rank)]

    @property
    def measured(self) -> bool:
        """Whether the shares follow from the speeds already."""
        return self._num_samples is not None

    def state_dict(self) -> dict[str, Any]:
        return {
            "workers": self._ctx.num_workers,
            "num_samples": self._num_samples,
            "seconds": self._seconds,
            "taken": self._taken,
            "steps": self._steps,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if state["workers"] != self._ctx.num_workers:
            return  # they are measured anew
        self._num_samples, self._seconds = state["num_samples"], state["seconds"]
        self._taken, self._steps = state["taken"], state["steps"]
