"""GossipFL: each worker averages a part of its model with one other worker, chosen for a fast link."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from torch import Tensor

from geartrain.comm.averaging.mixing import Mixing
from geartrain.comm.exchange_options import CodecName
from geartrain.common.errors import IncompatibleComponents
from geartrain.compare.conformance.claims import Claims, Equivalence
from geartrain.core.options.fields import Count, Proportion
from geartrain.core.strategy import Paper, Requirements
from geartrain.core.strategy_api import Context
from geartrain.papers.gossipfl.peer_selection import PeerSelector
from geartrain.simulator.costs.dpsgd import DPSGDCostModel
from geartrain.simulator.descriptions import describes
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.decentralized.dpsgd import DPSGD, MixingSchedule


@dataclass(frozen=True, kw_only=True)
class GossipFL(DPSGD):
    """Sparse gossip: in each step, pairs of workers with a fast link average a part of their models (SAPS-PSGD).

        m       <- max(1, floor(density * n)) random indices, the same on all workers
        (i, j)  <- pairs of workers: a random matching of fast pairs, or of pairs not matched for `window` steps
                   if the recent ones do not connect all workers
        x_i[m]  <- (x_i[m] + x_j[m]) / 2
        x_i     <- x_i - lr * g_i             with the task's optimizer, before or after the exchange
        result     the mean of all models, by one all-reduce at the end

    Here g_i is the gradient of worker i, and x_i its model.

    It is `dpsgd` with a random mask and its own choice of neighbors, and takes its other options, such as `period`.

    Differs from the paper: the time of an exchange is measured for all pairs at the start, and not given as a matrix; a
    fixed fraction of the pairs counts as fast, instead of those above a bandwidth threshold; all workers compute the
    pairs themselves, without a coordinator. If the fast links cannot pair all workers, only the rest are paired at
    random; the authors' code then ignores bandwidth altogether. Indices are drawn from the whole model, not from each
    tensor.

    Args:
        density: fraction of the model that is exchanged, in (0, 1]; none: 0.01, as in the paper.
        order: "adapt_then_combine": update, then exchange; "combine_then_adapt": gradients of the model before the
            exchange, applied after it, as in the paper's proof.
        fast_fraction: fraction of the pairs that count as fast, in (0, 1]; 0.4 as in the authors' simulation. With 1
            all pairs are equal, and nothing is measured.
        window: number of steps for which a pair counts as connected after an exchange, 1 or more. The authors' code
            uses 2, with which recent pairs connect all workers too rarely; the default here is 10.

    Costs, per worker and step, for n values: density * n elements in one message. At the start W - 1 rounds of 3 such
    messages; at the end an all-reduce of the model. Each worker computes the
    matching of a step itself, which takes 1 ms for 32 workers and 8 ms for 100.

        T = t_c + alpha + density n element_size / B,    B of the slowest pair of the step

    Here W is the number of workers, alpha the latency of a message, B the link bandwidth, and t_c the compute time of a
    step.

    Use it between many sites with slow links of different bandwidth, if none can be a server or traffic is what costs.
    Do not use it for few workers on equal links, where models agree better with `local_sgd` for the same number of
    bytes. Batch-norm statistics stay local until the end. All workers must take the same number of steps.

    Example:
        >>> str(GossipFL(density=0.1, fast_fraction=1.0))
        'gossipfl:density=0.1,fast_fraction=1.0'
    """

    name = "gossipfl"
    summary = "sparse gossip: each step, pairs of workers with a fast link average a part of their models"
    paper = Paper(
        title="GossipFL: A Decentralized Federated Learning Framework With Sparsified and Adaptive Communication",
        authors="Zhenheng Tang, Shaohuai Shi, Bo Li, Xiaowen Chu",
        year=2023,
        venue="IEEE TPDS 34(3), first as SAPS-PSGD in arXiv 2002.09692",
        section="abstracts, the appendix and the authors' code",
    )
    requirements = Requirements(attachable=True, timing_dependent=True)

    order: Literal["combine_then_adapt", "adapt_then_combine"] = "adapt_then_combine"
    codec: CodecName = "random_k"
    fast_fraction: Proportion = 0.4
    window: Count = 10

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.graph != DPSGD.graph or self.hierarchical:
            raise IncompatibleComponents(
                f"gossipfl pairs single workers by their links, so it takes no graph or groups.\n  got: {self}\n"
                "  use: dpsgd:codec=random_k"
            )

    def create_schedule(self, ctx: Context, num_replicas: int, flats: Sequence[Tensor]) -> MixingSchedule:
        if num_replicas == 1:
            return super().create_schedule(ctx, num_replicas, flats)
        density = 1.0 if self.mask is None else self.mask.density
        peers = PeerSelector.from_measurement(ctx, flats, density, self.fast_fraction, window=self.window)
        return PairSchedule(peers, num_replicas)


@describes(GossipFL)
class GossipFLCostModel(DPSGDCostModel):
    """The cost of a step of `gossipfl`."""

    is_analytical = False  # the pairs depend on measured times


@describes(GossipFL)
class GossipFLClaims(Claims):
    """The results that `gossipfl` must reproduce."""

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (
            Equivalence(GossipFL(density=1.0), "close", DDP(), num_workers=2, needs_linear_optimizer=True),
            Equivalence(GossipFL(density=1.0, order="combine_then_adapt"), "equals", DPSGD(), num_workers=2),
        )


class PairSchedule(MixingSchedule):
    """Lets each worker average with one partner. With an odd number of workers, one has none."""

    saved = ("_peers",)

    def __init__(self, peers: PeerSelector, num_workers: int) -> None:
        self._peers = peers
        self._num_workers = num_workers

    def mixing(self, index: int) -> Mixing:
        partners: list[tuple[int, ...]] = [()] * self._num_workers
        for first, second in self._peers.pairs(index):
            partners[first] = (second,)
            partners[second] = (first,)
        return Mixing.with_equal_weights(tuple(partners))
