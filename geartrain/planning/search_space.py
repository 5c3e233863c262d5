"""The planner's search space: strategies and the option values tried for each.

Strategies whose effect is "exact" produce the weights of synchronous training, up to rounding, and are ranked by time
alone. All others change convergence; see `convergence_changing_strategies`.
"""

from __future__ import annotations

import functools
import math
import pkgutil
from collections.abc import Iterator, Mapping, Sequence

from geartrain.auto.layout_search.base import LayoutSearch
from geartrain.comm.exchange_options import ExchangeOptions
from geartrain.common.errors import ConfigurationError
from geartrain.common.parts import part_entry_points
from geartrain.compare.search_space import SearchSpace
from geartrain.core.options.fields import option_types
from geartrain.core.strategy import Strategy
from geartrain.core.strategy_parser import replace_options
from geartrain.core.task.kind import TaskKind
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.workload.pipeline_chunks import with_sequential_blocks
from geartrain.simulator.workload.spec import Workload
from geartrain.strategies import STRATEGY_REGISTRY, general_strategies
from geartrain.strategies.data_parallel.single import Single
from geartrain.strategies.model_parallel.parallel import Parallel

_EXCLUSION_REASON_BY_REQUIREMENT: Mapping[str, str] = {
    "aggregating_switch": "it needs a switch that sums gradients, and cluster files do not say whether a switch can",
    "real_batches": "it traces the model on real batches; compare it on a task",
    "dynamic_batch_size": (
        "the number of samples in its steps depends on timing, so they cannot be compared with the others"
    ),
}
"""Explains why the planner does not rank strategies that have one of these requirements, by requirement."""

_COVERED_BY_MESH_SEARCH = (
    "parallel",
    "fsdp",
    "hsdp",
    "zero1",
    "zero2",
    "zero3",
    "tensor_parallel",
    "pipeline",
    "megatron",
)

_SMALL_MODEL_BYTES = 20 * 2**20


@functools.cache
def registered_searches() -> list[Strategy]:
    """Return the strategies of the entry point group "geartrain.searches", with their default options.

    They shard a model in ways that `MeshSearch` does not, so even a plan that is limited to layouts tries them. They
    have a group of their own because such a plan must not import all strategies.
    """
    references = part_entry_points("geartrain.searches")
    return [pkgutil.resolve_name(reference)() for reference in references.values()]


def layout_searches() -> list[LayoutSearch]:
    """Return the registered searches that resolve to a `Parallel` layout, in the order in which to run them."""
    searches = [search for search in registered_searches() if isinstance(search, LayoutSearch)]
    return sorted(searches, key=lambda search: SearchSpace.of(search).plan_order)


def initial_search_strategies(ranks: int, workload: Workload) -> Iterator[Strategy]:
    """Yield the starting points of the planner's option search, for strategies equivalent to synchronous SGD.

    Parallel layouts, such as `fsdp` and `pipeline`, are left to `MeshSearch` and `AutoParallelSearchRunner`.
    """
    if ranks == 1:
        yield Single()
        return
    has_several_blocks = len(with_sequential_blocks(workload).blocks) > 1
    names = sorted(
        sync_equivalent_strategies(), key=lambda name: SearchSpace.of(STRATEGY_REGISTRY[name].kind()).plan_order
    )
    for name in names:
        strategy = STRATEGY_REGISTRY[name].kind()
        if name == "single" or isinstance(strategy, LayoutSearch) or name in _COVERED_BY_MESH_SEARCH:
            continue
        if strategy in registered_searches():  # see `registered_search_starts`
            continue
        if has_several_blocks or not strategy.requirements.sequential_model:
            starts = SearchSpace.of(strategy).starts(workload, ranks)
            yield from (start for start in starts if supports_world_size(start, ranks))


def registered_search_starts(ranks: int, workload: Workload) -> Iterator[Strategy]:
    """Yield the starting points of the registered searches that are tuned option by option."""
    if ranks == 1:
        return
    for search in registered_searches():
        if not isinstance(search, LayoutSearch):
            yield from SearchSpace.of(search).starts(workload, ranks)


