"""The time and cost of a whole training job."""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

from geartrain.common.number_format import format_count
from geartrain.common.options import Option
from geartrain.core.layout import REPLICATE_AXES, ParallelLayout, exclude_axes
from geartrain.planning.job_length import JobLength
from geartrain.planning.types import Plan
from geartrain.simulator.cluster.gpu_prices import SECONDS_PER_HOUR, GpuPrice, PriceList
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.network.transfer_times import native_collective_cost
from geartrain.simulator.prediction.error_range import ErrorRange
from geartrain.strategies.model_parallel.parallel import Parallel
from geartrain.strategies.model_parallel.preset import ParallelPreset

_DEFAULT_TOKENS = 1e9
_DEFAULT_SAMPLES = 1e6
_STARTUP_SECONDS = 300.0  # an allowance, not a measurement
_DISK_BYTES_PER_SECOND = 1e9  # an assumption: a local SSD, or a good network file system
_CHECKPOINT_COPIES = 3  # the weights, and Adam's two moments
SAME_COST_RATIO = 1.02
"""Rentals whose costs are within this ratio count as equally cheap, and the fastest of them is chosen."""


@dataclass(frozen=True)
class JobEstimate:
    """The duration and cost of training with the best plan for one type and number of devices.

    Attributes:
        plan: The result of the search on those devices.
        length: What the job trains on. If None, time and cost are per billion tokens, or per million samples.
        prices: The user's prices override those in a cluster file, and these override list prices.
    """

    plan: Plan
    length: JobLength | None = None
    prices: PriceList = field(default_factory=PriceList)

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
        if self.length:
            return self.length.total(self.seq_len)
        return _DEFAULT_TOKENS if self.seq_len else _DEFAULT_SAMPLES

    @property
    def job_size_text(self) -> str:
        """A phrase to follow a duration or cost, such as "for 100B tokens"."""
        if self.length:
            return f"for {self.length}"
        return f"per {format_count(self.total_tokens_or_samples)} {self.work_unit}"

    @property
    def length_assumption(self) -> str | None:
        """How long each text or clip was assumed to be, or None if the job's length does not depend on that."""
        if self.length is None or self.length.samples is None:
            return None
        if clip_seconds := self.plan.request.workload.recipe.model_options.get("clip_seconds"):
            return f"each clip lasts {clip_seconds} s with padding (workload option clip_seconds)"
        if not self.seq_len:
            return None
        if self.length.is_packed:
            return f"the examples are packed into sequences of {self.seq_len:,} tokens"
        if self.length.notes:
            return f"each example is padded to {self.seq_len:,} tokens; this model cannot pack them"
        return f"each example has {self.seq_len:,} tokens ({Option('seq_len')} or {Option('data')} sets that)"

    @property
    def num_steps(self) -> int:
        return math.ceil(self.total_tokens_or_samples / (self.plan.best.batch * (self.seq_len or 1)))

    @property
    def training_seconds(self) -> float:
        """The time of all training steps."""
        return self.num_steps * self.plan.best.step_time

    @property
    def seconds(self) -> float:
        """The time of the whole run, with start-up, the final evaluation and saving, and without failures."""
        return self.training_seconds + self.overhead_seconds

    @property
    def overhead_seconds(self) -> float:
        """The time before the first step and after the last. It is 0 for a job without a length, which is a rate."""
        return self.startup_seconds + self.evaluation_seconds + self.saving_seconds

    @property
    def startup_seconds(self) -> float:
        """The time to start the processes and load the model and the data, and to set up rented GPUs.

        Without it, eight GPUs for a minute would seem as cheap as one for eight minutes.
        """
        if self.length is None:
            return 0.0
        return _STARTUP_SECONDS if self.plan.request.gpu else self.plan.request.cluster.recovery.restart

    @property
    def evaluation_seconds(self) -> float:
        """The time of one pass over the task's evaluation data."""
        if self.length is None or not self.length.eval_samples:
            return 0.0
        best = self.plan.best
        # Backward costs twice as much as forward, or as much if the weights need no gradients.
        forward_share = 1 / 2 if self.plan.request.workload.frozen_bytes else 1 / 3
        num_batches = self.length.eval_samples / best.batch
        compute = num_batches * forward_share * best.analytical.compute
        if len(self._replica_ranks) == 1:  # one worker evaluates alone
            return compute * best.ranks
        if self._gathers_once:
            trained_bytes = self.plan.request.workload.gradient_bytes
            gather, _ = native_collective_cost(self._placement, "all_gather", trained_bytes, ranks=self._replica_ranks)
            return compute + gather
        waits = best.step_time - best.analytical.compute
        if self._remote_ranks and not self._is_sharded:
            # A pipeline's activations travel at the same time as its gradients, so alone they take as long.
            return compute + num_batches * min(waits, best.analytical.max_bytes_sent / self._remote_bandwidth)
        return compute + num_batches * waits / 2  # those of the forward pass

    @property
    def saving_seconds(self) -> float:
        """The time to write the model and the last checkpoint, without frozen weights. Earlier ones cost none."""
        if self.length is None:
            return 0.0
        best = self.plan.best
        workload = self.plan.request.workload
        ranks = self._replica_ranks
        num_writers = best.ranks if len(ranks) > 1 else 1
        seconds = workload.gradient_bytes * (1 + _CHECKPOINT_COPIES / num_writers) / _DISK_BYTES_PER_SECOND
        if self._remote_ranks:  # they need a shared folder, which is taken to be on the first node
            remote_bytes = (1 + _CHECKPOINT_COPIES) * workload.gradient_bytes * len(self._remote_ranks) / len(ranks)
            seconds = max(seconds, remote_bytes / self._remote_bandwidth)
        if best.strategy.effect in ("local", "gossip"):
            # At most one more round, and the mean of the replicas for the checkpoint, in float64 and without a codec.
            step = best.analytical
            seconds += (step.exposed_communication + step.hidden_communication) * best.strategy.steps_per_period
            seconds += native_collective_cost(self._placement, "all_reduce", 8 * workload.num_parameters, 8)[0]
        return seconds

    @cached_property
    def _placement(self) -> Placement:
        return self.plan.best.analytical.spec.placement()

    @cached_property
    def _layout(self) -> ParallelLayout | None:
        best = self.plan.best
        strategy = best.strategy
        if isinstance(strategy, ParallelPreset):
            strategy = strategy.parallel(best.ranks)
        return strategy.layout(best.ranks) if isinstance(strategy, Parallel) else None

    @cached_property
    def _replica_ranks(self) -> tuple[int, ...]:
        """The workers that hold the first copy of the model between them."""
        best = self.plan.best
        layout = self._layout
        if layout is not None and not layout.is_unsharded:
            return layout.group(0, exclude_axes(layout.axes, REPLICATE_AXES))
        _, num_data_shards = best.strategy.data_shard(0, best.ranks)
        return tuple(range(best.ranks)) if num_data_shards < best.ranks else (0,)

    @cached_property
    def _remote_ranks(self) -> list[int]:
        """Those of `_replica_ranks` that are not on the first worker's node."""
        return [rank for rank in self._replica_ranks if self._placement.node(rank) != self._placement.node(0)]

    @property
    def _remote_bandwidth(self) -> float:
        return min(self._placement.bandwidth(rank, 0) for rank in self._remote_ranks)

    @property
    def _is_sharded(self) -> bool:
        plans = () if self._layout is None else self._layout.plans
        return any(plan.optim_shard or plan.tensor or plan.expert for plan in plans)

    @property
    def _gathers_once(self) -> bool:
        """Whether an evaluation gathers only the trained weights, and keeps them; see `FullModelGatherer`."""
        if not self._is_sharded or not self._remote_ranks:
            return False
        host = self._placement.host(0)
        kept_bytes = self.plan.request.workload.gradient_bytes * max(self._placement.workers_per_node.values())
        return host is None or host.memory is None or kept_bytes <= host.memory / 2

    def gpu_seconds(self, seconds: float) -> float:
        """Return the time that is paid for if the run takes so long, summed over the workers."""
        return self.plan.best.ranks * seconds

    @property
    def hourly_gpu_price(self) -> GpuPrice | None:
        """The hourly price per worker's device, or None if it is unknown."""
        request = self.plan.request
        step = self.plan.best.analytical
        cluster = request.selection.cluster if request.selection else request.cluster
        device = cluster.nodes[0].device
        if device.name in self.prices.user_prices:
            return self.prices.user_prices[device.name]
        if step.price is not None:
            return GpuPrice(step.price / step.step_time / step.spec.ranks * SECONDS_PER_HOUR, "from the cluster file")
        is_rental = request.gpu or (self.length and len(cluster.nodes) == 1)
        return self.prices.list_price(device) if is_rental else None

    @property
    def cost(self) -> float | None:
        """The job's cost in USD, or None if the price is unknown."""
        price = self.hourly_gpu_price
        return price.cost(self.gpu_seconds(self.seconds)) if price else None

    @cached_property
    def error_range(self) -> ErrorRange | None:
        """The error of the steps' time: that of a step, widened if the job's length is an estimate."""
        errors = self.plan.best.analytical.error_range
        if errors is None or self.length is None:
            return errors
        return replace(errors, low=errors.low * self.length.low, high=errors.high * self.length.high)

    @property
    def time_range(self) -> tuple[float, float] | None:
        """The likely range of `seconds`, or None if the error is unknown."""
        if self.error_range is None:
            return None
        shortest, longest = self.error_range.around(self.training_seconds)
        return shortest + self.overhead_seconds, longest + self.overhead_seconds

    @property
    def cost_range(self) -> tuple[float, float] | None:
        """The likely range of `cost`, or None if the error or the price is unknown."""
        price = self.hourly_gpu_price
        if price is None or self.time_range is None:
            return None
        shortest, longest = self.time_range
        return price.cost(self.gpu_seconds(shortest)), price.cost(self.gpu_seconds(longest))

    @property
    def expected_seconds(self) -> float:
        """The mean over `time_range`. It is far above `seconds` if the job may be several times slower."""
        mean_error = self.error_range.mean if self.error_range else 1.0
        return self.training_seconds * mean_error + self.overhead_seconds

    @property
    def expected_cost(self) -> float | None:
        """The mean over `cost_range`, or None if the price is unknown."""
        price = self.hourly_gpu_price
        return price.cost(self.gpu_seconds(self.expected_seconds)) if price else None

    @property
    def is_memory_tight(self) -> bool:
        """Whether the plan leaves so little memory free that it may not fit."""
        return self.plan.best.analytical.verdict == "tight"

    @property
    def is_plain_data_parallel(self) -> bool:
        """Whether the plan needs no memory savings: it splits, recomputes, offloads and gathers nothing per layer."""
        layout = self.plan.best.layout
        if layout is None or layout.uses_model_parallelism or layout.cpu_offload or self.is_memory_tight:
            return False
        return layout.activation_checkpoint == "none" and (layout.dp_shard == 1 or layout.sharding != "zero3")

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
            "memory_range": best.analytical.memory_range,
            self.work_unit: self.total_tokens_or_samples,
            f"{self.work_unit}_per_second": self.throughput,
            "steps": self.num_steps,
            "total_time": self.seconds,
            "total_time_range": self.time_range,
            "startup_time": self.startup_seconds,
            "evaluation_time": self.evaluation_seconds,
            "saving_time": self.saving_seconds,
            "cost": self.cost,
            "cost_range": self.cost_range,
            "expected_cost": self.expected_cost,
            "usd_per_gpu_hour": price.usd_per_hour if price else None,
            "price_source": price.source if price else None,
        }
