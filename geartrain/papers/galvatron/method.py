"""Galvatron: chooses data, sharded and tensor parallelism for each layer, and the number of pipeline stages."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from geartrain.auto.layout_search.base import LayoutSearchCostModel, PipelineLayoutSearch
from geartrain.auto.layout_search.evaluator import LayoutEvaluator, with_balanced_pipeline_stages
from geartrain.compare.conformance.claims import Claims, Equivalence
from geartrain.core.layout import schedule_accepts_microbatches
from geartrain.core.strategy import Paper
from geartrain.papers.galvatron.layer_costs import LayerCostModel
from geartrain.papers.galvatron.per_layer_search import PerLayerSearch
from geartrain.simulator.descriptions import describes
from geartrain.simulator.workload.spec import Workload
from geartrain.strategies.data_parallel.ddp import DDP

_MAX_COUNTS_PER_DEGREE = 5
"""Number of micro-batch counts whose layers fit that are tried at each pipeline degree."""


@dataclass(frozen=True, kw_only=True)
class Galvatron(PipelineLayoutSearch):
    """Searches for the fastest mix of data, sharded, tensor and pipeline parallelism, with a plan for each layer.

        for each pipeline degree and number of micro-batches:
            choices = (tensor degree, rank order, sharded or not)               decision tree
            for each stage: minimize layer + redistribution time in memory      dynamic program

    Differs from the paper: costs come from the step graph instead of profiling. Stages balance time instead of memory.
    The global batch stays as given. Degrees need not be powers of two.

    Args:
        pp: number of pipeline stages; none: search.
        schedule: pipeline schedule; the paper uses "gpipe".
        extended: add per-layer activation checkpointing and ZeRO-1, and use sequence parallelism.

    Costs: those of `parallel`, and all-gathers of activations where tensor parallelism changes between layers.

    Use it if the fastest uniform layout just fails to fit, so that only some layers need to save memory.

    Example:
        >>> str(Galvatron(pp=2, extended=False))
        'galvatron:pp=2,extended=false'
    """

    name = "galvatron"
    summary = "searches data, sharded, tensor and pipeline parallelism, with a plan for each layer"
    paper = Paper(
        title="Galvatron: Efficient Transformer Training over Multiple GPUs Using Automatic Parallelism",
        authors="Xupeng Miao and others",
        year=2022,
        venue="PVLDB 16(3), arXiv 2211.13878",
        section="abstract and code",
    )

    schedule: Literal["1f1b", "gpipe", "zero_bubble"] = "1f1b"
    extended: bool = True

    def propose_layouts(self, evaluator: LayoutEvaluator) -> None:
        searches = []
        for pp in self.candidate_pipeline_degrees(evaluator):
            searches += self._build_per_layer_searches(pp, evaluator)
        # The estimates are optimistic, so a search that loses even by its own can be skipped.
        for search in sorted(searches, key=lambda search: search.estimated_seconds):
            if search.estimated_seconds < evaluator.best_step_seconds:
                search.evaluate_uniform_layouts()
                search.evaluate_per_layer_layouts()
        if searches and not evaluator.best:  # nothing fits so far
            leanest = min(searches, key=lambda search: search.min_bytes)
            leanest.evaluate_per_layer_layouts()

    def _build_per_layer_searches(self, pp: int, evaluator: LayoutEvaluator) -> list[PerLayerSearch]:
        """Search for each layer's parallelism with `pp` pipeline stages and increasing numbers of micro-batches."""
        schedule = self.schedule if pp > 1 else "1f1b"
        base = self.base_layout(pp=pp, schedule=schedule)
        costs = LayerCostModel(with_balanced_pipeline_stages(base, evaluator), evaluator, extended=self.extended)
        candidates = self.candidate_microbatch_counts(evaluator.batch)
        possible = [count for count in candidates if costs.list_parallelism_choices(count)]
        # Prefer counts that fill the pipeline. If there is none, take the largest, which zero bubble cannot run.
        counts = [count for count in possible if count >= pp and schedule_accepts_microbatches(schedule, pp, count)]
        if not counts and self.schedule != "zero_bubble":
            counts = possible[-1:]

        searches = []
        num_fitting = 0
        for count in counts:
            search = PerLayerSearch(costs, count, costs.list_parallelism_choices(count))
            searches.append(search)
            if math.isfinite(search.estimated_seconds):
                num_fitting += 1
            if num_fitting == _MAX_COUNTS_PER_DEGREE:
                break
        return searches


@describes(Galvatron)
class GalvatronCostModel(LayoutSearchCostModel):
    """The cost of a step of `galvatron`, and of its search."""

    def planning_seconds(self, workload: Workload, num_workers: int) -> float:
        return 2.0 + 0.1 * len(workload.blocks) * math.sqrt(num_workers)  # VGG-16 takes over 3 s on 4 workers


@describes(Galvatron)
class GalvatronClaims(Claims):
    """The results that `galvatron` must reproduce."""

    def equivalences(self) -> Sequence[Equivalence]:
        return (Equivalence(Galvatron(), "close", DDP(), tolerance=1e-5),)
