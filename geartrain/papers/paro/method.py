"""PaRO: shards parameters, gradients and optimizer state each within a node, over all nodes, or not at all."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal, get_args

from geartrain.auto.layout_search.base import ShardingSearch
from geartrain.auto.layout_search.evaluator import LayoutEvaluator, fit_with_fewest_microbatches
from geartrain.common.errors import StrategyError
from geartrain.compare.conformance.claims import Claims, Equivalence
from geartrain.core.options.fields import Count
from geartrain.core.strategy import Paper, Roles
from geartrain.simulator.descriptions import describes
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.model_parallel.parallel import Parallel

PaROSharding = Literal["NNN", "NNI", "NII", "INI", "III", "NNG", "NIG", "NGG", "ING", "IIG", "IGG", "GNG", "GIG", "GGG"]
"""Sharding of parameters, gradients and optimizer state: N is none, I is intra-group and G is global."""

_CHUNKS_BY_COLLECTIVE = {"flat": 0, "two_level": 1, "overlapped": 4}


@dataclass(frozen=True, kw_only=True)
class PaRO(ShardingSearch):
    """Shards parameters, gradients and optimizer state separately: not (N), intra-group (I) or globally (G).

        each micro-batch    all-gather parameters, reduce-scatter gradients     over the ranks that shard them
        each step           reduce gradients to the optimizer's shards, update, and gather parameters back

    NNN is `ddp`, NNG `zero1`, NGG `zero2`, GGG `fsdp` and III `hsdp`.

    Differs from the paper: the step graph ranks the combinations, with overlap. Updated parameters are gathered in the
    next forward pass. HO-Ring overlaps four chunks of the backend's collectives instead of single ring steps.

    Args:
        sharding: one letter each for parameters, gradients and optimizer state; none: the fastest that fits.
        group_size: workers per group; none: those of one node.
        collectives: global collectives are "flat", run within and across groups in turn ("two_level"), or do both at
            once ("overlapped", the paper's HO-Ring); none: the fastest.

    Costs, between groups: one reduction and one all-gather per step, or per micro-batch for the states marked G.

    Use it with gradient accumulation if links between nodes are slow and `hsdp` does not fit.

    Example:
        >>> str(PaRO().build_sharding_layout("IIG", group_size=8, num_groups=4))
        'parallel:dp_shard=8,optim_shard=dp_replicate+dp_shard'
    """

    name = "paro"
    summary = "shards parameters, gradients and optimizer state each within nodes, globally or not at all"
    paper = Paper(
        title="Rethinking Memory and Communication Cost for Efficient Large Language Model Training",
        authors="Chan Wu and others",
        year=2023,
        venue="arXiv 2310.06003",
        section="abstract and code; the list of 14 combinations is derived",
    )

    sharding: PaROSharding | None = None
    group_size: Count | None = None
    collectives: Literal["flat", "two_level", "overlapped"] | None = None

    def roles(self, num_workers: int) -> Roles:
        if num_workers % (self.group_size or 1):
            raise StrategyError(f"paro: group_size={self.group_size} does not divide the {num_workers} worker(s)")
        return Roles()

    def build_sharding_layout(self, sharding: PaROSharding, group_size: int, num_groups: int) -> Parallel:
        """Return the layout for one choice of parameter, gradient and optimizer sharding, with flat collectives."""
        intra_group = Parallel.param_shard if group_size > 1 else "off"
        all_ranks = "dp_replicate+dp_shard" if num_groups > 1 else intra_group
        axes = {"N": "off", "I": intra_group, "G": all_ranks}
        return self.base_layout(
            dp_shard=group_size,
            param_shard=axes[sharding[0]],
            grad_shard=axes[sharding[1]],
            optim_shard=axes[sharding[2]],
            activation_checkpoint=self.activation_checkpoint,
        )

    def propose_layouts(self, evaluator: LayoutEvaluator) -> None:
        workers = evaluator.placement.num_workers
        group_size = self.group_size or math.gcd(*evaluator.placement.workers_per_node.values())
        counts = self.candidate_microbatch_counts(evaluator.batch // workers)
        shardings = (self.sharding,) if self.sharding else get_args(PaROSharding)
        chunk_counts = list(_CHUNKS_BY_COLLECTIVE.values())
        if self.collectives:
            chunk_counts = [_CHUNKS_BY_COLLECTIVE[self.collectives]]
        for sharding in shardings:
            # With the optimizer state sharded within groups, and in IIG, every collective already has a single level.
            has_global_collectives = 1 < group_size < workers and sharding[2] != "I" and sharding != "IIG"
            candidates = chunk_counts if has_global_collectives else [0]
            layout = self.build_sharding_layout(sharding, group_size, workers // group_size)
            fitting = fit_with_fewest_microbatches(replace(layout, two_level_chunks=candidates[0]), counts, evaluator)
            if fitting:
                for chunks in candidates[1:]:
                    evaluator.evaluate(replace(fitting, two_level_chunks=chunks))


@describes(PaRO)
class PaROClaims(Claims):
    """The results that `paro` must reproduce."""

    def equivalences(self) -> Sequence[Equivalence]:
        return (
            Equivalence(PaRO(sharding="NNN", collectives="flat"), "equals", DDP()),
            Equivalence(PaRO(sharding="IIG", group_size=2), "close", DDP(), num_workers=4),
        )
