"""Choose the per-device batch size and activation checkpointing: the planner's first step.

Larger batches use a device better and amortize the gradient exchange, until memory is full. Beyond that they need
recomputation, and each sample contributes less to convergence. The planner therefore takes the smallest batch whose
throughput is close to the best.

Source: Zou and others, 2017, arXiv 1709.06622, step 1: filter by memory, rank by throughput. Preferring the smallest
near-optimal batch is our choice, since the effect of batch size on step count is unknown at this point.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from geartrain.core.splits import candidate_batch_sizes
from geartrain.core.strategy import Strategy
from geartrain.core.strategy_parser import replace_options
from geartrain.planning.predictor import Predictor
from geartrain.planning.settings import is_fine_tune
from geartrain.simulator.costs.terms import local_batch_sizes
from geartrain.simulator.prediction.prediction import Prediction
from geartrain.simulator.workload.spec import Workload
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.data_parallel.single import Single
from geartrain.strategies.model_parallel.fsdp import FSDP

_TOKENS_PER_STEP_BY_MODEL_SIZE = ((1e9, 2**19), (6e9, 2**20), (math.inf, 2**22))
_FINE_TUNING_TOKENS_PER_STEP = 2**17
_MIN_OPTIMIZER_STEPS = 500

NEAR_BEST_THROUGHPUT_FRACTION = 0.98
"""A smaller batch is preferred if it reaches this fraction of the best throughput."""

MIN_THROUGHPUT_FRACTION = 0.7
"""Training with or without activation checkpointing is ruled out below this fraction of the best throughput."""


@dataclass(frozen=True, kw_only=True)
class BatchPlan:
    """A batch size that fits in memory.

    Attributes:
        local_batch_size: Largest local batch size.
        global_batch_size: Global batch size.
        recomputes: Whether it fits only with activation checkpointing.
        prediction: Prediction for the simplest strategy that fits; see `feasible_batch_plans`.
    """

    local_batch_size: int
    global_batch_size: int
    recomputes: bool
    prediction: Prediction


def default_lm_batch_size(workload: Workload, ranks: int, total_tokens: float | None) -> int:
    """Return a customary global batch size for a language model, in sequences. It is a multiple of `ranks`.

    Pretraining uses 0.5M tokens per step below a billion parameters and 4M from six billion, roughly as GPT-3 and
    Llama did. Fine-tuning uses 128k. Short runs get smaller batches, so that they still make enough steps.
    """
    tokens: float = next(size for limit, size in _TOKENS_PER_STEP_BY_MODEL_SIZE if workload.num_parameters < limit)
    if workload.recipe.tuning != "full" or (is_fine_tune(workload) and not total_tokens):
        tokens = _FINE_TUNING_TOKENS_PER_STEP
    if total_tokens:
        tokens = min(tokens, 2 ** math.floor(math.log2(total_tokens / _MIN_OPTIMIZER_STEPS)))
    local_batch = max(1, tokens / workload.recipe.seq_len / ranks)
    return ranks << round(math.log2(local_batch))  # a power of two leaves many ways to form micro-batches


def allowed_local_batch_sizes(ranks: int, total_samples: float) -> tuple[int, ...]:
    """Return the batch sizes per worker with which a job makes enough optimizer steps, or else only 1."""
    largest = max(1.0, total_samples / _MIN_OPTIMIZER_STEPS / ranks)
    return tuple(size for size in candidate_batch_sizes() if size <= largest)


def strategy_for_batch_search(ranks: int) -> Strategy:
    """Return the strategy used to evaluate batch sizes: synchronous data parallelism, or `single` for one rank."""
    return Single() if ranks == 1 else DDP()


def feasible_batch_plans(predict: Predictor, ranks: int) -> tuple[BatchPlan, ...]:
    """Return the batch sizes that fit in device memory, in increasing order.

    Tries synchronous data parallelism, then `fsdp`, then `fsdp` with CPU offload, and stops at the first with which any
    batch fits. All activations are stored if they fit; otherwise the strategy uses activation checkpointing.
    """
    if predict.request.layouts_only and predict.request.batch:
        return ()  # nothing to choose: layouts have their own micro-batches and checkpointing
    strategies = [strategy_for_batch_search(ranks)]
    if ranks > 1:
        strategies += [FSDP(), FSDP(cpu_offload=True)]
    for strategy in strategies:
        plans = _batch_plans_for_strategy(predict, strategy, ranks)
        if plans:
            return plans
    return ()


def _batch_plans_for_strategy(predict: Predictor, strategy: Strategy, ranks: int) -> tuple[BatchPlan, ...]:
    request = predict.request
    batches = [request.batch] if request.batch else [ranks * size for size in request.local_batch_sizes]
    plans = []
    for batch in batches:
        plan = _plan_batch_if_fits(predict, strategy, ranks, batch)
        if plan is None:
            break
        plans.append(plan)
    return tuple(plans)


def _plan_batch_if_fits(predict: Predictor, strategy: Strategy, ranks: int, batch: int) -> BatchPlan | None:
    request = predict.request
    prediction = predict(strategy, ranks, batch)
    if prediction is None:
        return None
    recomputes = not prediction.fits
    if recomputes:
        if request.layouts_only or "full" not in request.layout_space.checkpoints:
            return None
        prediction = predict(replace_options(strategy, activation_checkpoint="full"), ranks, batch)
        if prediction is None or prediction.verdict != "fits":  # recomputing is not worth a tight fit
            return None
    samples = max(local_batch_sizes(prediction.spec.placement(), batch))
    return BatchPlan(local_batch_size=samples, global_batch_size=batch, recomputes=recomputes, prediction=prediction)


def shortlist_batch_plans(plans: Sequence[BatchPlan]) -> list[BatchPlan]:
    """Select up to two batch sizes to search further: one with activation checkpointing and one without.

    Each is the smallest whose throughput is close to the best of its kind. A kind that is far slower than the other is
    dropped.
    """
    if not plans:
        return []
    best = max(plan.prediction.throughput for plan in plans)
    shortlist = []
    for recomputes in (False, True):
        group = [plan for plan in plans if plan.recomputes == recomputes]
        group_best = max((plan.prediction.throughput for plan in group), default=0.0)
        if group_best < MIN_THROUGHPUT_FRACTION * best:
            continue
        for plan in group:
            if plan.prediction.throughput >= NEAR_BEST_THROUGHPUT_FRACTION * group_best:
                shortlist.append(plan)
                break
    return shortlist
