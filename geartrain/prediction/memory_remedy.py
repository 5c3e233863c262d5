"""Find the change that makes a run fit in memory at the lowest cost in time, without changing what it learns."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import product

from geartrain.common.errors import ConfigurationError
from geartrain.prediction.analytical import predict
from geartrain.prediction.bottleneck_types import MemoryRemedy
from geartrain.prediction.prediction import Prediction
from geartrain.prediction.run_spec import RunSpec
from geartrain.prediction.what_if import with_unlimited_nodes
from geartrain.strategies.model_parallel.fsdp import FSDP
from geartrain.strategies.model_parallel.parallel import Parallel
from geartrain.strategies.model_parallel.preset import ParallelPreset
from geartrain.strategies.model_parallel.search_space import LAYOUTS_BY_FRAMEWORK, LayoutSearchSpace
from geartrain.strategies.model_parallel.zero import ZeRO1
from geartrain.training.core.strategy import Strategy
from geartrain.training.core.strategy_format import format_options
from geartrain.training.core.strategy_parser import with_options

_MAX_SUGGESTED_RANKS = 4096
_MAX_SUGGESTED_MICROBATCHES = 1024


def larger_world_sizes(ranks: int) -> list[int]:
    """Return the powers of two above `ranks` that may be suggested for a model that does not fit."""
    return [2**power for power in range(ranks.bit_length(), _MAX_SUGGESTED_RANKS.bit_length())]


def required_accumulation_factor(prediction: Prediction) -> float:
    """Estimate the factor by which micro-batches must shrink for the step to fit; inf if none is enough."""
    memory = prediction.peak_memory
    activations = memory.kinds.get("activations", 0)
    available = (memory.limit or 0) - (memory.total - activations)
    return activations / available if available > 0 else math.inf


def find_memory_remedy(prediction: Prediction) -> MemoryRemedy | None:
    """Return the fastest variant of a run that fits in memory with headroom, or None if none was found.

    Tries gradient accumulation, activation checkpointing and sharding. More devices are the last resort.
    """
    spec = prediction.spec
    if not spec.strategy.has_analytical_model:
        return None
    variants = []
    for strategy in _memory_saving_strategies(spec):
        # Name the framework, or another strategy would be predicted with its own default.
        variant = accumulate_until_fit(replace(spec, strategy=strategy, framework=spec.framework_spec_string))
        if variant is not None:
            variants.append(variant)
    best = min(variants, key=lambda variant: variant.step_time, default=None)
    if best is None and not prediction.fits:
        best = _shard_over_more_devices(spec)
    if best is None:
        return None
    return MemoryRemedy(
        strategy=str(best.spec.strategy),
        ranks=best.spec.ranks,
        batch=best.spec.batch,
        framework=best.spec.framework_spec_string,
        step_time=best.step_time,
        memory_required=best.peak_memory.required,
    )


def _memory_saving_strategies(spec: RunSpec) -> Iterator[Strategy]:
    """Yield the run's strategy and more sharded ones, each with every checkpointing mode that its framework has."""
    strategy = spec.strategy
    yield strategy
    bases = [strategy]
    if strategy.effect == "exact":
        if spec.ranks > 1:
            bases += _sharded_strategies(spec)
        if not isinstance(strategy, Parallel | ParallelPreset):
            bases.append(Parallel())
    for base, mode in product(dict.fromkeys(bases), _layouts_supported_by_framework(spec).checkpoints):
        with suppress(ConfigurationError):  # the strategy has no such option
            yield with_options(base, {"activation_checkpoint": mode})


def _layouts_supported_by_framework(spec: RunSpec) -> LayoutSearchSpace:
    return LAYOUTS_BY_FRAMEWORK.get(spec.framework_profile.name, LayoutSearchSpace())


def _sharded_strategies(spec: RunSpec) -> list[Strategy]:
    """Return those of the strategies ZeRO-1 and FSDP that the run's training framework supports, in this order."""
    dtype = getattr(spec.strategy, "param_dtype", None)
    by_stage = {"zero1": ZeRO1(param_dtype=dtype), "zero3": FSDP(param_dtype=dtype)}
    supported = _layouts_supported_by_framework(spec).shardings
    return [strategy for stage, strategy in by_stage.items() if stage in supported]


def accumulate_until_fit(spec: RunSpec) -> Prediction | None:
    """Predict the run `spec` with the fewest micro-batches that leave memory headroom, or return None if none do."""
    try:
        _, num_shards = spec.strategy.data_shard(0, spec.ranks)
        local_batch = spec.batch // num_shards
        limit = min(local_batch, _MAX_SUGGESTED_MICROBATCHES)
        prediction = predict(spec)
        while prediction.verdict != "fits":
            count = getattr(spec.strategy, "num_microbatches", None) or 1
            if count >= limit or "num_microbatches" not in format_options(spec.strategy):
                return None
            needed = max(count + 1, count * required_accumulation_factor(prediction))
            # Micro-batches of equal size are preferred, so go on to the next divisor of the local batch.
            while count < limit and (count < needed or local_batch % count != 0):
                count += 1
            spec = replace(spec, strategy=with_options(spec.strategy, {"num_microbatches": count}))
            if not spec.strategy.has_analytical_model:
                return None
            prediction = predict(spec)
    except ConfigurationError:
        return None
    return prediction


def _shard_over_more_devices(spec: RunSpec) -> Prediction | None:
    """Predict the run with FSDP and activation checkpointing, on the fewest devices whose memory is sufficient."""
    cluster = with_unlimited_nodes(spec.cluster)
    strategy = with_options(_sharded_strategies(spec)[-1], {"activation_checkpoint": "full"})
    sharded = replace(spec, cluster=cluster, strategy=strategy, framework=spec.framework_spec_string)
    for ranks in larger_world_sizes(spec.ranks):
        prediction = accumulate_until_fit(replace(sharded, ranks=ranks, batch=max(spec.batch, ranks)))
        if prediction is not None:
            return prediction
    return None
