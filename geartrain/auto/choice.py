"""`Choice`, what `auto` has chosen for a job, with its reasons."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace

from geartrain.auto.candidates import AutoCandidate
from geartrain.auto.job import AutoJob, has_local_data
from geartrain.auto.methods import parse_method
from geartrain.auto.search import AutoSearch
from geartrain.common.errors import StrategyError
from geartrain.common.units import format_time
from geartrain.core.results.forecast import Forecast
from geartrain.core.strategy import Strategy
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.terms import local_batch_sizes
from geartrain.simulator.prediction.prediction import format_likely_memory_use
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.data_parallel.single import Single
from geartrain.strategies.registry import parse

RESUMED = "the run has trained with it so far"

_MAX_LISTED_VALUES = 8
_EXACT = "exact training, so no loss of quality"

_CHOICE_TOKEN = re.compile(
    r"(replicate=)?(single|ddp|fsdp|hsdp|parallel|pipeline)"
    r"|codec=(bf16|int8|int4)|adaptive_bits=true|delay_after=\d+"
    r"|(bucket_size|dp_shard|num_microbatches|activation_checkpoint|offload_state|delay)=[\w.]+"
    r"|(pp|pipeline_rounds|split_points|reshard_after_forward)=[\w.+-]+"
)


@dataclass(frozen=True, kw_only=True)
class Choice:
    """A chosen strategy, and the reasons for it.

    Attributes:
        headline: Completes "Chose STRATEGY: ".
        reasons: Further lines, by label.
        speeds: The speed of each node, to which its share of the batch is proportional; None for equal shares.
        active_ranks: The workers that train, or None for all.
        spec, forecast: The run that was predicted, and the result. None if nothing was predicted.
        method: See `AutoCandidate`.
    """

    strategy: Strategy
    headline: str
    reasons: dict[str, str]
    speeds: tuple[float, ...] | None = None
    active_ranks: tuple[int, ...] | None = None
    spec: RunSpec | None = None
    forecast: Forecast | None = None
    method: type[Strategy] | None = None

    @property
    def step_time(self) -> float | None:
        """The predicted seconds per step."""
        return None if self.forecast is None else self.forecast.step_time

    def lines(self) -> dict[str, str]:
        """Return all that is shown, by label."""
        return {"Chose": f"{self.strategy}: {self.headline}", **self.reasons}

    def with_reason(self, label: str, text: str) -> Choice:
        """Return a copy with one more line, which comes first."""
        return replace(self, reasons={label: text, **self.reasons})


def parse_choice(text: object) -> Strategy:
    """Parse an earlier choice. It comes from a checkpoint or another node, and so must not name any code to run.

    Raises:
        StrategyError: If `auto` never chooses such a strategy.
    """
    if isinstance(text, str):
        if all(_CHOICE_TOKEN.fullmatch(token) for token in re.split("[:,]", text)):
            return parse(text)
        method = parse_method(text)
        if method is not None:
            return method
    raise StrategyError(f"auto cannot continue a training with {text!r}; give that strategy itself")


def keep_choice(text: object, *, exact: bool) -> Strategy:
    """Like `parse_choice`, for a fixed cluster. Also raises `StrategyError` if it must be `exact`, and is not."""
    strategy = parse_choice(text)
    if exact and strategy.effect != "exact":
        raise StrategyError(
            f"auto:exact=true cannot continue a training with {strategy}; leave out exact, or start anew"
        )
    return strategy


def choose(job: AutoJob) -> Choice:
    """Return the workers, shares and strategy for `job`.

    Raises:
        InsufficientMemoryError: If the model fits in no layout.
    """
    search = AutoSearch(job)
    best = search.best()
    forecast = _forecast(job, best, search.single_machine)
    spec = best.prediction.spec
    placement = spec.placement()

    headline = f"about {format_time(forecast.step_time)} a step"
    reasons = {}
    if job.placement.num_nodes > 1 or not best.is_exact:
        reasons["Baseline"] = _describe_baseline(job, best, search.single_machine, forecast)
    reasons["Quality"] = _describe_quality(best, search.best_exact())
    if best.ranks != job.all_ranks:
        reasons["Nodes"] = _describe_nodes(job, best)
    speeds = None
    if placement.speeds is not None and len(best.ranks) > 1:
        speeds = _speeds_of_all_nodes(job, placement)
        sizes = local_batch_sizes(placement, job.batch, best.strategy.data_shard)
        reasons["Batch"] = f"{list_values([str(size) for size in sizes])} samples"
        if best.layout.num_microbatches > 1:
            reasons["Batch"] += f", in micro-batches of at most {math.ceil(max(sizes) / best.layout.num_microbatches)}"
    if best.method is not None:
        reasons["Paper"] = _describe_method(best.method, best.strategy)
    elif search.plain.verdict != "fits" or best.strategy.splits_model:
        reasons["Layout"] = best.layout.describe()
    suggestion = search.suggest_local_steps(best)
    if suggestion is not None:
        reasons["Hint"] = str(suggestion)
    if best.prediction.verdict == "tight":
        reasons["Warning"] = f"it needs {format_likely_memory_use(best.prediction)}, and may run out of memory"
    if search.plain.verdict == "fits" and spec != search.plain.spec and job.placement.num_workers > 1:
        headline += f", against {format_time(search.plain.step_time)} for ddp on all workers"
    return Choice(
        strategy=_strategy_to_run(job, best),
        headline=headline,
        reasons=reasons,
        speeds=speeds,
        active_ranks=None if best.ranks == job.all_ranks else best.ranks,
        spec=spec,
        forecast=forecast,
        method=best.method,
    )


def choose_by_memory(job: AutoJob, reason: str) -> Choice:
    """Return an exact strategy for all workers that fits in memory, for a job whose speeds were not measured."""
    strategy = _strategy_to_run(job, AutoSearch(job).simplest())
    reasons = {"Quality": _EXACT}
    if job.placement.num_nodes > 1:
        reasons = {"Baseline": "not compared with a single machine", **reasons}
    return Choice(strategy=strategy, headline=reason, reasons=reasons)


def list_values(texts: Sequence[str]) -> str:
    """Join numbers or quantities as in "10, 6 and 6". Of many, give the first and the last."""
    if len(texts) > _MAX_LISTED_VALUES:
        return f"{texts[0]}, ..., {texts[-1]}"
    if len(texts) == 1:
        return texts[0]
    return f"{', '.join(texts[:-1])} and {texts[-1]}"


def single_as_ddp(strategy: Strategy) -> Strategy:
    """Return `ddp` in place of `single`, which accepts no further workers. Other strategies stay as they are."""
    if not isinstance(strategy, Single):
        return strategy
    return DDP(num_microbatches=strategy.num_microbatches, activation_checkpoint=strategy.activation_checkpoint)


def _strategy_to_run(job: AutoJob, candidate: AutoCandidate) -> Strategy:
    """Return the candidate's strategy in the form that also suits other numbers of workers."""
    strategy = candidate.prediction.spec.with_explicit_stages().strategy
    return single_as_ddp(strategy) if job.needs_replica_per_node or job.has_fixed_layout else strategy


