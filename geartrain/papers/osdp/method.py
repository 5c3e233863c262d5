"""OSDP: replicates as many operators of a fully sharded model as memory allows."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, replace

from geartrain.auto.layout_search.base import LayoutSearchCostModel, ShardingSearch
from geartrain.auto.layout_search.evaluator import LayoutEvaluator, with_microbatches
from geartrain.common.errors import InsufficientMemoryError
from geartrain.compare.conformance.claims import Claims, Equivalence
from geartrain.core.options.fields import Count
from geartrain.core.splits import candidate_batch_sizes
from geartrain.core.strategy import Paper
from geartrain.papers.osdp.partial_replication import PartiallyReplicatedLayouts
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import DEFAULT_COMPUTE, ComputeModel
from geartrain.simulator.descriptions import describes
from geartrain.simulator.workload.spec import Workload
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.model_parallel.parallel import Parallel

_DEFAULT_WEIGHT_SLICES = 4


@dataclass(frozen=True, kw_only=True)
class OSDP(ShardingSearch):
    """Chooses for each operator whether to replicate or to shard it, to be fastest within a memory limit.

        replicated      one all-reduce per step                                     all its state on each rank
        sharded         two all-gathers and a reduce-scatter per micro-batch        1/N of its state
        for each micro-batch size: minimize communication time within the limit     dynamic program

    Differs from the paper: the step graph decides what fits and ranks the plans, with overlap. Only `predict`
    searches the global batch, and only if none is given. All slices of an operator are sharded.

    Args:
        weight_slices: operator splitting: sharded linear layers gather their weight in this many slices; none: 4
            where nothing fits otherwise.

    Costs, per worker and step: (2 + q)(N - 1)/N times the model's size, if a fraction q of it is sharded.

    Use it if `ddp` does not fit, and `fsdp` waits for the network with memory to spare. Compare it with `zero2`.

    Example:
        >>> str(OSDP(memory_limit=8 * 2**30))
        'osdp:memory_limit=8GiB'
    """

    name = "osdp"
    summary = "replicates or shards each operator, to be fastest within a memory limit"
    paper = Paper(
        title="OSDP: Optimal Sharded Data Parallel for Distributed Deep Learning",
        authors="Youhe Jiang, Fangcheng Fu, Xupeng Miao, Xiaonan Nie, Bin Cui",
        year=2023,
        venue="IJCAI 2023, arXiv 2209.13258",
        section="abstract and code",
    )

    weight_slices: Count | None = None

    def propose_layouts(self, evaluator: LayoutEvaluator) -> None:
        base = self.base_layout(activation_checkpoint=self.activation_checkpoint)
        # More micro-batches only save memory, so the search ends at the first count at which a replicated model fits.
        for count in self.candidate_microbatch_counts(evaluator.batch // evaluator.placement.num_workers):
            replicated = with_microbatches(base, count)
            sharded = replace(replicated, dp_shard=0, weight_slices=self.weight_slices or 1)
            if evaluator.fits_in_memory(replicated):
                evaluator.evaluate(sharded)  # its smaller optimizer step can outweigh the all-gathers
                return
            if not evaluator.fits_in_memory(sharded):
                sharded = replace(sharded, weight_slices=self.weight_slices or _DEFAULT_WEIGHT_SLICES)
            if evaluator.fits_in_memory(sharded):
                _search_max_replication_that_fits(sharded, evaluator)

    def search_batch_size(
        self, workload: Workload, placement: Placement, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> int:
        """Return the global batch size whose best layout has the highest throughput, or the smallest if none fits.

        A larger batch spreads the communication over more samples, but leaves less memory for replicated operators.
        """
        # With gradient accumulation every batch would fit, so the number of micro-batches is not searched.
        num_microbatches = self.num_microbatches or 1
        search = replace(self, num_microbatches=num_microbatches)
        best_batch = num_microbatches * placement.num_workers
        best_throughput = 0.0
        for samples in candidate_batch_sizes():
            batch = samples * num_microbatches * placement.num_workers
            try:
                throughput = batch / search.search(workload, placement, batch, compute_model).seconds
            except InsufficientMemoryError:
                break
            if throughput > best_throughput:
                best_batch = batch
                best_throughput = throughput
        return best_batch


@describes(OSDP)
class OSDPCostModel(LayoutSearchCostModel):
    """The cost of a step of `osdp`, and of its search."""

    def planning_seconds(self, workload: Workload, num_workers: int) -> float:
        return 0.03 * len(workload.blocks)  # measured on GPT-2 XL, for which memory is short


@describes(OSDP)
class OSDPClaims(Claims):
    """The results that `osdp` must reproduce."""

    def equivalences(self) -> Sequence[Equivalence]:
        return (Equivalence(OSDP(), "close", DDP()),)


def _search_max_replication_that_fits(sharded: Parallel, evaluator: LayoutEvaluator) -> None:
    """Bisect for the most replicated layout that fits. The evaluator remembers the fastest of those that it sees."""
    layouts = PartiallyReplicatedLayouts(sharded, evaluator.workload, evaluator.placement)
    bisect_left(layouts, True, key=lambda layout: not evaluator.fits_in_memory(layout))
