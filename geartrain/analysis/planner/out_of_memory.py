"""Explain why no plan fits in memory: the shortfall, its main causes and possible remedies."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace

from geartrain.analysis.planner.batch_size import reference_strategy, tightest_rank_memory
from geartrain.analysis.planner.plan_types import DEFAULT_CHECKPOINTING
from geartrain.analysis.planner.predictor import Predictor
from geartrain.analysis.predict.memory import RankMemory
from geartrain.analysis.predict.prediction import Prediction
from geartrain.common.errors import ConfigurationError, InsufficientMemoryError
from geartrain.common.units import format_size
from geartrain.perf.workload.transforms import with_dtype
from geartrain.strategies import parse

_MAX_MEMORY_SAVING_SUGGESTIONS = 4
"""Maximum number of memory-saving suggestions in the planner's out-of-memory error."""

_MAX_LISTED_MEMORY_CATEGORIES = 3
"""Maximum number of memory categories, such as activations, in the planner's out-of-memory error."""


def describe_shortage(memory: RankMemory) -> str:
    """Describe the memory that a rank needs and the capacity available to it."""
    need, capacity, where = memory.shortage or (memory.total, memory.limit or 0, "its device")
    return f"{memory.role} {memory.rank} needs {format_size(need)} and {where} has {format_size(capacity)}"


def required_accumulation_factor(prediction: Prediction) -> float:
    """Return the factor by which micro-batches must shrink for the step to fit; inf if none is enough."""
    memory = tightest_rank_memory(prediction)
    activations = memory.kinds.get("activations", 0)
    available = (memory.limit or 0) - (memory.total - activations)
    return activations / available if available > 0 else math.inf


def no_plan_error(predict: Predictor) -> ConfigurationError:
    """Return the exception to raise when the planner finds no usable configuration.

    It is an `InsufficientMemoryError` if memory is the cause. Otherwise it lists why configurations were rejected.
    """
    request = predict.request
    batch = request.batch or request.ranks
    baseline = predict(reference_strategy(request.ranks), request.ranks, batch)
    if baseline is None or baseline.fits:
        listed = "".join(f"\n  {candidate}: {reason}" for candidate, reason in predict.rejected.items())
        return ConfigurationError(
            f"no way to train {request.workload.name} on {request.cluster.name} was found:{listed}"
        )
    memory = tightest_rank_memory(baseline)
    limit, device = memory.limit or 0, baseline.spec.placement().device(memory.rank).name
    largest = sorted(memory.kinds.items(), key=lambda item: -item[1])[:_MAX_LISTED_MEMORY_CATEGORIES]
    listed = ", ".join(f"{kind} {format_size(size)}" for kind, size in largest)
    remedies = sorted(_memory_saving_suggestions(predict, batch), key=lambda remedy: remedy[0] > limit)[
        :_MAX_MEMORY_SAVING_SUGGESTIONS
    ]
    message = (
        f"{request.workload.name} with {batch // request.ranks} sample(s) for each of {request.ranks} worker(s) needs "
        f"{format_size(memory.total)} on {memory.role} {memory.rank}, and {device} has {format_size(limit)}: "
        f"{format_size(memory.total - limit)} too much ({listed})"
    )
    remedy_lines = "".join(
        f"\n  {description}: {format_size(need)}{'' if need <= limit else ', still too much'}"
        for need, description in remedies
    )
    return InsufficientMemoryError(
        message + (f"\n  what needs less memory{remedy_lines}" if remedies else ""),
        required_bytes=memory.total,
        available_bytes=limit,
    )


def _memory_saving_suggestions(predict: Predictor, batch: int) -> Iterator[tuple[int, str]]:
    """Yield (bytes needed, description) of changes that save memory, least invasive first."""
    request, strategy, checkpointing = predict.request, reference_strategy(predict.request.ranks), DEFAULT_CHECKPOINTING
    if request.allow_recompute and predict(strategy, request.ranks, batch, "blocks"):
        checkpointing = "blocks"
        yield from _suggestion_if_valid(
            predict(strategy, request.ranks, batch, checkpointing), "activation_checkpoint=blocks"
        )
    if request.ranks > 1:
        description = (
            f"fsdp, which shares the model out{checkpointing and f', and activation_checkpoint={checkpointing}'}"
        )
        yield from _suggestion_if_valid(predict(parse("fsdp"), request.ranks, batch, checkpointing), description)
    stateless = replace(request.checkpointed_workload(checkpointing), optimizer_state=0.0)
    description = (
        f"{checkpointing and f'activation_checkpoint={checkpointing}, '}one "
        "sample per worker and an optimizer without state (sgd)"
    )
    yield from _suggestion_if_valid(
        Predictor(replace(request, workload=stateless))(strategy, request.ranks, request.ranks), description
    )
    dtype = next((name for name in ("bf16", "fp16") if name in request.cluster.nodes[0].device.flops), None)
    if request.allow_recompute and stateless.dtype == "fp32" and dtype:
        half_precision = replace(request, workload=with_dtype(stateless, dtype))
        yield from _suggestion_if_valid(
            Predictor(half_precision)(strategy, request.ranks, request.ranks),
            f"the same in half precision, dtype={dtype}",
        )


def _suggestion_if_valid(prediction: Prediction | None, description: str) -> Iterator[tuple[int, str]]:
    if prediction is not None:
        yield tightest_rank_memory(prediction).total, description
