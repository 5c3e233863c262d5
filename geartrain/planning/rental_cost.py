"""The time and cost of a whole training job, and the choice among GPU types and counts."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.planning.gpu_prices import GpuPrice, find_list_price
from geartrain.planning.out_of_memory import any_layout_fits
from geartrain.planning.predictor import ProgressFn
from geartrain.planning.search import plan as find_plan
from geartrain.planning.types import TIGHT_FIT_PENALTY, Plan, PlanRequest
from geartrain.report.number_format import format_count, format_duration
from geartrain.run.predict.memory_remedy import larger_world_sizes

_SECONDS_PER_HOUR = 3600
_DEFAULT_TOKENS = 1e9
_DEFAULT_SAMPLES = 1e6
_TOKEN_COUNT_PATTERN = re.compile(r"(\d+(?:\.\d*)?(?:e\+?\d{1,2})?) ?([kmbt]?)")
_FACTOR_BY_SUFFIX = {"": 1, "k": 1e3, "m": 1e6, "b": 1e9, "t": 1e12}
_SAME_COST_RATIO = 1.02
"""Rentals whose costs are within this ratio count as equally cheap, and the fastest of them is chosen."""


def parse_token_count(tokens: float | str) -> float:
    """Parse a number of tokens such as 2e9, "50M", "100B" or "1.5T". Raises `ConfigurationError` if invalid."""
    match = _TOKEN_COUNT_PATTERN.fullmatch(str(tokens).strip().lower().replace("_", ""))
    count = float(match[1]) * _FACTOR_BY_SUFFIX[match[2]] if match else 0
    if not 1 <= count <= 1e18:
        raise ConfigurationError(
            "{} is not a number of tokens; write it like 50M, 100B or 1.5T", Option("tokens", tokens)
        )
    return count


@dataclass(frozen=True)
class JobEstimate:
    """The duration and cost of training with the best plan for one type and number of devices.

    Attributes:
        plan: The result of the search on those devices.
        tokens: Length of the job. If None, time and cost are per billion tokens, or per million samples.
        user_price: Overrides the price in the cluster file and the list price.
    """

    plan: Plan
    tokens: float | None = None
    user_price: GpuPrice | None = None

    @property
    def hardware(self) -> str:
        """The devices as text, such as "64 x h100-sxm5"."""
        request = self.plan.request
        ranks = self.plan.best.ranks
        return f"{ranks} x {request.gpu}" if request.gpu else f"{request.cluster.name} with {ranks} worker(s)"

    @property
    def seq_len(self) -> int:
        """Tokens per sample, or 0 if the model does not read tokens."""
        return self.plan.request.workload.recipe.seq_len

    @property
    def work_unit(self) -> str:
        """The unit of the job's length and throughput: "tokens" or "samples"."""
        return "tokens" if self.seq_len else "samples"

    @property
    def throughput(self) -> float:
        """Tokens or samples per second."""
        return self.plan.best.batch * (self.seq_len or 1) / self.plan.best.step_time

    @property
    def total_tokens_or_samples(self) -> float:
        """The job size, in tokens or samples, for which the training time and cost are estimated."""
        return self.tokens or (_DEFAULT_TOKENS if self.seq_len else _DEFAULT_SAMPLES)

    @property
    def job_size_text(self) -> str:
        """A phrase to follow a duration or cost, such as "for 100B tokens"."""
        return f"{'for' if self.tokens else 'per'} {format_count(self.total_tokens_or_samples)} {self.work_unit}"

    @property
    def num_steps(self) -> int:
        return math.ceil(self.total_tokens_or_samples / (self.plan.best.batch * (self.seq_len or 1)))

    @property
    def seconds(self) -> float:
        """The time of all training steps, without startup, evaluation, checkpoints and failures."""
        return self.num_steps * self.plan.best.step_time

    @property
    def hourly_gpu_price(self) -> GpuPrice | None:
        """The hourly price per worker's device, or None if it is unknown."""
        request = self.plan.request
        step = self.plan.best.analytical
        if self.user_price:
            return self.user_price
        if step.price is not None:
            return GpuPrice(step.price / step.step_time / step.spec.ranks * _SECONDS_PER_HOUR, "from the cluster file")
        is_rental = request.gpu or (self.tokens and len(request.cluster.nodes) == 1)
        return find_list_price(request.cluster.nodes[0].device) if is_rental else None

    @property
    def cost(self) -> float | None:
        """The job's cost in USD, or None if the price is unknown."""
        price = self.hourly_gpu_price
        return price.usd_per_hour * self.plan.best.ranks * self.seconds / _SECONDS_PER_HOUR if price else None

    @property
    def is_memory_tight(self) -> bool:
        """Whether the plan leaves so little memory free that it may not fit."""
        return self.plan.best.analytical.verdict == "tight"

    def as_json(self) -> dict[str, Any]:
        """Return the hardware, layout, duration and cost as plain values."""
        best = self.plan.best
        price = self.hourly_gpu_price
        return {
            "gpu": self.plan.request.gpu,
            "ranks": best.ranks,
            "batch": best.batch,
            "strategy": str(best.strategy),
            "verdict": best.analytical.verdict,
            "memory_required": best.analytical.peak_memory.required,
            self.work_unit: self.total_tokens_or_samples,
            f"{self.work_unit}_per_second": self.throughput,
            "steps": self.num_steps,
            "total_time": self.seconds,
            "cost": self.cost,
            "usd_per_gpu_hour": price.usd_per_hour if price else None,
            "price_source": price.source if price else None,
        }


