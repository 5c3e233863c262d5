"""Search for the fastest parallel layout that fits in memory.

There are too many layouts to predict them all. The search scans the combinations of tensor and pipeline degrees, then
improves the best few by changing one option or up to three degrees at a time.
Each layout gets the largest micro-batch that fits with each activation checkpointing mode.

A layout is predicted only if its lower bounds leave open that it fits and changes the result. The search decides
nothing else by the bounds, so it finds the same layouts without them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from heapq import heapify, heappop, heappush
from itertools import product
from typing import Any

from geartrain.auto.layout_search.bounds import LayoutBounds
from geartrain.auto.layout_search.candidate import PredictedLayout
from geartrain.auto.layout_search.predictor import LayoutPredictor
from geartrain.auto.layout_search.space import (
    CandidateLayout,
    candidate_accumulation_rounds,
)
from geartrain.common.divisors import divisors
from geartrain.core.layout import schedule_accepts_microbatches
from geartrain.simulator.graph.model_structure import analyze_structure
from geartrain.simulator.prediction.prediction import Prediction, fits_host_memory

_MAX_PIPELINE_STAGES = 16
_MAX_CONTEXT_PARALLEL_DEGREE = 32
_MAX_VIRTUAL_STAGES = 5
_MAX_MICROBATCHES = 4096
_INITIAL_MICROBATCHES_PER_STAGE = 8  # more would shorten the pipeline bubble by less than an eighth of a step
_MIN_SPEEDUP = 1.005
"""A layout replaces a simpler one only if it is faster by this factor."""
_MAX_SLOWDOWN_TO_REFINE = 1.5
"""A model-parallel layout is not tuned further if it is slower than the best by this factor."""


@dataclass(frozen=True)
class _LayoutVariants:
    """Variants of one layout, with their lower bounds: first smaller micro-batches, then more pipeline rounds."""

    layouts: Sequence[CandidateLayout]
    bounds: LayoutBounds | None

    def rough_score(self) -> float:
        """Return a lower bound on the ranking scores of all the layouts."""
        return min(map(self.bounds.rough_score, self.layouts)) if self.bounds else 0.0

    def score(self, layouts: Iterable[CandidateLayout], limit: float) -> float:
        """Return a tighter bound for some of the layouts, or `limit` if that is lower."""
        if self.bounds is None:
            return 0.0
        for layout in layouts:
            if self.bounds.rough_score(layout) < limit:
                limit = min(limit, self.bounds.score(layout))
        return limit

    def may_have_room(self, layout: CandidateLayout) -> bool:
        return self.bounds is None or self.bounds.verdict(layout) == "fits"


class MeshSearch:
    """Searches the allowed combinations of parallelism for `ranks` devices and a global batch of `batch` samples."""

    def __init__(self, predict: LayoutPredictor, ranks: int, batch: int) -> None:
        self._predict = predict
        self._ranks = ranks
        self._batch = batch
        self._space = predict.request.layout_space
        self._workload = predict.request.framework_profile.adapt_workload(predict.request.workload)
        self._devices_per_node = predict.request.cluster.nodes[0].devices_per_node
        self._degrees = self._valid_parallel_degrees()
        self._predicted = dict[CandidateLayout, Prediction | None]()
        self._tried = dict[CandidateLayout, _LayoutVariants]()

    def run(self, num_meshes: int = 1) -> list[PredictedLayout]:
        """Return the best layout found for each of the best `num_meshes` device meshes, best first.

        The list is empty if nothing fits.
        """
        # Context parallelism and then CPU offloading are slow, so each is tried only if memory is short.
        best = self._search_from(self._initial_layouts())
        best = best or self._search_from(self._long_context_layouts())
        offloaded = (replace(layout, cpu_offload=True) for layout in self._initial_layouts())
        if best is None:
            best = self._search_from(offloaded)
        elif best.prediction.verdict == "tight":  # offloading may be faster, since it allows larger micro-batches
            faster = self._find_fastest(offloaded, best.prediction.step_time / self._batch)
            if faster is not None:
                best = self._hill_climb(faster)
        return [] if best is None else [best, *self._best_of_other_meshes(best, num_meshes - 1)]

    def predict_lowest_memory_layouts(self) -> Iterator[Prediction]:
        """Predict each device mesh with the smallest micro-batches and most checkpointing, also with offloading."""
        for layout in self._lowest_memory_layouts():
            for variant in (layout, replace(layout, cpu_offload=True)):
                if self._is_supported(variant) and (prediction := self._predict_layout(variant)):
                    yield prediction

    def _fits_with_margin(self, layout: CandidateLayout) -> bool:
        bounds = self._predict.bounds(layout)
        if bounds is not None and bounds.verdict(layout) != "fits":
            return False
        prediction = self._predict_layout(layout)
        return prediction is not None and self._has_room(prediction)

    def _has_room(self, prediction: Prediction) -> bool:
        if self._predict.request.must_surely_fit:
            return prediction.surely_fits
        return prediction.verdict == "fits"

    def _fits_with_less_recomputation(self, layout: CandidateLayout) -> bool:
        modes = self._space.checkpoints
        for mode in modes[: modes.index(layout.activation_checkpoint)]:
            lighter = replace(layout, activation_checkpoint=mode)
            if self._is_supported(lighter) and self._fits_with_margin(lighter):
                return True
        return False

    def _lowest_memory_layouts(self) -> Iterator[CandidateLayout]:
        for layout in (*self._initial_layouts(), *self._long_context_layouts()):
            count = self._microbatch_counts(layout)[-1]
            leanest = replace(layout, num_microbatches=count, activation_checkpoint=self._space.checkpoints[-1])
            if self._is_supported(leanest):
                yield leanest

    def _best_of_other_meshes(self, best: PredictedLayout, count: int) -> list[PredictedLayout]:
        """Return the best tried layout of each of the `count` next best device meshes that do not outrank `best`."""
        if not count:
            return []
        by_mesh = dict[Hashable, PredictedLayout]()

        def order(
            candidate: PredictedLayout,
        ) -> tuple[float, int, str]:  # the simpler of two equally fast layouts first
            strategy = str(candidate.prediction.spec.strategy)
            return candidate.ranking_score, len(strategy), strategy

        def limit(variants: _LayoutVariants) -> float:
            scores = sorted(candidate.ranking_score for candidate in by_mesh.values())
            best_of_mesh = by_mesh.get(_mesh(variants.layouts[0]))
            to_beat = min(scores[count - 1 :], default=math.inf)
            return math.nextafter(min(to_beat, best_of_mesh.ranking_score if best_of_mesh else math.inf), math.inf)

        others = [variants for start, variants in self._tried.items() if _mesh(start) != _mesh(best.layout)]
        for index, candidate in self._predict_most_promising(others, limit):
            if candidate.ranking_score >= best.ranking_score:
                mesh = _mesh(others[index].layouts[0])
                by_mesh[mesh] = min(by_mesh.get(mesh, candidate), candidate, key=order)
        return sorted(by_mesh.values(), key=order)[:count]

    def _valid_parallel_degrees(self) -> dict[str, list[int]]:
        """Return the degrees to try for each kind of model parallelism. Tensor parallelism stays within a node."""
        layers = analyze_structure(self._workload).layer_by_parameter.values()
        heads = math.gcd(*(layer.num_slices for layer in layers if layer.role == "columns")) or 1
        experts = math.gcd(*(layer.num_slices for layer in layers if layer.role == "experts")) or 1
        degrees = {
            "tp": divisors(math.gcd(heads, self._ranks), max(self._devices_per_node, 2)),
            "cp": divisors(math.gcd(self._workload.recipe.seq_len or 1, self._ranks), _MAX_CONTEXT_PARALLEL_DEGREE),
            "pp": divisors(self._ranks, min(_MAX_PIPELINE_STAGES, max(1, len(self._workload.blocks) // 2))),
            "ep": divisors(math.gcd(experts, self._ranks), experts),
        }
        for axis in degrees:
            suits_optimizer = axis == "pp" or self._predict.request.optimizer_allows_tensor_sharding
            if axis not in self._space.axes or not suits_optimizer:
                degrees[axis] = [1]
        return degrees

    def _initial_layouts(self) -> Iterator[CandidateLayout]:
        """Yield a layout for each tensor and pipeline degree, with the least context parallelism that works."""
        return self._layouts_with_first_valid_cp(self._degrees["cp"])

    def _long_context_layouts(self) -> Iterator[CandidateLayout]:
        """Yield a layout for each tensor and pipeline degree, with as much context parallelism as possible."""
        return self._layouts_with_first_valid_cp(self._degrees["cp"][:0:-1])

    def _layouts_with_first_valid_cp(self, cp_degrees: Sequence[int]) -> Iterator[CandidateLayout]:
        base = CandidateLayout(ranks=self._ranks, batch=self._batch, sharding=self._space.shardings[0])
        for pp, tp in product(self._degrees["pp"], self._degrees["tp"]):
            for cp, ep in product(cp_degrees, reversed(self._degrees["ep"])):
                layout = self._with_parallel_degrees(base, tp=tp, pp=pp, cp=cp, ep=ep)
                if layout is not None:
                    yield layout
                    break

    def _with_parallel_degrees(self, layout: CandidateLayout, **degrees: Any) -> CandidateLayout | None:
        """Change parallel degrees, and reset the options that depend on them. Return None if the mesh is invalid."""
        mesh = replace(layout, **degrees)
        if self._ranks % (mesh.tp * mesh.cp * mesh.pp) or mesh.dp > self._batch or mesh.dp % mesh.ep:
            return None
        if self._batch % mesh.dp and (mesh.pp > 1 or not self._space.uneven_batches):
            return None
        max_microbatches = _INITIAL_MICROBATCHES_PER_STAGE * mesh.pp if mesh.pp > 1 else 1
        if min(layout.pp, mesh.pp) > 1:  # keep a micro-batch size that was already tuned for a pipeline
            keeping_size = min(self._batch // mesh.dp // layout.microbatch_size, _MAX_MICROBATCHES)
            max_microbatches = max(max_microbatches, keeping_size)
        request = self._predict.request
        suits_optimizer = request.optimizer_allows_tensor_sharding or request.optimizer_gathers_shards
        dp_shard = 1
        if suits_optimizer and self._space.shards_state:
            dp_shard = self._space.dp_shard or mesh.dp
        return replace(
            mesh,
            dp_shard=dp_shard,
            sequence_parallel=mesh.tp > 1 and bool(self._workload.sequence_blocks),
            num_microbatches=divisors(self._batch // mesh.dp, max_microbatches)[-1],
            schedule=mesh.schedule if mesh.pp > 1 else "1f1b",
            virtual_stages=mesh.virtual_stages if mesh.pp > 1 else 1,
        )

    def _search_from(self, layouts: Iterable[CandidateLayout]) -> PredictedLayout | None:
        """Improve the best data-parallel, the best other non-pipelined and the best pipelined of `layouts`."""
        by_kind = dict[tuple[bool, bool], list[CandidateLayout]]()
        for layout in layouts:
            by_kind.setdefault((layout.pp > 1, layout.uses_model_parallelism), []).append(layout)
        best = None
        for same_kind in by_kind.values():
            start = self._find_fastest(same_kind, _MAX_SLOWDOWN_TO_REFINE * best.ranking_score if best else math.inf)
            if start is not None:
                refined = self._hill_climb(start)
                if best is None or refined.ranking_score * _MIN_SPEEDUP < best.ranking_score:
                    best = refined
        return best

    def _hill_climb(self, best: PredictedLayout) -> PredictedLayout:
        """Improve a parallel layout by hill climbing: move to the fastest similar one until none is faster."""
        while True:
            layout = best.layout
            limit = best.ranking_score / _MIN_SPEEDUP
            neighbors = (*self._neighbors_by_option(layout), *self._neighbors_by_parallel_degree(layout))
            faster = self._find_fastest(neighbors, limit)
            faster = faster or self._find_fastest(self._neighbors_by_swapping_degrees(layout), limit)
            if faster is None:
                return best
            best = faster

    def _find_fastest(self, layouts: Iterable[CandidateLayout], limit: float) -> PredictedLayout | None:
        """Choose micro-batches and activation checkpointing for `layouts`, and return the fastest that fits.

        Of nearly equally fast ones the first wins. Returns None unless its score is below `limit`.
        """
        all_variants = [variants for layout in layouts for variants in self._variants_by_checkpoint_mode(layout)]
        found: list[tuple[int, PredictedLayout]] = []

        def current_limit(_: _LayoutVariants | None = None) -> float:
            return min([limit, *(candidate.ranking_score * _MIN_SPEEDUP for _, candidate in found)])

        for index, candidate in self._predict_most_promising(all_variants, current_limit):
            found.append((index, candidate))
        found.sort(key=lambda item: item[0])
        return next((candidate for _, candidate in found if candidate.ranking_score < current_limit()), None)

    def _predict_most_promising(
        self, all_variants: Sequence[_LayoutVariants], limit: Callable[[_LayoutVariants], float]
    ) -> Iterator[tuple[int, PredictedLayout]]:
        """Yield the layouts that fit, each with the index of its variants, in the order of their lower bounds.

        Those whose score is not below `limit` may be left out. The caller lowers it as it receives better ones.
        """
        queue = [(variants.rough_score(), index, False) for index, variants in enumerate(all_variants)]
        heapify(queue)
        while queue:
            bound, index, is_tight_bound = heappop(queue)
            variants = all_variants[index]
            if bound >= limit(variants):
                continue
            if not is_tight_bound:
                heappush(queue, (variants.score(variants.layouts, limit(variants)), index, True))
                continue
            if self._fits_with_less_recomputation(variants.layouts[0]):
                continue
            for candidate in self._shrink_microbatches(variants, limit(variants)):
                yield index, candidate

    def _neighbors_by_swapping_degrees(self, layout: CandidateLayout) -> Iterator[CandidateLayout]:
        """Yield `layout` with one parallel degree lowered, and others raised to make up for the memory."""
        axes = ("tp", "cp", "pp")
        larger = {axis: [degree for degree in self._degrees[axis] if degree > getattr(layout, axis)] for axis in axes}
        for lowered in axes:
            smaller = [degree for degree in self._degrees[lowered] if degree < getattr(layout, lowered)]
            if not smaller:
                continue
            first, second = (axis for axis in axes if axis != lowered)
            raises = [{axis: degree} for axis in (first, second) for degree in larger[axis][:2]]
            if larger[first] and larger[second]:
                raises.append({first: larger[first][0], second: larger[second][0]})
            for raised in raises:
                if changed := self._with_parallel_degrees(layout, **{lowered: smaller[-1]}, **raised):
                    yield changed

    def _neighbors_by_parallel_degree(self, layout: CandidateLayout) -> Iterator[CandidateLayout]:
        """Yield `layout` with the next smaller or larger degree of each kind of model parallelism."""
        for axis, degrees in self._degrees.items():
            # All-to-alls get much faster once they stay within a node, which small steps of ep may not reach.
            if axis != "ep":
                degrees = _adjacent_values(degrees, getattr(layout, axis))
            for degree in degrees:
                if changed := self._with_parallel_degrees(layout, **{axis: degree}):
                    yield changed

    def _neighbors_by_option(self, layout: CandidateLayout) -> Iterator[CandidateLayout]:
        """Yield `layout` with another sharding, micro-batch size or pipeline schedule."""
        if layout.pp > 1:
            yield from self._neighbors_by_pipeline_schedule(layout)
        else:
            yield from self._neighbors_by_sharding(replace(layout, num_microbatches=1))
        for count in _adjacent_values(self._microbatch_counts(layout), layout.num_microbatches):
            yield replace(layout, num_microbatches=count)

    def _neighbors_by_sharding(self, layout: CandidateLayout) -> Iterator[CandidateLayout]:
        """Yield `layout` with other numbers of shards and other ZeRO stages."""
        in_node = divisors(layout.dp, max(2, self._devices_per_node // (layout.tp * layout.cp)))[-1]
        nearby = _adjacent_values(divisors(layout.dp, layout.dp), layout.dp_shard)
        for dp_shard in sorted({1, in_node, layout.dp, *nearby}):
            yield replace(layout, dp_shard=dp_shard)
        for sharding in self._space.shardings:
            yield replace(layout, sharding=sharding, dp_shard=layout.dp_shard if layout.dp_shard > 1 else layout.dp)

    def _neighbors_by_pipeline_schedule(self, layout: CandidateLayout) -> Iterator[CandidateLayout]:
        for schedule in self._space.schedules:
            if schedule == "interleaved":
                for chunks in range(2, _MAX_VIRTUAL_STAGES + 1):
                    yield replace(layout, schedule=schedule, virtual_stages=chunks)
            else:
                yield replace(layout, schedule=schedule, virtual_stages=1)

    def _variants_by_checkpoint_mode(self, layout: CandidateLayout) -> Iterator[_LayoutVariants]:
        if layout.dp_shard * layout.cp == 1:  # nothing is sharded, so all ZeRO stages are the same
            layout = replace(layout, sharding=self._space.shardings[0])
        for mode in self._space.checkpoints:
            start = replace(layout, activation_checkpoint=mode, pipeline_rounds=1)
            if self._is_supported(start):
                yield self._variants(start)

    def _variants(self, start: CandidateLayout) -> _LayoutVariants:
        if start not in self._tried:
            counts = [count for count in self._microbatch_counts(start) if count >= start.num_microbatches]
            layouts = [replace(start, num_microbatches=count) for count in counts]
            layouts = [layout for layout in layouts if self._is_supported(layout)]
            smallest = layouts[-1]
            if self._predict.request.framework_profile.keeps_receive_buffers:
                for rounds in candidate_accumulation_rounds(smallest.num_microbatches, smallest.pp):
                    in_rounds = replace(smallest, pipeline_rounds=rounds)
                    if self._is_supported(in_rounds):
                        layouts.append(in_rounds)
            self._tried[start] = _LayoutVariants(layouts, self._predict.bounds(start))
        return self._tried[start]

    def _shrink_microbatches(self, variants: _LayoutVariants, limit: float) -> Iterator[PredictedLayout]:
        """Yield the layouts of `variants` that fit in memory, up to the first that has room to spare.

        Layouts whose score is not below `limit` may be left out.
        """
        for index, layout in enumerate(variants.layouts):
            if variants.score(variants.layouts[index:], limit) >= limit:
                return
            # A layout that is too slow matters only if it has room to spare, which rules out the later ones.
            if variants.score([layout], limit) >= limit and not variants.may_have_room(layout):
                continue
            prediction = self._predict_layout(layout)
            if prediction is None:
                return
            fits = prediction.surely_fits if self._predict.request.must_surely_fit else prediction.fits
            if fits and self._has_host_memory(prediction):
                yield PredictedLayout(prediction=prediction, layout=layout)
            if self._has_room(prediction):
                return

    def _has_host_memory(self, prediction: Prediction) -> bool:
        return not self._predict.request.limits_unknown_host_memory or fits_host_memory(prediction)

    def _microbatch_counts(self, layout: CandidateLayout) -> list[int]:
        share = self._space.largest_share
        if share and self._space.microbatches:
            return sorted({math.ceil(share / 2**power) for power in range(share.bit_length() + 1)})
        return divisors(self._batch // layout.dp, _MAX_MICROBATCHES if self._space.microbatches else 1)

    def _is_supported(self, layout: CandidateLayout) -> bool:
        """Return whether the layout's options go together, and the framework can run them."""
        if layout.dp_shard % layout.ep or layout.num_microbatches < layout.pp or not self._space.supports(layout):
            return False
        if layout.dp_shard > 1 and not self._space.shards_state:
            return False
        if self._space.dp_shard not in (None, layout.dp_shard):
            return False
        if layout.schedule == "zero_bubble" and layout.activation_checkpoint == "selective":
            return False
        return schedule_accepts_microbatches(layout.schedule, layout.pp, layout.num_microbatches)

    def _predict_layout(self, layout: CandidateLayout) -> Prediction | None:
        """Return the predicted step cost, or None if the layout is invalid."""
        if layout not in self._predicted:
            self._predicted[layout] = self._predict.predict_layout(layout)
        return self._predicted[layout]


def _mesh(layout: CandidateLayout) -> Hashable:
    """Return what makes a layout worth listing beside another one."""
    return layout.tp, layout.cp, layout.pp, layout.ep, layout.dp_shard > 1


def _adjacent_values(values: Sequence[int], current: int) -> list[int]:
    """Return the elements just before and after `current` in `values`."""
    index = values.index(current)
    return [*values[max(0, index - 1) : index], *values[index + 1 : index + 2]]
