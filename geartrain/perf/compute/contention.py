"""Prices of computing where ranks share a host's memory.

    seconds = model * memory_slowdown / slowdown     of a kernel that passes the caches
              model                                  of any other

A kernel passes the caches when it moves more bytes than a rank's share of the last one, and is no product: those
compute while they read. That all ranks are slower by `slowdown` is in the pace of their devices, see `Placement.pace`.
"""

from __future__ import annotations

from dataclasses import dataclass

from geartrain.perf.cluster.placement import Placement
from geartrain.perf.cluster.spec import Device
from geartrain.perf.compute.compute import ComputeModel, Work
from geartrain.perf.compute.kernel_class import COMPUTING, kernel_class


@dataclass(frozen=True)
class Crowded(ComputeModel):
    """Another model's prices among ranks that share memory.

    Args:
        model: prices a rank alone.
        factor: how many times as long kernels take that pass the caches.
        cache: bytes of a rank's share of the last cache.
    """

    model: ComputeModel
    factor: float
    cache: float

    def __str__(self) -> str:
        return str(self.model)

    @property
    def loop(self) -> float:
        return self.model.loop

    def seconds(self, work: Work, device: Device) -> float:
        passing = (self.model.seconds(part, device) for part in work.parts or (work,) if self._passes(part))
        return self.model.seconds(work, device) + (self.factor - 1) * sum(passing)

    def report(self) -> tuple[str, ...]:
        return self.model.report()

    def _passes(self, work: Work) -> bool:
        return work.nbytes > self.cache * work.num_kernels and kernel_class(work.name) not in COMPUTING


def contention(model: ComputeModel, place: Placement) -> ComputeModel:
    """What the model's prices are among the ranks of a placement; the same where they share no memory."""
    sharing = place.sharing
    if sharing is None or sharing.memory_slowdown <= sharing.slowdown or model.queued:
        return model
    return Crowded(model, sharing.memory_slowdown / sharing.slowdown, sharing.cache / sharing.ranks)
