"""The claims of the peer-to-peer and gossip strategies."""

from __future__ import annotations

from geartrain.compare.conformance.claims import Claims, Equivalence
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.data_parallel.peer_to_peer import PeerToPeer
from geartrain.strategies.data_parallel.single import Single
from geartrain.strategies.decentralized.dpsgd import DPSGD


class PeerToPeerClaims(Claims):
    """The results that `peer_to_peer` must reproduce."""

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (
            Equivalence(PeerToPeer(), "equals", DDP()),
            Equivalence(PeerToPeer(kind="broadcast"), "equals", DDP()),
            Equivalence(PeerToPeer(sends="all_at_once"), "equals", DDP()),
            Equivalence(PeerToPeer(kind="broadcast", sends="all_at_once"), "equals", DDP()),
            Equivalence(PeerToPeer(kind="broadcast"), "equals", Single(), num_workers=1),
        )


class DPSGDClaims(Claims):
    """The results that `dpsgd` must reproduce."""

    def equivalences(self) -> tuple[Equivalence, ...]:
        uniform = DPSGD(graph="uniform", order="adapt_then_combine")
        return (
            Equivalence(uniform, "close", DDP(), needs_linear_optimizer=True),
            Equivalence(DPSGD(graph="uniform"), "equals", DPSGD(), num_workers=2),
            Equivalence(DPSGD(graph="random_ring"), "equals", DPSGD(), num_workers=2),
            Equivalence(DPSGD(graph="exponential"), "equals", DPSGD(), num_workers=2),
            Equivalence(DPSGD(graph="0-1"), "equals", DPSGD(), num_workers=2),
            Equivalence(DPSGD(codec="random_k", density=1.0), "equals", DPSGD()),
        )
