"""Search for a plan: batch size, then workers, then strategies and options; simulate the top few.

    batch        the smallest that fits with near-best synchronous throughput, with and without activation
                 checkpointing; later reduced to the smallest near-best one for the winning strategy
    workers      all, or as many as reach the minimum efficiency, or fewer if as fast
    layouts      device meshes, micro-batch sizes and activation checkpointing; see `MeshSearch`
    strategies   the others that are equivalent to synchronous training, tuned one option at a time
    ranking      seconds per sample; strategies that change convergence are not ranked, but listed if they are
                 faster, also with all workers, and across sharded replicas if they do not fit

Source: the planning procedure of Zou and others, 2017, arXiv 1709.06622. The search over strategies is ours.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial

from geartrain.auto.layout_search.candidate import PlanCandidate
from geartrain.auto.layout_search.mesh_search import MeshSearch
from geartrain.auto.layout_search.predictor import ProgressFn
from geartrain.auto.layout_search.space import list_hybrid_sharding_variants
from geartrain.common.errors import ConfigurationError, InsufficientMemoryError
from geartrain.core.options.fields import option_types
from geartrain.core.options.formatting import format_option_value
from geartrain.core.strategy import Strategy
from geartrain.core.strategy_parser import replace_options
from geartrain.planning import explanation, out_of_memory, reranking, scaling_bounds, search_space
from geartrain.planning.auto_parallel import AutoParallelSearchRunner
from geartrain.planning.batch_size import (
    NEAR_BEST_THROUGHPUT_FRACTION,
    BatchPlan,
    feasible_batch_plans,
    shortlist_batch_plans,
    strategy_for_batch_search,
)
from geartrain.planning.predict.memory_remedy import required_accumulation_factor
from geartrain.planning.predictor import Predictor
from geartrain.planning.settings import with_workload_options
from geartrain.planning.types import Plan, PlanRequest
from geartrain.simulator.costs.model import CostModel
from geartrain.strategies import parse
from geartrain.strategies.options import CheckpointOptions

_MIN_ACTIVATION_SAVING = 0.01
"""More micro-batches are tried only while they save this fraction of the activations."""

_MIN_SPEEDUP_FOR_MORE_WORKERS = 1.01
"""The planner uses more workers only if that multiplies the throughput by at least this factor."""
_MIN_SPEEDUP_FOR_LIBRARY = 1.1  # for a fused loss or 8-bit AdamW with which memory stays short
_REPLICA_TOO_LARGE_REASON = "it keeps all weights and gradients on each device, where they do not fit"
_MAX_SIMULATED_WORKERS = 16
"""Largest world size at which the planner tries strategies that must be simulated for lack of a cost formula."""


def plan(request: PlanRequest, progress: ProgressFn = lambda what: None) -> Plan:
    """Find the best training configuration for `request`.

    Args:
        request: Workload, cluster and constraints.
        progress: Receives a message before each prediction or simulation.

    Raises:
        InsufficientMemoryError: If no configuration fits in memory.
        ConfigurationError: If no configuration is valid.
    """
    plans: list[Plan] = []
    for variant in _ever_leaner(request):
        try:
            found = _plan(Predictor(variant, progress))
        except InsufficientMemoryError as error:
            shortage = error
            continue
        if found.best.analytical.verdict == "fits" and not any(found.best.analytical.peak_memory.host.values()):
            return found
        if not plans or found.best.ranking_score * _MIN_SPEEDUP_FOR_LIBRARY < plans[-1].best.ranking_score:
            plans.append(found)
    if not plans:
        raise shortage
    return plans[-1]


def _ever_leaner(request: PlanRequest) -> Iterator[PlanRequest]:
    """Yield the request, then with a fused loss, then also with 8-bit AdamW. Each needs one more library."""
    yield request
    if request.may_fuse_loss:
        yield request.with_fused_loss()
    if request.may_use_8bit_optimizer:
        workload = with_workload_options(request.workload, request.cluster, optimizer="adamw8bit")
        unsharded = replace(request.layout_space, shards_state=False)
        yield replace(request.with_fused_loss(), workload=workload, layout_space=unsharded)


def _plan_with_alternatives(predict: Predictor) -> Plan:
    predict.request = replace(predict.request, num_alternatives=PlanRequest.num_alternatives)
    return _plan(predict)


def _plan(predict: Predictor) -> Plan:
    request = predict.request
    tried = feasible_batch_plans(predict, request.ranks)
    candidates = search(predict, request.ranks, shortlist_batch_plans(tried))
    if not candidates:
        return _plan_with_per_layer_sharding(predict)
    best_with_all = candidates[0]
    for ranks in _preferred_worker_counts(predict, best_with_all):
        if ranks == request.ranks:
            break
        batch_plans = feasible_batch_plans(predict, ranks)
        with_fewer = search(predict, ranks, shortlist_batch_plans(batch_plans))
        if with_fewer:  # the framework may have no layout for this count, as when it cannot split the batch
            tried = batch_plans
            candidates = with_fewer
            break
    candidates = _retry_search_with_smaller_batch(predict, candidates, tried)
    searches = AutoParallelSearchRunner(predict, candidates, ranks, candidates[0].batch)
    candidates += searches.run()
    inexact = _convergence_changing_candidates(predict, candidates[0])
    if ranks != request.ranks:  # they communicate less, so the workers that were dropped may still help them
        inexact += _convergence_changing_candidates(predict, best_with_all)
    ranked = sorted(candidates, key=lambda candidate: candidate.ranking_score)
    if not (ranked[0].layout or ranked[0].found_by):  # simulating a layout would only replay its step graph
        ranked = reranking.rerank_by_simulation(ranked, predict)
    best = ranked[0]
    to_beat = best.time_per_sample / _MIN_SPEEDUP_FOR_MORE_WORKERS
    faster = [candidate for candidate in _best_per_strategy(inexact) if candidate.time_per_sample < to_beat]
    return Plan(
        request=request,
        best=best,
        runners_up=tuple(ranked[1:]),
        faster_inexact_candidates=tuple(faster),
        rejected=tuple(predict.rejected.items()),
        notes=(*explanation.plan_notes(predict, best, best_with_all), *searches.notes),
        skipped_searches=tuple(searches.skipped),
        with_alternatives=None if request.num_alternatives else partial(_plan_with_alternatives, predict),
    )


def _plan_with_per_layer_sharding(predict: Predictor) -> Plan:
    """Return the best layout found by tuning per-layer sharding and rank placement, or raise if none fits in memory."""
    request = predict.request
    searches = AutoParallelSearchRunner(predict, [], request.ranks, request.batch or request.ranks)
    if out_of_memory.sharded_state_fits(request):
        efficient = [found for found in searches.run() if found.analytical.efficiency >= request.min_efficiency]
        best = _best_candidate(efficient)
        if best is not None:
            return Plan(request=request, best=best, notes=tuple(searches.notes))
    raise out_of_memory.no_plan_error(predict)


def search(predict: Predictor, ranks: int, batches: Sequence[BatchPlan]) -> list[PlanCandidate]:
    """Return each strategy's fastest configuration that fits in memory, fastest first.

    Only strategies that produce the same weights as synchronous training are searched.
    """
    sizes = [batch_plan.global_batch_size for batch_plan in batches]
    if not sizes:  # plain data parallelism runs out of memory, or the batch needed no search
        sizes = [predict.request.batch or ranks]
    candidates = []
    for start in _strategies_to_tune(predict, ranks):
        best = _best_candidate(tune_strategy_options(predict, start, ranks, batch) for batch in sizes)
        if best is not None:
            candidates.append(best)
    for batch in sizes:
        for mesh in MeshSearch(predict, ranks, batch).run(1 + predict.request.num_alternatives):
            candidates.append(_as_named_preset(mesh))
    distinct = dict[str, PlanCandidate]()
    for candidate in sorted(candidates, key=lambda candidate: candidate.ranking_score):
        is_plain = candidate.strategy.name in ("single", "ddp")  # both searches find these
        key = candidate.strategy.name if is_plain else candidate.label
        distinct.setdefault(key, candidate)
    return list(distinct.values())


def _as_named_preset(candidate: PlanCandidate) -> PlanCandidate:
    """Replace the general `parallel` strategy by an equivalent named one, such as `fsdp`, if there is one."""
    assert candidate.layout is not None
    spec = replace(candidate.analytical.spec, strategy=candidate.layout.to_preset_strategy()).with_explicit_stages()
    return replace(candidate, analytical=replace(candidate.analytical, spec=spec))


def _strategies_to_tune(predict: Predictor, ranks: int) -> Iterator[Strategy]:
    """Yield the strategies that match synchronous SGD but are not based on a device mesh, and reject the others."""
    request = predict.request
    if not request.layouts_only:
        for name, reason in search_space.unrankable_strategies().items():
            predict.record_rejection(name, reason)
        replica_fits = out_of_memory.weights_and_gradients_fit(request)
        for start in search_space.initial_search_strategies(ranks, request.workload):
            if replica_fits or start.requirements.sequential_model:
                yield start
            else:
                predict.record_rejection(start, _REPLICA_TOO_LARGE_REASON)
    if request.framework_profile.is_eager:
        yield from search_space.registered_search_starts(ranks, request.workload)


def _best_candidate(candidates: Iterable[PlanCandidate | None]) -> PlanCandidate | None:
    """Return the first of the best training configurations, or None if all are None."""
    valid = [candidate for candidate in candidates if candidate is not None]
    return min(valid, key=lambda candidate: candidate.ranking_score, default=None)


def _retry_search_with_smaller_batch(
    predict: Predictor, candidates: list[PlanCandidate], tried: Sequence[BatchPlan]
) -> list[PlanCandidate]:
    """Repeat the search at a smaller batch size if the best strategy is nearly as fast there."""
    best = candidates[0]
    min_efficiency = predict.request.min_efficiency
    for batch_plan in tried:
        batch = batch_plan.global_batch_size
        if batch >= best.batch:
            break
        smaller = tune_strategy_options(predict, best.strategy, best.ranks, batch)
        if smaller is None:
            continue
        # An efficiency costs a further prediction, so it is read only if there is a minimum.
        if min_efficiency and smaller.analytical.efficiency < min(min_efficiency, best.analytical.efficiency):
            continue
        if smaller.analytical.throughput >= NEAR_BEST_THROUGHPUT_FRACTION * best.analytical.throughput:
            return search(predict, best.ranks, [batch_plan]) or candidates
    return candidates


def tune_strategy_options(predict: Predictor, start: Strategy, ranks: int, batch: int) -> PlanCandidate | None:
    """Search for a strategy's fastest option values, one option at a time. Return None if none fit in memory."""
    best = _evaluate_candidate(predict, start, ranks, batch)
    if best is None:
        best = _fit_by_checkpointing(predict, start, ranks, batch)
    for option, values in search_space.options_to_tune(start, predict.request.workload):
        if option == "servers":
            values = _server_counts_to_try(predict, ranks, batch)
        current = best.strategy if best else start
        evaluated = [best]
        for variant in _valid_strategy_variants(predict, current, option, values):
            if search_space.supports_world_size(variant, ranks):
                evaluated.append(_evaluate_candidate(predict, variant, ranks, batch))
        best = _best_candidate(evaluated)
    return best


