"""Searches the options of an exact strategy for the shortest predicted step, one option at a time.

Source: the planning procedure of Zou and others, 2017, arXiv 1709.06622, from which the numbers of servers come.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence

from geartrain.auto.layout_search.candidate import ranking_score
from geartrain.auto.layout_search.predictor import LayoutPredictor
from geartrain.comm.exchange_options import ExchangeOptions
from geartrain.common.errors import ConfigurationError, PlacementError
from geartrain.compare.search.space import with_values
from geartrain.core.options.fields import option_types
from geartrain.core.strategy import Strategy
from geartrain.core.strategy_parser import replace_options
from geartrain.papers.shared.scaling_bounds import min_parameter_servers
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.prediction.memory_remedy import required_accumulation_factor
from geartrain.simulator.prediction.prediction import Prediction
from geartrain.simulator.search_space import SearchSpace
from geartrain.simulator.workload.spec import Workload
from geartrain.strategies import parse
from geartrain.strategies.model_parallel.parallel import Parallel
from geartrain.strategies.options import CheckpointOptions

_SMALL_MODEL_BYTES = 20 * 2**20

_MIN_ACTIVATION_SAVING = 0.01
"""More micro-batches are tried only while they save this fraction of the activations."""


def tune_strategy_options(predict: LayoutPredictor, start: Strategy, ranks: int, batch: int) -> Prediction | None:
    """Return the prediction of `start` with its fastest option values, or None if none fit in memory."""
    best = _predict_fitting(predict, start, ranks, batch)
    if best is None and isinstance(start, CheckpointOptions):
        variants = _variants(start, "activation_checkpoint", predict.request.layout_space.checkpoints)
        best = _fastest(_predict_fitting(predict, variant, ranks, batch) for variant in variants)
    for option, values in _options_to_tune(start, predict.request.workload):
        if option == "servers":
            values = server_counts_to_try(predict, ranks, batch)
        current = start if best is None else best.spec.strategy
        predictions = [best]
        for variant in _variants(current, option, values):
            if _supports_world_size(variant, ranks):
                predictions.append(_predict_fitting(predict, variant, ranks, batch))
        best = _fastest(predictions)
    return best


def exact_search_space(strategy: Strategy) -> dict[str, list[object]]:
    """Return the values of an exact strategy's `SearchSpace`, without those that change what it learns."""
    space = {}
    for option, values in SearchSpace.of(strategy).options.items():
        space[option] = [value for value in values if not _changes_learning(strategy, option, value)]
    return space


def _changes_learning(strategy: Strategy, option: str, value: object) -> bool:
    if option == "codec" and isinstance(strategy, ExchangeOptions):
        return value != "none"
    variant = with_values(strategy, {option: value})
    return variant is not None and variant.effect != "exact"  # a rejected value may be valid with other options


def _options_to_tune(strategy: Strategy, workload: Workload) -> Iterator[tuple[str, Sequence[object]]]:
    """Yield each option with the values to try.

    A small model fits into one bucket of any usual size, which prevents overlap. For such a model, sizes of about a
    quarter and a sixteenth of the gradients are tried last.
    """
    yield from exact_search_space(strategy).items()
    if workload.gradient_bytes < _SMALL_MODEL_BYTES:
        quarter_kib = 2 ** (workload.gradient_bytes // 8192).bit_length()
        for option in ("bucket_size", "chunk_size"):
            if option in option_types(type(strategy)):
                yield option, (quarter_kib * 1024, max(1, quarter_kib // 4) * 1024)


def server_counts_to_try(predict: LayoutPredictor, ranks: int, batch: int) -> list[int]:
    """Return the fewest parameter servers that hide communication and its neighbors, 1, and one per worker."""
    counts = {1, ranks}
    baseline = predict(parse("single" if ranks == 1 else "ddp"), ranks, batch)
    if baseline is not None:
        size = predict.request.workload.gradient_bytes
        fewest = min_parameter_servers(size, ranks, _server_bandwidth(predict, ranks), baseline.compute)
        if fewest is not None:
            counts |= {fewest - 1, fewest, fewest + 1}
    return [count for count in sorted(counts) if 1 <= count <= 2 * ranks]


def _server_bandwidth(predict: LayoutPredictor, ranks: int) -> float:
    """Return the bytes per second to a dedicated server, or to the last worker if no node is free."""
    try:
        placement = Placement(predict.request.cluster, ranks, parse("parameter_server").roles(ranks).services)
    except PlacementError:
        placement = Placement(predict.request.cluster, ranks)
    return placement.bandwidth(0, placement.num_ranks - 1)


def _variants(strategy: Strategy, option: str, values: Sequence[object]) -> Iterator[Strategy]:
    """Yield `strategy` with each other value of `option` that it accepts."""
    for value in values:
        if value != getattr(strategy, option):
            variant = with_values(strategy, {option: value})
            if variant is not None:
                yield variant


def _supports_world_size(strategy: Strategy, ranks: int) -> bool:
    try:
        strategy.roles(ranks)
    except ConfigurationError:
        return False
    return True


def _fastest(predictions: Iterable[Prediction | None]) -> Prediction | None:
    """Return the first of the best predictions, or None if all are None."""
    valid = [prediction for prediction in predictions if prediction is not None]
    return min(valid, key=ranking_score, default=None)


def _predict_fitting(predict: LayoutPredictor, strategy: Strategy, ranks: int, batch: int) -> Prediction | None:
    """Predict a strategy, with more micro-batches if memory is short. Return None if it is invalid or cannot fit."""
    previous_excess = math.inf
    while (prediction := predict(strategy, ranks, batch)) is not None:
        if ranks > 1 and not prediction.max_bytes_sent:  # all workers would do the same work
            return None
        if prediction.fits:
            return prediction
        excess = required_accumulation_factor(prediction)
        smaller = _with_more_microbatches(strategy, ranks, batch, excess)
        # A schedule that runs all forward passes first saves nothing, however many micro-batches it gets.
        if smaller is None or excess > (1 - _MIN_ACTIVATION_SAVING) * previous_excess:
            return None
        if _accumulation_steps(strategy) > ranks:  # Other pipelines save once each stage has one.
            previous_excess = excess
        strategy = smaller
    return None


def _accumulation_steps(strategy: Strategy) -> int:
    """Return the number of gradient accumulation steps, or 0 if the strategy has no such option.

    Pipeline presets return 0: their `num_microbatches` fills the schedule and is searched like any other option.
    """
    if isinstance(strategy, Parallel):
        return strategy.num_microbatches or 1
    options = option_types(type(strategy))
    if "pp" in options or "num_microbatches" not in options:
        return 0
    return strategy.num_microbatches or 0


def _with_more_microbatches(strategy: Strategy, ranks: int, batch: int, factor: float) -> Strategy | None:
    """Multiply the number of micro-batches by `factor`, rounded up to a power of two.

    Returns None if the strategy has no analytical model of accumulation, if that would change its results, or if the
    local batch is too small.
    """
    if strategy.effect != "exact" and not isinstance(strategy, Parallel):
        return None
    current = _accumulation_steps(strategy)
    _, num_shards = strategy.data_shard(0, ranks)
    local_batch = batch // num_shards
    if not current or current == local_batch or not 1 < factor <= local_batch / current:
        return None
    num_microbatches = min(current * max(2, 2 ** math.ceil(math.log2(factor))), local_batch)
    accumulating = replace_options(strategy, num_microbatches=num_microbatches)
    return accumulating if CostModel.of(accumulating).is_analytical else None