def supports_world_size(strategy: Strategy, ranks: int) -> bool:
    """Return whether the process groups of `strategy` can be formed from `ranks` workers."""
    try:
        strategy.roles(ranks)
    except ConfigurationError:
        return False
    return True


def sync_equivalent_strategies() -> list[str]:
    """Return the names of strategies equivalent to synchronous training that run on any cluster."""
    return [
        name
        for name, entry in general_strategies().items()
        if entry.kind().effect == "exact" and name not in unrankable_strategies()
    ]


def unrankable_strategies() -> dict[str, str]:
    """Return the strategies that the planner cannot rank by step time, as a map from name to reason."""
    reasons = {}
    for name, entry in general_strategies().items():
        if entry.kind().effect == "chosen":
            reasons[name] = "it only chooses among the others"
        requirements = entry.kind().requirements
        for requirement, reason in _EXCLUSION_REASON_BY_REQUIREMENT.items():
            if getattr(requirements, requirement):
                reasons[name] = reason
    return reasons


def exact_search_space(strategy: Strategy) -> dict[str, list[object]]:
    """Return the values of an exact strategy's `SearchSpace`, without those that change what it learns."""
    space = {}
    for option, values in SearchSpace.of(strategy).options.items():
        space[option] = [value for value in values if not _changes_learning(strategy, option, value)]
    return space


def _changes_learning(strategy: Strategy, option: str, value: object) -> bool:
    if option == "codec" and isinstance(strategy, ExchangeOptions):
        return value != "none"  # asking the strategy would build the codec, which imports PyTorch
    try:
        return replace_options(strategy, **{option: value}).effect != "exact"
    except ConfigurationError:  # it may be valid with other options; if not, the search records why
        return False


def options_to_tune(strategy: Strategy, workload: Workload) -> Iterator[tuple[str, Sequence[object]]]:
    """Yield each option that the planner tunes, with the values to try.

    A small model fits into one bucket of any usual size, which prevents overlap. For such a model, sizes of about a
    quarter and a sixteenth of the gradients are tried last.
    """
    yield from exact_search_space(strategy).items()
    if workload.gradient_bytes < _SMALL_MODEL_BYTES:
        quarter_kib = 2 ** (workload.gradient_bytes // 8192).bit_length()
        for option in ("bucket_size", "chunk_size"):
            if option in option_types(type(strategy)):
                yield option, (quarter_kib * 1024, max(1, quarter_kib // 4) * 1024)


def accumulation_steps(strategy: Strategy) -> int:
    """Return the number of gradient accumulation steps, or 0 if the strategy has no such option.

    Pipeline presets return 0: their `num_microbatches` fills the schedule and is searched like any other option.
    """
    if isinstance(strategy, Parallel):
        return strategy.num_microbatches or 1
    options = option_types(type(strategy))
    if "pp" in options or "num_microbatches" not in options:
        return 0
    return strategy.num_microbatches or 0


def with_more_microbatches(strategy: Strategy, ranks: int, batch: int, factor: float) -> Strategy | None:
    """Multiply the number of micro-batches by `factor`, rounded up to a power of two.

    Returns None if the strategy has no analytical model of accumulation, if that would change its results, or if the
    local batch is too small.
    """
    current = accumulation_steps(strategy) if strategy.effect == "exact" or isinstance(strategy, Parallel) else 0
    _, num_shards = strategy.data_shard(0, ranks)
    local_batch = batch // num_shards
    if not current or current == local_batch or not 1 < factor <= local_batch / current:
        return None
    num_microbatches = min(current * max(2, 2 ** math.ceil(math.log2(factor))), local_batch)
    accumulating = replace_options(strategy, num_microbatches=num_microbatches)
    return accumulating if CostModel.of(accumulating).is_analytical else None


def convergence_changing_strategies(task_kind: TaskKind | None = None) -> list[str]:
    """Return the names of strategies whose weights differ from those of synchronous training.

    Args:
        task_kind: Also return those that are limited to such tasks.
    """
    unrankable = unrankable_strategies()
    return [
        name
        for name, entry in STRATEGY_REGISTRY.items()
        if entry.kind.task_kind in (None, task_kind) and entry.kind().effect != "exact" and name not in unrankable
    ]