def _fit_by_checkpointing(predict: Predictor, strategy: Strategy, ranks: int, batch: int) -> PlanCandidate | None:
    """Return the strategy with the fastest activation checkpointing mode that fits, if it has that option."""
    if not isinstance(strategy, CheckpointOptions):
        return None
    modes = predict.request.layout_space.checkpoints
    variants = _valid_strategy_variants(predict, strategy, "activation_checkpoint", modes)
    return _best_candidate(_evaluate_candidate(predict, variant, ranks, batch) for variant in variants)


def _valid_strategy_variants(
    predict: Predictor, strategy: Strategy, option: str, values: Sequence[object]
) -> Iterator[Strategy]:
    """Yield `strategy` with each other value of `option` that it accepts."""
    current = getattr(strategy, option)
    for value in values:
        if value == current:
            continue
        try:
            yield replace_options(strategy, **{option: value})
        except ConfigurationError as error:
            text = format_option_value(value, option_types(type(strategy))[option])
            predict.record_rejection(f"{strategy} with {option}={text}", str(error).splitlines()[0])


def _server_counts_to_try(predict: Predictor, ranks: int, batch: int) -> list[int]:
    """Return the parameter server counts to try: the fewest that hide communication (+/- 1), 1, and one per worker."""
    bound = explanation.required_servers(predict, ranks, batch)
    counts = {1, ranks}
    if bound:
        counts |= {bound - 1, bound, bound + 1}
    return [count for count in sorted(counts) if 1 <= count <= 2 * ranks]