def _speeds_of_all_nodes(job: AutoJob, chosen: Placement) -> tuple[float, ...]:
    """Return the speeds of `chosen`, with a placeholder for each node that is left out."""
    assert chosen.speeds is not None
    speeds = [1.0] * job.placement.num_nodes
    for node in chosen.nodes:
        speeds[node] = chosen.speeds[node]
    return tuple(speeds)


def _forecast(job: AutoJob, best: AutoCandidate, single: AutoCandidate | None) -> Forecast:
    forecast = Forecast(
        workers=len(best.ranks),
        step_time=best.step_time,
        step_factor=best.step_factor,
    )
    if job.task is not None and has_local_data(job.task) and job.placement.num_nodes > 1:
        return replace(forecast, has_local_data=True)
    if single is None:
        return forecast
    return replace(
        forecast,
        single_machine=_node_name(job, job.placement.node(single.ranks[0])),
        single_machine_step_time=single.prediction.step_time,
        speedup=single.prediction.step_time / (forecast.step_time * forecast.step_factor),
    )


def _describe_method(method: type[Strategy], strategy: Strategy) -> str:
    paper = method.paper
    text = f'{method.name}, from "{paper.title}" ({paper.year})'
    if strategy.on_resize == "refused":
        text += "; its checkpoints resume only on the same number of workers"
    return text


def _describe_baseline(job: AutoJob, best: AutoCandidate, single: AutoCandidate | None, forecast: Forecast) -> str:
    if single is not None and best.ranks == single.ranks and best.is_exact:
        return f"this is the best single machine, {forecast.single_machine}; more nodes would gain little or nothing"
    text = _compare_speed(forecast)
    if forecast.speedup is not None and forecast.speedup < 1 and job.reason_to_keep_all_nodes:
        text += f", but {job.reason_to_keep_all_nodes}"
    return text


def _compare_speed(forecast: Forecast) -> str:
    if forecast.has_local_data:
        return "each node has its own data, so no single machine could train this job"
    seconds = forecast.single_machine_step_time
    if seconds is None or forecast.speedup is None:
        return "the model fits on no single machine"
    machine = f"the best single machine ({forecast.single_machine}, {format_time(seconds)} a step)"
    if round(forecast.speedup, 1) >= 1:
        return f"{forecast.speedup:.1f} times as fast as {machine}, to the same quality"
    return f"{machine} would be {1 / forecast.speedup:.1f} times as fast"


def _describe_quality(best: AutoCandidate, exact: AutoCandidate) -> str:
    if best.is_exact:
        return _EXACT
    return (
        f"four-bit gradients need about {best.step_factor - 1:.0%} more steps for the same loss. "
        f"`auto:exact=true` takes {format_time(exact.prediction.step_time)} a step"
    )


def _describe_nodes(job: AutoJob, best: AutoCandidate) -> str:
    placement = job.placement
    used = {placement.node(rank) for rank in best.ranks}
    unused = [_node_name(job, node) for node in range(placement.num_nodes) if node not in used]
    text = f"uses {len(best.ranks)} of {placement.num_workers} workers"
    if unused:
        text += f", without {list_values(unused)}"
    return text


def _node_name(job: AutoJob, node: int) -> str:
    group, _ = job.placement.cluster.node(node)
    return group.name if group.count == 1 else job.placement.cluster.node_name(node)
