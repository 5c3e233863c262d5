"""The baseline of the layout searches: the best layout of a grid in which all layers have the same plan."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import product

from geartrain.common.errors import StrategyError
from geartrain.models.workloads import get_workload
from geartrain.perf.cluster import Cluster
from geartrain.run.predict.run_spec import RunSpec
from geartrain.strategies.cost_cache import CostCache
from geartrain.strategies.model_parallel.layout_search.base import LayoutSearch
from geartrain.strategies.model_parallel.layout_search.evaluator import (
    EvaluatedLayout,
    LayoutEvaluator,
    default_tensor_budget,
)
from geartrain.strategies.model_parallel.parallel import Parallel
from geartrain.strategies.model_parallel.search_space import CandidateLayout, LayoutSearchSpace, divisors


class LayoutExperiment:
    """Compares layouts for one model, cluster and global batch under one memory limit, in GiB of tensors."""

    def __init__(self, workload: str, cluster: Cluster, ranks: int, batch: int, limit_gib: int | None = None) -> None:
        model = get_workload(workload, cluster.nodes[0].device)
        self._spec = RunSpec(workload=model, cluster=cluster, strategy=Parallel(), ranks=ranks, batch=batch)
        self._limit = limit_gib * 2**30 if limit_gib else default_tensor_budget(self._spec.placement())

    def new_evaluator(self) -> LayoutEvaluator:
        spec = self._spec
        costs = CostCache(spec.workload)
        return LayoutEvaluator(costs, spec.placement(), spec.batch, spec.framework_compute_model, self._limit)

    @property
    def limit_gib(self) -> int:
        return round(self._limit / 2**30)

    def search(self, search: LayoutSearch) -> EvaluatedLayout | None:
        """Return the best layout that `search` finds, or None if none fits."""
        evaluator = self.new_evaluator()
        search.propose_layouts(evaluator)
        return evaluator.best

    def best_uniform(self, space: LayoutSearchSpace | None = None) -> EvaluatedLayout | None:
        """Return the best layout of a grid over degrees, ZeRO stages, schedules, checkpointing and micro-batches."""
        evaluator = self.new_evaluator()
        space = space or LayoutSearchSpace()
        for layout in filter(space.supports, self._enumerate_grid(space)):
            counts = [count for count in divisors(layout.batch // layout.dp) if count >= layout.pp]
            for checkpoint in space.checkpoints if counts else ():
                strategy = replace(layout, activation_checkpoint=checkpoint).to_parallel_strategy()
                with suppress(StrategyError):  # the model's heads or blocks do not divide
                    if _tune_microbatches(strategy, counts, evaluator):
                        break
        return evaluator.best

    def _enumerate_grid(self, space: LayoutSearchSpace) -> Iterator[CandidateLayout]:
        ranks = self._spec.ranks
        per_node = self._spec.cluster.nodes[0].devices_per_node
        for pp, tp in product([1, 2, 4, 8, 16], divisors(max(2, per_node))):
            dp, remainder = divmod(ranks, pp * tp)
            if remainder:
                continue
            mesh = CandidateLayout(ranks=ranks, batch=self._spec.batch, pp=pp, tp=tp, sequence_parallel=tp > 1)
            if pp > 1:
                for schedule in (*space.schedules, "gpipe"):
                    yield replace(mesh, dp_shard=dp, schedule=schedule, virtual_stages=1 + (schedule == "interleaved"))
                continue
            yield mesh
            for dp_shard, sharding in product(divisors(dp)[1:], space.shardings):
                yield replace(mesh, dp_shard=dp_shard, sharding=sharding)


def _tune_microbatches(strategy: Parallel, counts: list[int], evaluator: LayoutEvaluator) -> bool:
    """Try more micro-batches until that is slower than the best layout. Return whether memory was no obstacle."""
    previous = None
    always_fit = True
    for count in counts:
        variant = replace(strategy, num_microbatches=count)
        seconds = evaluator.evaluate(variant).seconds
        always_fit &= evaluator.fits_in_memory(variant) or seconds > evaluator.best_step_seconds
        is_slowing = strategy.pp == 1 or (previous is not None and seconds > previous)
        # With at least one micro-batch per stage, more of them can at most halve the step.
        if seconds >= evaluator.best_step_seconds * (1 if is_slowing else 2):
            break
        previous = seconds
    return always_fit
