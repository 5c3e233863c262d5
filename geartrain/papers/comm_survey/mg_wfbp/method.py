"""MG-WFBP: all-reduces gradients during backward, merging them where that saves message latency."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.comm.gradients.grad_reduce import AsyncGradReducer
from geartrain.compare.conformance.claims import Claims, Equivalence
from geartrain.core.gradients.buckets import BucketLayout, bucket_layouts, trainable_parameters
from geartrain.core.strategy import Paper, Requirements
from geartrain.core.strategy_api import (
    BucketExchange,
    Context,
    GradientSyncHooks,
    StepHooks,
    TrainingLoop,
    bucketed_hooks,
)
from geartrain.papers.comm_survey.mg_wfbp.tensor_fusion import merge_gradients
from geartrain.simulator.compute.models import ComputeTimeFn
from geartrain.simulator.costs import terms as cost_terms
from geartrain.simulator.costs.bucket import BucketCost, Shapes
from geartrain.simulator.costs.gradient_exchange import step_cost_for_bucket_assignment
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.terms import DEFAULT_COMPUTE, ComputeModel, Cost, Placement, Traffic, Workload
from geartrain.simulator.descriptions import describes
from geartrain.simulator.graph.checkpointed_workload import checkpointed_workload
from geartrain.simulator.network.transfer_times import native_collective_cost
from geartrain.strategies.checkpointing import CheckpointingStrategy
from geartrain.strategies.data_parallel.ddp import DDP

NUM_PROFILED_STEPS = 2
"""Number of initial training steps that are timed to decide which gradients share an all-reduce."""

_NUM_TIMING_REPEATS = 5


@dataclass(frozen=True, kw_only=True)
class MGWFBP(CheckpointingStrategy):
    """Merged-gradient wait-free backpropagation.

        measured:  when the gradient of each tensor k is ready, and the time a + b n of a message of n bytes
        merge:     tensor k+1 joins the group of k if it is ready before that group would be sent, and either the link
                   is busy until then or waiting takes less than a          (see `fuse_tensors`)
        then:      each group is all-reduced when its last member is ready, one after another

    The first step sends all gradients in one message after backward and then measures message times. After the second
    step, which is warmed up, the groups are rebuilt from its timings. Measurements are averaged across workers, so all
    of them form the same groups.

    Differs from the paper: tensors under 8192 elements are not merged unconditionally; a and b are measured during the
    run instead of taken from a table.

    Costs, per worker and step, for M bytes of gradients on W workers by a ring: 2 M (W - 1)/W bytes in 2 (W - 1)
    messages per group. Once: two all-reduces of 8 bytes per tensor, and twelve to measure message times.

        T = max(t_f + t_b, end of the last group) + t_u

    Here t_f is the forward time, t_b the backward time, and t_u the optimizer time.

    Use it if messages have a high latency and the model has many layers: it merges small messages where that saves
    time. On a busy machine, the two measured steps may mislead it; `ddp` with a bucket size that you choose
    needs no measurement.

    Example:
        >>> str(MGWFBP())
        'mg_wfbp'
    """

    name = "mg_wfbp"
    summary = "all-reduce during backward, with bucket sizes computed from the network's latency"
    paper = Paper(
        title="MG-WFBP: Efficient Data Communication for Distributed Synchronous SGD Algorithms",
        authors="Shaohuai Shi, Xiaowen Chu, Bo Li",
        year=2019,
        venue="arXiv 1811.11141",
        section="from the code of the survey arXiv 2005.13247",
    )
    needs_dense_gradients = True
    requirements = Requirements(attachable=True, timing_dependent=True)
    on_resize = "equal"

    @property
    def profiling_steps(self) -> int:
        return NUM_PROFILED_STEPS

    def attach(self, ctx: Context, loop: TrainingLoop) -> StepHooks:
        self._reject_checkpointing_in_attach()
        if ctx.num_workers == 1:
            return bucketed_hooks(ctx, loop, lambda layouts: BucketExchange(), bucket_size=None, overlap=False)
        return MGWFBPHooks(ctx, loop)


@describes(MGWFBP)
class MGWFBPCostModel(CostModel):
    """The cost of a step of `mg_wfbp`."""

    strategy: MGWFBP

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        workload = checkpointed_workload(workload, self.strategy.activation_checkpoint)
        compute = cost_terms.slowest_worker_compute(workload, placement, batch, compute_model)
        if placement.num_workers == 1:
            memory = cost_terms.worker_memory(workload, compute.max_local_batch_size, gradients="moved")
            return Cost(compute=compute.forward_backward + compute.update, sent=(Traffic(),), memory=memory)
        size = workload.element_size

        def bucket_cost(shapes: Shapes, dtype: str, estimate_time: ComputeTimeFn) -> BucketCost:
            nbytes = sum(math.prod(shape) for shape in shapes) * size
            seconds, sent = native_collective_cost(placement, "all_reduce", nbytes, size)
            return BucketCost(encode_time=0.0, comm_time=seconds, decode_time=0.0, sent=sent)

        # Merge the gradients as a run would, with predicted times instead of measured ones.
        parameters = workload.parameters
        order = [index for index in reversed(range(len(parameters))) if parameters[index].numel]
        nbytes = [parameters[index].numel * size for index in order]
        ready_times = cost_terms.grad_ready_times(compute, workload, [[index] for index in order])
        min_seconds, _ = native_collective_cost(placement, "all_reduce", size, size)
        max_seconds, _ = native_collective_cost(placement, "all_reduce", sum(nbytes), size)
        groups = []
        for positions in merge_gradients(ready_times, nbytes, min_seconds, max_seconds):
            groups.append([order[position] for position in positions])

        cost = step_cost_for_bucket_assignment(
            workload, placement, compute, compute_model, groups, overlap=True, bucket_cost=bucket_cost
        )
        return replace(cost, memory=_peak_memory(workload, compute.max_local_batch_size))


@describes(MGWFBP)
class MGWFBPClaims(Claims):
    """The results that `mg_wfbp` must reproduce."""

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (Equivalence(MGWFBP(), "equals", DDP()),)


class MGWFBPHooks(StepHooks):
    """Delegates to `GradientSyncHooks`, which are rebuilt with new buckets after each profiled step."""

    sums_gradients = True

    def __init__(self, ctx: Context, loop: TrainingLoop) -> None:
        self._ctx = ctx
        self._loop = loop
        self._parameters = trainable_parameters(loop.model)
        self._profiler = _GradientFusionProfiler(ctx, self._parameters)
        self._steps = 0
        self._set_bucket_layouts(bucket_layouts(self._parameters, None), overlap=False)

    def _set_bucket_layouts(self, layouts: Sequence[BucketLayout], *, overlap: bool) -> None:
        self._layouts = list(layouts)
        self._merged = overlap
        self._inner = GradientSyncHooks(
            self._loop, layouts, _SkipEmptyBucketsReducer(self._ctx.workers), self._ctx.workers, overlap=overlap
        )

    def signal_nonfinite_loss(self, parameter: nn.Parameter, value: Tensor) -> None:
        self._inner.signal_nonfinite_loss(parameter, value)

    def on_grad_ready(self, parameter: nn.Parameter, *, last: bool) -> None:
        if last and self._steps < NUM_PROFILED_STEPS:
            self._profiler.on_grad_ready(parameter)
        self._inner.on_grad_ready(parameter, last=last)

    def after_backward(self) -> None:
        self._inner.after_backward()

    def after_step(self) -> None:
        self._steps += 1
        if self._steps <= NUM_PROFILED_STEPS:
            self._set_bucket_layouts(self._profiler.choose_bucket_layouts(), overlap=True)
            self._profiler.reset()

    def state_dict(self) -> dict[str, Any]:
        # The groups depend on measured times, so a resumed run could not derive the same ones.
        groups: list[list[int]] | None = None
        if self._merged:
            index_of = {parameter: index for index, parameter in enumerate(self._parameters)}
            groups = []
            for layout in self._layouts:
                groups.append([index_of[parameter] for parameter in layout.parameters])
        return {"steps": self._steps, "groups": groups, "costs": self._profiler.costs}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._steps = state["steps"]
        self._profiler.costs = state["costs"]
        if state["groups"] is not None:
            layouts = []
            for group in state["groups"]:
                layouts.append(_single_bucket_layout([self._parameters[index] for index in group]))
            self._set_bucket_layouts(layouts, overlap=True)

    def close(self) -> None:
        self._inner.close()


class _GradientFusionProfiler:
    """Times the backward pass and test all-reduces, to decide which gradients to merge into one message."""

    def __init__(self, ctx: Context, parameters: Sequence[nn.Parameter]) -> None:
        self._ctx = ctx
        self._order = [parameter for parameter in reversed(parameters) if parameter.numel()]
        self._empty = [parameter for parameter in parameters if not parameter.numel()]
        self._ready_times: dict[nn.Parameter, float] = {}
        self.costs: tuple[float, float] | None = None  # Seconds of the smallest and of the largest message.

    def reset(self) -> None:
        self._ready_times.clear()

    def on_grad_ready(self, parameter: nn.Parameter) -> None:
        self._ready_times[parameter] = self._ctx.clock.now()

    def choose_bucket_layouts(self) -> list[BucketLayout]:
        """Merge gradients into all-reduce buckets based on the measured times. All workers get the same buckets."""
        # A parameter that backward did not reach counts as ready last.
        latest = max(self._ready_times.values(), default=0.0)
        ready_times = [self._ready_times.get(parameter, latest) for parameter in self._order]
        nbytes = [parameter.nbytes for parameter in self._order]
        costs = self.costs
        if costs is None:
            costs = self._time_smallest_and_largest_all_reduce(sum(nbytes))

        # The workers' clocks differ, so average the times since each one's first gradient.
        earliest = min(ready_times)
        delays = [ready_time - earliest for ready_time in ready_times]
        min_seconds, max_seconds, *delays = self._average_over_workers([*costs, *delays])
        self.costs = (min_seconds, max_seconds)

        layouts = []
        for positions in merge_gradients(delays, nbytes, min_seconds, max_seconds):
            # `bucket_layouts` expects the order of forward, and splits the group by dtype and device.
            layouts += bucket_layouts([self._order[position] for position in reversed(positions)], None)
        for parameter in self._empty:
            layouts.append(_single_bucket_layout([parameter]))
        return layouts

    def _average_over_workers(self, values: Sequence[float]) -> list[float]:
        device = "cpu" if self._ctx.uses_meta_tensors else self._ctx.device  # Meta tensors cannot hold values.
        totals = torch.tensor(values, dtype=torch.float64, device=device)
        dist.all_reduce(totals, group=self._ctx.workers)
        return [total / self._ctx.num_workers for total in totals.tolist()]

    def _time_smallest_and_largest_all_reduce(self, nbytes: int) -> tuple[float, float]:
        largest = max(self._order, key=lambda parameter: parameter.nbytes)
        buffer = torch.zeros(nbytes // largest.element_size(), dtype=largest.dtype, device=largest.device)
        return self._time_all_reduce(buffer[:1]), self._time_all_reduce(buffer)

    def _time_all_reduce(self, tensor: Tensor) -> float:
        """Return the minimum seconds of several all-reduces, after one that synchronizes the workers."""
        times = []
        for _ in range(_NUM_TIMING_REPEATS + 1):
            before = self._ctx.clock.now()
            dist.all_reduce(tensor, group=self._ctx.workers)
            times.append(self._ctx.clock.now() - before)
        return min(times[1:])


def _single_bucket_layout(parameters: Sequence[nn.Parameter]) -> BucketLayout:
    numel = sum(parameter.numel() for parameter in parameters)
    return BucketLayout(tuple(parameters), boundaries=(0, numel))


class _SkipEmptyBucketsReducer(AsyncGradReducer):
    def start(self, flat: Tensor) -> None:
        if flat.numel():
            super().start(flat)


def _peak_memory(workload: Workload, samples: int) -> dict[str, int]:
    """Return a worker's peak bytes by category, in the first or a later step, whichever needs more.

    The first step has no optimizer state or merged gradient buckets yet, but is followed by a test all-reduce as large
    as the model.
    """
    first = cost_terms.worker_memory(workload, samples, optimizer=0.0, gradients="moved")
    later = cost_terms.worker_memory(workload, samples, post_backward_temporaries=workload.gradient_bytes)
    return max(first, later, key=lambda kinds: sum(kinds.values()))