def _evaluate_candidate(predict: Predictor, strategy: Strategy, ranks: int, batch: int) -> PlanCandidate | None:
    """Predict the cost of one training configuration, using more micro-batches if it would run out of memory.

    Returns None if it is invalid or still does not fit.
    """
    previous_excess = math.inf
    while (prediction := predict(strategy, ranks, batch)) is not None:
        if ranks > 1 and not prediction.max_bytes_sent:
            predict.record_rejection(strategy, "its workers exchange nothing here: all would do the same work")
            return None
        if prediction.fits:
            return PlanCandidate(analytical=prediction)
        excess = required_accumulation_factor(prediction)
        smaller = search_space.with_more_microbatches(strategy, ranks, batch, excess)
        # A schedule that runs all forward passes first saves nothing, however many micro-batches it gets.
        if smaller is None or excess > (1 - _MIN_ACTIVATION_SAVING) * previous_excess:
            predict.record_rejection(strategy, out_of_memory.describe_memory_shortage(prediction.peak_memory))
            return None
        if search_space.accumulation_steps(strategy) > ranks:  # Other pipelines save once each stage has one.
            previous_excess = excess
        strategy = smaller
    return None


def _preferred_worker_counts(predict: Predictor, best: PlanCandidate) -> Iterator[int]:
    """Yield worker counts to train with, best first, given the best configuration that uses all available ones."""
    request = predict.request
    if request.min_efficiency and best.analytical.efficiency < request.min_efficiency:
        yield from _efficient_worker_counts(predict, best)
        return
    if request.gpu:
        yield request.ranks
        return
    throughput = {best.ranks: best.analytical.throughput}
    for count in reversed(_smaller_world_sizes(request)):
        # The best strategy for many workers may be poor for few, such as a pipeline that leaves most of them idle.
        throughput[count] = 0.0
        for strategy in (best.strategy, strategy_for_batch_search(count)):
            candidate = _evaluate_on_fewer_workers(predict, best, count, strategy)
            if candidate is not None:
                throughput[count] = max(throughput[count], candidate.analytical.throughput)
        if not throughput[count]:  # fewer workers need even more memory each
            break
    while throughput:
        fastest = max(throughput.values())
        fewest = min(count for count, value in throughput.items() if value * _MIN_SPEEDUP_FOR_MORE_WORKERS >= fastest)
        yield fewest
        del throughput[fewest]


