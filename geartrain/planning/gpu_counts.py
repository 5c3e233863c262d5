"""The search for the number of GPUs to rent. More can be cheaper, since sharding leaves room for a faster layout."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property, partial

from geartrain.auto.layout_search.bounds import LayoutBounds
from geartrain.auto.layout_search.predictor import ProgressFn
from geartrain.auto.layout_search.space import CandidateLayout, divisors
from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.planning.job_length import JobLength
from geartrain.planning.limits import Limits, best_job, penalized
from geartrain.planning.out_of_memory import any_layout_fits, fits_at_all
from geartrain.planning.predict.memory_remedy import larger_world_sizes
from geartrain.planning.rental_cost import SAME_COST_RATIO, JobEstimate
from geartrain.planning.search import plan as find_plan
from geartrain.planning.types import Plan, PlanRequest
from geartrain.simulator.prediction.error_range import error_range, load_error_widths

_MAX_DOUBLINGS = 3
_MIN_SPEEDUP_PER_DOUBLING = 1.2


def list_gpu_counts(request: PlanRequest, batch: int | None, max_gpus: int | None) -> list[int]:
    """Return the GPU counts to consider, in increasing order, given the request for any count and the user's batch.

    They are powers of two. If every GPU needs an equal share of `batch`, they are those that divide it, followed by
    its larger divisors that take a part of one server or whole servers.
    """
    counts = [1, *larger_world_sizes(1)]
    space = request.layout_space
    if batch and not space.axes and not space.uneven_batches:
        counts = [count for count in counts if batch % count == 0]
        per_server = request.cluster.nodes[0].devices_per_node
        for count in divisors(batch):
            if count > counts[-1] and (count < per_server or count % per_server == 0):
                counts.append(count)
    return [count for count in counts if count <= (max_gpus or count)]


def plan_fewest_gpus(
    request_for: Callable[[int], PlanRequest],
    counts: Sequence[int],
    length: JobLength | None,
    max_time: float | None,
    progress: ProgressFn,
    *,
    one_server: bool,
) -> Plan:
    """Return the plan for the lowest of `counts` at which GPUs of one type hold the model and meet the deadline.

    `request_for` returns the plan request for a GPU count. The count stops growing when more GPUs are no faster.
    With `one_server`, `counts` end at the size of a server.
    """
    ranks = next((count for count in counts if any_layout_fits(request_for(count))), 0)
    if not ranks and request_for(1).may_fuse_loss:
        ranks = next((count for count in counts if any_layout_fits(request_for(count).with_fused_loss())), 0)
    if one_server and not ranks:
        ranks = counts[-1]
        if not fits_at_all(request_for(ranks)):
            raise ConfigurationError("more than one server is needed; to plan that, name it with {}", Option("gpu"))
    ranks = ranks or 1  # the search explains why nothing fits
    job = JobEstimate(find_plan(request_for(ranks), progress), length)
    while ranks < counts[-1]:
        longest = job.time_range[1] if job.time_range else job.seconds
        if not max_time or longest <= max_time:
            break
        seconds_for_steps = max_time - job.overhead_seconds  # more GPUs do not start sooner
        if seconds_for_steps <= 0:
            break
        needed = ranks * (longest - job.overhead_seconds) / seconds_for_steps
        ranks = next((count for count in counts if count >= needed), counts[-1])
        try:
            larger = JobEstimate(find_plan(request_for(ranks), progress), length)
        except ConfigurationError:  # the batch cannot be split further
            break
        if job.seconds < SAME_COST_RATIO * larger.seconds:
            break
        job = larger
    return job.plan


class GpuCounts:
    """One job on fewer and on more GPUs of a type than `first` has. Each count is planned once.

    Args:
        first: The job on the count that `plan_fewest_gpus` has found.
        request_for, counts: As for that function.
    """

    def __init__(self, first: JobEstimate, request_for: Callable[[int], PlanRequest], counts: Sequence[int]) -> None:
        self.first = first
        self._request_for = request_for
        self._counts = counts
        self._jobs: dict[int, JobEstimate] = {}

    def select(self, jobs: Sequence[JobEstimate]) -> list[JobEstimate]:
        """Return those of `jobs` that are on this type of GPU."""
        return [job for job in jobs if job.plan.request.gpu == self.first.plan.request.gpu]

    def others(self, is_wanted: Callable[[int], bool], progress: ProgressFn) -> Iterator[JobEstimate]:
        """Yield the job on each other count that `is_wanted` accepts.

        The count falls while the model fits. While that makes training clearly faster, it grows a few times, and
        further as long as that saves GPU time.
        """
        first_count = self.first.plan.best.ranks
        with suppress(ConfigurationError):  # nothing fits
            for count in reversed(self._counts):
                if count < first_count and is_wanted(count):
                    yield self._job(count, progress)
        previous = self.first
        last_count = first_count << _MAX_DOUBLINGS
        with suppress(ConfigurationError):  # the batch cannot be split further
            for count in self._counts:
                if not first_count < count <= last_count or not is_wanted(count):
                    continue
                larger = self._job(count, progress)
                doublings = min(1.0, math.log2(count / previous.plan.best.ranks))
                if larger.throughput < _MIN_SPEEDUP_PER_DOUBLING**doublings * previous.throughput:
                    break
                yield larger
                if _expected_gpu_seconds(larger) * SAME_COST_RATIO < _expected_gpu_seconds(previous):
                    last_count = max(last_count, 2 * count)
                previous = larger

    def _job(self, count: int, progress: ProgressFn) -> JobEstimate:
        if count not in self._jobs:
            request = self._request_for(count)
            first = self.first.plan.best
            if count > first.ranks:  # more communication never calls for a much smaller batch per GPU
                sizes = [size for size in request.local_batch_sizes if 2 * size > first.batch / first.ranks]
                request = replace(request, local_batch_sizes=tuple(sizes) or request.local_batch_sizes[-1:])
            self._jobs[count] = replace(self.first, plan=find_plan(request, progress))
        return self._jobs[count]

    def least_gpu_seconds(self, count: int) -> float:
        """Return the GPU time of the steps on `count` GPUs if memory were unlimited and communication free."""
        first = self.first
        try:
            batch = self._request_for(count).batch or count * first.plan.best.batch
            by_size = self._kernel_seconds_by_microbatch_size
        except ConfigurationError:  # the search says why
            return 0.0
        per_sample = min(seconds / size for size, seconds in by_size.items() if size <= max(1, batch // count))
        # Strategies other than layouts may have faster kernels, such as sparse ones for embeddings.
        step = first.plan.best.analytical
        in_kernels = first.plan.best.ranks * first.seconds * step.compute / step.step_time
        return min(per_sample * first.total_tokens_or_samples / (first.seq_len or 1), in_kernels)

    @cached_property
    def _kernel_seconds_by_microbatch_size(self) -> dict[int, float]:
        local_batch = self.first.plan.best.batch
        ranks = max(2, self.first.plan.best.ranks)  # sharded weights need fewer casts
        request = self._request_for(ranks)
        sharding = request.layout_space.shardings[0]
        layout = CandidateLayout(ranks=ranks, batch=ranks * local_batch, dp_shard=ranks, sharding=sharding)
        bounds = LayoutBounds(request, layout)
        by_size = {}
        for count in divisors(local_batch):
            by_size[local_batch // count] = bounds.rough_step_time(replace(layout, num_microbatches=count)) / count
        return by_size


def compare_gpu_counts(rentals: Sequence[GpuCounts], limits: Limits, progress: ProgressFn) -> list[JobEstimate]:
    """Plan all other GPU counts that may beat the best job so far, and return the best count of each GPU type.

    A faster count that wins a tie is returned too.
    With only a budget, return all that were planned, since they show what more money would buy.
    """
    planned = [counts.first for counts in rentals]
    # The best type goes first, so that it rules out as many of the others as possible.
    for counts in sorted(rentals, key=lambda item: item.first.expected_cost or math.inf):
        for job in counts.others(partial(_is_worth_planning, counts, planned, limits), progress):
            planned.append(job)
    if limits.prefers_speed:
        return planned
    jobs = [_cheapest_count(counts.select(planned), limits) for counts in rentals]
    winner = best_job(planned, limits)
    if winner.cost is not None and not any(job is winner for job in jobs):
        jobs.append(winner)
    return jobs


def _expected_gpu_seconds(job: JobEstimate) -> float:
    return job.gpu_seconds(job.expected_seconds)


def _cheapest_count(jobs: Sequence[JobEstimate], limits: Limits) -> JobEstimate:
    """Return the best of several counts of one GPU type, which needs no price."""
    eligible = [job for job in jobs if limits.outcome(job) in ("within", "not checked")]
    if not eligible:
        return best_job(jobs, limits)
    return min(eligible, key=lambda job: penalized(job, _expected_gpu_seconds(job)))


def _is_worth_planning(counts: GpuCounts, planned: Sequence[JobEstimate], limits: Limits, count: int) -> bool:
    same_type = counts.select(planned)
    own = _cheapest_count(same_type, limits)
    own_count = own.plan.best.ranks
    if not limits.prefers_speed and limits.outcome(own) in ("within", "not checked"):
        largest = max(same_type, key=lambda job: job.plan.best.ranks)
        more_cost_more = _expected_gpu_seconds(largest) > SAME_COST_RATIO * _expected_gpu_seconds(own)
        if count > own_count and more_cost_more and own.is_plain_data_parallel:
            return False  # more GPUs would only communicate more
    best = best_job(planned, limits)
    if best.cost is None and limits.budget is None:  # then each type gets the count with the least GPU time
        best = own
    return _may_beat(best, counts, count, limits)


def _may_beat(best: JobEstimate, counts: GpuCounts, count: int, limits: Limits) -> bool:
    """Return whether `count` GPUs of a type would be chosen over `best` if they needed the least possible GPU time."""
    price = counts.first.hourly_gpu_price
    seconds = counts.least_gpu_seconds(count) / count * _least_mean_error(counts.first)
    seconds += counts.first.startup_seconds
    gpu_seconds = count * seconds
    cost = price.cost(gpu_seconds) if price else math.inf
    overrun = seconds / (limits.max_time or math.inf)
    if limits.budget is not None:
        overrun = max(overrun, cost / limits.budget)
    if limits.outcome(best) in ("may exceed", "exceeds"):
        return overrun < penalized(best, limits.overrun(best))
    if overrun > 1:
        return False
    is_faster = seconds < penalized(best, best.expected_seconds)
    if limits.prefers_speed:
        return is_faster
    if best.cost is None:
        return gpu_seconds * SAME_COST_RATIO < penalized(best, _expected_gpu_seconds(best))
    if is_faster:  # a tie would be enough
        return cost <= SAME_COST_RATIO * penalized(best, best.expected_cost)
    return cost * SAME_COST_RATIO < penalized(best, best.expected_cost)


def _least_mean_error(job: JobEstimate) -> float:
    """Return the job's mean multiple of its predicted time, without the risks that another GPU count may avoid."""
    causes = job.plan.best.analytical.error_causes
    if causes is None:
        return 1.0
    return error_range({**causes, "pcie": 0.0, "offload": 0.0}, load_error_widths(), floor=0.0).mean
