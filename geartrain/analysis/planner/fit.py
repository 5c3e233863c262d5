"""What a plan says where memory is short: what is missing, what needs most, and the ways out with their figures."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace

from geartrain.analysis.planner.ask import AS_GIVEN
from geartrain.analysis.planner.batch import reference, tightest
from geartrain.analysis.planner.predictor import Predictor
from geartrain.analysis.predict.memory import RankMemory
from geartrain.analysis.predict.prediction import Prediction
from geartrain.common.errors import CannotFit, ConfigurationError
from geartrain.common.units import format_size
from geartrain.perf.workload.choices import with_dtype
from geartrain.strategies import parse

_WAYS = 4
"""Ways out that are told."""

_KINDS = 3
"""Kinds of memory that are told."""


def needs(memory: RankMemory) -> str:
    """What a rank needs and its device has."""
    need, have, where = memory.shortage or (memory.total, memory.limit or 0, "its device")
    return f"{memory.role} {memory.rank} needs {format_size(need)} and {where} has {format_size(have)}"


def passes(prediction: Prediction) -> float:
    """In how many passes each of today's would have to be made, so that what does not fit could; infinite: in none."""
    memory = tightest(prediction)
    activations = memory.kinds.get("activations", 0)
    room = (memory.limit or 0) - (memory.total - activations)
    return activations / room if room > 0 else math.inf


def cannot_fit(predict: Predictor) -> ConfigurationError:
    """Why there is no plan: CannotFit, or what was wrong with all candidates where memory was not asked about."""
    ask = predict.ask
    batch = ask.batch or ask.ranks
    here = predict(reference(ask.ranks), ask.ranks, batch)
    if here is None or here.fits:
        listed = "".join(f"\n  {candidate}: {reason}" for candidate, reason in predict.rejected.items())
        return ConfigurationError(f"no way to train {ask.workload.name} on {ask.cluster.name} was found:{listed}")
    memory = tightest(here)
    limit, device = memory.limit or 0, here.question.place().device(memory.rank).name
    largest = sorted(memory.kinds.items(), key=lambda item: -item[1])[:_KINDS]
    listed = ", ".join(f"{kind} {format_size(size)}" for kind, size in largest)
    ways = sorted(_ways_out(predict, batch), key=lambda way: way[0] > limit)[:_WAYS]
    message = (
        f"{ask.workload.name} with {batch // ask.ranks} sample(s) for each of {ask.ranks} worker(s) needs "
        f"{format_size(memory.total)} on {memory.role} {memory.rank}, and {device} has {format_size(limit)}: "
        f"{format_size(memory.total - limit)} too much ({listed})"
    )
    told = "".join(
        f"\n  {words}: {format_size(need)}{'' if need <= limit else ', still too much'}" for need, words in ways
    )
    return CannotFit(message + (f"\n  what needs less memory{told}" if ways else ""), need=memory.total, have=limit)


def _ways_out(predict: Predictor, batch: int) -> Iterator[tuple[int, str]]:
    """(bytes, what they would be needed with) of what needs less, what changes least first."""
    ask, plain, least = predict.ask, reference(predict.ask.ranks), AS_GIVEN
    if ask.recompute and predict(plain, ask.ranks, batch, "blocks"):
        least = "blocks"
        yield from _way(predict(plain, ask.ranks, batch, least), "activation_checkpoint=blocks")
    if ask.ranks > 1:
        words = f"fsdp, which shares the model out{least and f', and activation_checkpoint={least}'}"
        yield from _way(predict(parse("fsdp"), ask.ranks, batch, least), words)
    bare = replace(ask.workload_with(least), optimizer_state=0.0)
    words = f"{least and f'activation_checkpoint={least}, '}one sample per worker and an optimizer without state (sgd)"
    yield from _way(Predictor(replace(ask, workload=bare))(plain, ask.ranks, ask.ranks), words)
    dtype = next((one for one in ("bf16", "fp16") if one in ask.cluster.nodes[0].device.flops), None)
    if ask.recompute and bare.dtype == "fp32" and dtype:
        short = replace(ask, workload=with_dtype(bare, dtype))
        yield from _way(Predictor(short)(plain, ask.ranks, ask.ranks), f"the same in half precision, dtype={dtype}")


def _way(prediction: Prediction | None, words: str) -> Iterator[tuple[int, str]]:
    if prediction is not None:
        yield tightest(prediction).total, words