def _efficient_worker_counts(predict: Predictor, best: PlanCandidate) -> Iterator[int]:
    """Yield the counts that reach the minimum scaling efficiency, largest first. Raise if the caller takes none.

    Tries powers of two and counts near the estimate from Amdahl's law.
    """
    request = predict.request
    guess = scaling_bounds.max_efficient_devices(
        request.min_efficiency, explanation.overhead_to_compute_ratio(best.analytical), best.ranks
    )
    counts = {1, guess - 1, guess, guess + 1, *_smaller_world_sizes(request)}
    for count in sorted((count for count in counts if 1 <= count < request.ranks), reverse=True):
        candidate = _evaluate_on_fewer_workers(predict, best, count, best.strategy)
        if candidate is not None and candidate.analytical.efficiency >= request.min_efficiency:
            yield count
    raise ConfigurationError(
        f"{best.ranks} workers reach a scaling efficiency of {best.analytical.efficiency:.0%}, and no smaller count "
        f"both fits in memory and reaches {request.min_efficiency:.0%}; lower the minimum efficiency"
    )


def _evaluate_on_fewer_workers(
    predict: Predictor, best: PlanCandidate, ranks: int, strategy: Strategy
) -> PlanCandidate | None:
    """Evaluate `strategy` on fewer workers, keeping the local batch size unless the global one is fixed."""
    request = predict.request
    batch = request.batch or best.batch * ranks // best.ranks
    if batch < ranks:
        return None
    if ranks == 1:
        strategy = strategy_for_batch_search(1)
    if strategy != best.strategy and best.activation_checkpoint:  # it has to hold the same activations
        strategy = replace_options(strategy, activation_checkpoint=best.activation_checkpoint)
    return _evaluate_candidate(predict, strategy, ranks, batch)


