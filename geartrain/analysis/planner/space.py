"""What is searched: methods and the settings of each that are tried.

Methods whose effect is "exact" give the weights of synchronous training, to rounding, and compete by seconds alone. All
others change what is learned, see `changes_learning`.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from geartrain.common.errors import ConfigurationError
from geartrain.perf.workload.spec import Workload
from geartrain.perf.workload.split import shareable
from geartrain.perf.workload.stages import chain
from geartrain.strategies import TABLE, parse
from geartrain.training.core.strategy import Strategy
from geartrain.training.core.strategy_format import written
from geartrain.training.core.strategy_parse import build

_APART: Mapping[str, str] = {
    "adding_switch": "it needs a switch that sums gradients, and cluster files do not say whether a switch can",
    "own_samples": "the number of samples in its steps depends on timing, so they cannot be compared with the others",
}
"""What a method needs -> why its steps cannot be held against those of others."""

_STARTS: Mapping[str, Sequence[str]] = {
    "spp": ("spp:pp=2,schedule=1f1b",),
    "fsdp": ("fsdp", "fsdp:dp_shard=2", "fsdp:tp=2"),
    "pipeline": ("pipeline", "pipeline:tp=2"),
}
"""Where the search of a method begins, if not at its defaults. Each is a row of the plan: hybrid sharding and products
of methods stand beside what they are made of."""

_WITH_SEQUENCE = {"tensor_parallel": ("tensor_parallel:sequence_parallel=true",)}
"""The same for transformers: it sends as much, and takes less memory."""

_OWN_ROWS = ("dp_shard", "fsdp", "partition", "tp")
"""Settings that are tried only where a search begins with them."""

_MOST_RANKS: Mapping[str, int] = {"spp": 16}
"""Workers up to which a method is tried whose own plan takes minutes beyond."""


def starts(ranks: int, workload: Workload) -> Iterator[Strategy]:
    """Each method that trains as synchronous does, at the settings that its search begins with."""
    if ranks == 1:
        yield parse("single")
        return
    sequence = any(shareable(workload.sequence, workload.splits, size) for size in (2, 4, 8))
    known = {**_STARTS, **(_WITH_SEQUENCE if sequence else {})}
    for name in competing():
        if name == "single" or ranks > _MOST_RANKS.get(name, ranks):
            continue
        if len(chain(workload).parts) > 1 or not TABLE[name].kind.needs.ordered_model:
            for start in map(parse, known.get(name, (name,))):
                splits = name == "tensor_parallel" or written(start).get("tp", "1") != "1"
                if takes(start, ranks) and (workload.splits or not splits):
                    yield start


def takes(strategy: Strategy, ranks: int) -> bool:
    """Whether a strategy runs with so many workers: groups of eight do not with two. Shared by all is the default."""
    if written(strategy).get("dp_shard") == str(ranks):
        return False
    try:
        strategy.roles(ranks)
    except ConfigurationError:
        return False
    return True


def searched(start: Strategy) -> Iterator[tuple[str, Sequence[str]]]:
    """The settings that a search from here tries, with their values."""
    mine, plain = written(start), written(type(start)())
    for setting, values in start.searched.items():
        if start.name == "tensor_parallel" or setting not in _OWN_ROWS or mine[setting] != plain[setting]:
            yield setting, values


def competing() -> list[str]:
    """The methods that train as synchronous does, on any machines."""
    return [name for name, entry in TABLE.items() if entry.kind.effect == "exact" and name not in incomparable()]


def incomparable() -> dict[str, str]:
    """Method -> why its steps cannot be held against those of others."""
    return {
        name: reason
        for name, entry in TABLE.items()
        for need, reason in _APART.items()
        if getattr(entry.kind.needs, need)
    }


def neighbours(strategy: Strategy, setting: str, values: Sequence[str]) -> Iterator[Strategy]:
    """The strategy with other values of one setting; combinations that it refuses raise when they are made."""
    now = written(strategy)
    for value in values:
        if now[setting] != value:
            yield with_settings(strategy, {setting: value})


def accumulation_steps(strategy: Strategy) -> int:
    """Return the number of gradient accumulation steps, or 0 if the strategy has no such option.

    Pipelines return 0: their `num_microbatches` fills the schedule and is searched like any other option.
    """
    return 0 if hasattr(strategy, "pp") else getattr(strategy, "num_microbatches", 0)


def with_more_passes(strategy: Strategy, ranks: int, batch: int, times: float) -> Strategy | None:
    """The strategy with so many times as many passes in a step, rounded up to a power of two; None where there is none.

    There is none where it does not add up gradients, where passes change what is learned, and where a share has too few
    samples.
    """
    now = accumulation_steps(strategy) if strategy.effect == "exact" else 0
    _, shares = strategy.data_shard(0, ranks)
    most = batch // shares
    if not now or now == most or not 1 < times <= most / now:
        return None
    passes = min(now * max(2, 2 ** math.ceil(math.log2(times))), most)
    return with_settings(strategy, {"num_microbatches": str(passes)})


def with_settings(strategy: Strategy, settings: Mapping[str, Any]) -> Strategy:
    """The strategy with some settings changed."""
    return build(type(strategy), {**written(strategy), **settings})


def changes_learning() -> list[str]:
    """The methods after whose steps weights are not those of synchronous training."""
    return [name for name, entry in TABLE.items() if entry.kind.effect != "exact" and name not in incomparable()]
