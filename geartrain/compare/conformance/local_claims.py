"""The claims of `local_sgd` and its presets."""

from __future__ import annotations

from collections.abc import Sequence

from geartrain.compare.conformance.claims import Claims, Equivalence
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.local.diloco import DiLoCo
from geartrain.strategies.local.fedavg import FedAvg
from geartrain.strategies.local.local_sgd import LocalSGD
from geartrain.strategies.local.sparta import SPARTA
from geartrain.strategies.local.streaming_diloco import StreamingDiLoCo


class LocalSGDClaims(Claims):
    """The results that `local_sgd` must reproduce."""

    strategy: LocalSGD

    @property
    def matches_single_process(self) -> bool:
        return self.strategy.is_plain_on_one_worker

    def equivalences(self) -> Sequence[Equivalence]:
        return (
            Equivalence(LocalSGD(period=1), "close", DDP(), needs_linear_optimizer=True),
            Equivalence(LocalSGD(warmup=10**9), "equals", DDP()),
            Equivalence(LocalSGD(weights="equal"), "equals", LocalSGD()),
            Equivalence(LocalSGD(exchange="ring"), "equals", LocalSGD()),
        )


class DiLoCoClaims(LocalSGDClaims):
    """The results that `diloco` must reproduce."""

    def equivalences(self) -> Sequence[Equivalence]:
        return (
            Equivalence(DiLoCo(period=4, outer_lr=1.0, outer_momentum=0.0), "equals", LocalSGD()),
            Equivalence(DiLoCo(warmup=10**9), "equals", DDP()),
        )


class FedAvgClaims(LocalSGDClaims):
    """The results that `fedavg` must reproduce."""

    def equivalences(self) -> Sequence[Equivalence]:
        return (Equivalence(FedAvg(), "equals", LocalSGD()),)


class SPARTAClaims(LocalSGDClaims):
    """The results that `sparta` must reproduce."""

    def equivalences(self) -> Sequence[Equivalence]:
        return (Equivalence(SPARTA(density=1.0), "equals", LocalSGD(period=1)),)


class StreamingDiLoCoClaims(DiLoCoClaims):
    """The results that `streaming_diloco` must reproduce."""

    def equivalences(self) -> Sequence[Equivalence]:
        whole = StreamingDiLoCo(period=3, fragments=1, delay=0, local_weight=0.0)
        return (Equivalence(whole, "equals", DiLoCo(period=3)),)