def _smaller_world_sizes(request: PlanRequest) -> list[int]:
    """Return the smaller world sizes to try: the powers of two below the number of available workers."""
    return [2**power for power in range(request.ranks.bit_length()) if 2**power < request.ranks]


def _convergence_changing_candidates(predict: Predictor, best: PlanCandidate) -> list[PlanCandidate]:
    """Predict the speed of strategies that may converge differently, at the world size and batch size of `best`.

    Each is tried with its default options.
    """
    request = predict.request
    if request.layouts_only or best.ranks == 1:
        return []

    candidates = []
    for name in search_space.convergence_changing_strategies(request.task_kind):
        strategy = parse(name)
        if best.ranks > _MAX_SIMULATED_WORKERS and not CostModel.of(strategy).is_analytical:
            reason = f"its step would have to be simulated for {best.ranks} workers; `predict` does that"
            predict.record_rejection(name, reason)
            continue
        candidate = _evaluate_convergence_changing_strategy(predict, strategy, best)
        if candidate is not None and candidate.analytical.efficiency >= request.min_efficiency:
            candidates.append(candidate)
    return candidates


def _evaluate_convergence_changing_strategy(
    predict: Predictor, strategy: Strategy, best: PlanCandidate
) -> PlanCandidate | None:
    """Predict the speed of a strategy that may converge differently, at the world size and batch size of `best`.

    If it runs out of memory, each model replica is sharded over the smallest group of ranks in which it fits.
    """
    if best.ranks > _MAX_SIMULATED_WORKERS and not out_of_memory.weights_and_gradients_fit(predict.request):
        predict.record_rejection(
            strategy, f"{_REPLICA_TOO_LARGE_REASON}; try `predict` with parallel:replicate={strategy.name}"
        )
        return None
    ranks = best.ranks
    batch = best.batch
    if not CostModel.of(strategy).is_analytical:
        # A simulation is slow, so first ask the formula of DDP whether the model fits at all.
        if _evaluate_candidate(predict, strategy_for_batch_search(ranks), ranks, batch) is None:
            reason = "it keeps the whole model on each worker, where synchronous training does not fit"
            predict.record_rejection(strategy, reason)
            return None
        return _evaluate_candidate(predict, strategy, ranks, batch)

    candidate = _evaluate_candidate(predict, strategy, ranks, batch)
    if candidate is not None:
        return candidate
    unsharded = predict(strategy, ranks, batch)
    if unsharded is None or unsharded.fits:  # memory was not the problem
        return None
    for variant in list_hybrid_sharding_variants(strategy, ranks, predict.request.cluster.nodes[0].devices_per_node):
        candidate = _evaluate_candidate(predict, variant, ranks, batch)
        if candidate is not None:
            return candidate
    return None


def _best_per_strategy(candidates: Sequence[PlanCandidate]) -> list[PlanCandidate]:
    """Return the best candidate of each strategy, best first."""
    by_strategy = dict[str, PlanCandidate]()
    for candidate in sorted(candidates, key=lambda candidate: candidate.ranking_score):
        by_strategy.setdefault(str(candidate.strategy), candidate)
    return list(by_strategy.values())