def plan_cheapest_gpu_count(
    request_for: Callable[[int], PlanRequest],
    tokens: float | None,
    max_time: float | None,
    progress: ProgressFn,
    max_gpus: int | None = None,
) -> Plan:
    """Return the plan for the power-of-two number of GPUs of one type that needs the fewest GPU-hours.

    The count starts at the fewest GPUs that hold the model. It grows while that saves recomputation, or while the job
    takes longer than `max_time` seconds. `request_for` returns the plan request for a GPU count.
    If `max_gpus` is given, no more are considered.
    """
    counts = [count for count in (1, *larger_world_sizes(1)) if count <= (max_gpus or count)]
    ranks = next((count for count in counts if any_layout_fits(request_for(count))), 0)
    if max_gpus and not ranks:
        raise ConfigurationError("more than one server is needed; to plan that, name it with {}", Option("gpu"))
    ranks = ranks or 1  # the search explains why nothing fits
    job = JobEstimate(find_plan(request_for(ranks), progress), tokens)
    while ranks < counts[-1]:
        layout = job.plan.best.layout
        if max_time and job.seconds > max_time:
            ranks = min(counts[-1], ranks << math.ceil(math.log2(job.seconds / max_time)))
            required_speedup = _SAME_COST_RATIO
        elif layout and layout.activation_checkpoint == "full":
            ranks = 2 * ranks
            required_speedup = 2 * _SAME_COST_RATIO
        else:
            break
        try:
            larger = JobEstimate(find_plan(request_for(ranks), progress), tokens)
        except ConfigurationError:  # the batch cannot be split further
            break
        if job.seconds < required_speedup * larger.seconds:
            break
        job = larger
    return job.plan


def choose_cheapest_job(jobs: Sequence[JobEstimate], max_time: float | None) -> JobEstimate:
    """Return the cheapest job that takes at most `max_time` seconds, or the fastest if none has a price.

    A job whose memory is tight must lead by `TIGHT_FIT_PENALTY`, as a layout must in the search.

    Raises:
        ConfigurationError: If no job is fast enough.
    """
    in_time = [job for job in jobs if max_time is None or job.seconds <= max_time]
    if not in_time:
        fastest = min(jobs, key=lambda job: job.seconds)
        raise ConfigurationError(
            "no plan finishes within {}: the fastest, {}, takes {}\n  give more {}, or more time",
            Option("max_time"),
            fastest.hardware,
            format_duration(fastest.seconds),
            Option("workers"),
        )

    def penalized(job: JobEstimate, value: float | None) -> float:
        return (value or math.inf) * (TIGHT_FIT_PENALTY if job.is_memory_tight else 1)

    limit = _SAME_COST_RATIO * min(penalized(job, job.cost) for job in in_time)
    cheapest = (job for job in in_time if penalized(job, job.cost) <= limit)
    return min(cheapest, key=lambda job: penalized(job, job.seconds))


def explain_rejected_hardware(
    jobs: Sequence[JobEstimate], chosen: JobEstimate, max_time: float | None
) -> dict[str, list[str]]:
    """Return the GPU types and counts that might seem better than `chosen`, grouped by why they were not chosen."""
    skipped: dict[str, list[str]] = {}
    for job in jobs:
        if chosen.cost is None:
            leads = job.seconds < chosen.seconds
        else:
            leads = job.cost is None or job.cost * _SAME_COST_RATIO < chosen.cost
        if not leads:
            continue
        if max_time is not None and job.seconds > max_time:
            reason = f"too slow for {Option('max_time')}"
        elif job.cost is None and chosen.cost is not None:
            reason = f"no list price; give {Option('price')}"
        else:
            reason = "memory is tight, for little gain"
        skipped.setdefault(reason, []).append(job.hardware)
    return skipped
