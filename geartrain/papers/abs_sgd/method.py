"""ABS-SGD: workers keep computing micro-batches while the previous gradients are all-reduced."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.checkpoint.resharding import reshard_residuals
from geartrain.comm.collectives.background import BackgroundCollectives
from geartrain.comm.collectives.groups import new_worker_group
from geartrain.comm.collectives.registry import NATIVE_ALGORITHM_NAME, get_all_reduce
from geartrain.common.compute_accounting import trace_forward
from geartrain.common.errors import StrategyError
from geartrain.compare.conformance.claims import Claims
from geartrain.core.gradients.backward import weighted_backward
from geartrain.core.gradients.buckets import bucket_layouts, find_nonfinite_flag_param, trainable_parameters
from geartrain.core.optim.optimizer_step import OptimizerStep
from geartrain.core.options.fields import Count, Positive
from geartrain.core.strategy import Paper, Requirements, Strategy
from geartrain.core.strategy_api import Batches, Context, StepResult, Task, Worker
from geartrain.core.task.initial_model import take_initial_model
from geartrain.core.worker import FROZEN_ACCESS
from geartrain.simulator.compute.models import step_times
from geartrain.simulator.costs import terms as cost_terms
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.terms import DEFAULT_COMPUTE, ComputeModel, Cost, Placement, Workload
from geartrain.simulator.descriptions import describes
from geartrain.simulator.network.transfer_times import native_collective_cost

_LR_SCALE_WITH_MOMENTUM = 0.25
"""Our choice, from trials on `digits`. With momentum m, the delay lowers the limit of lr * curvature from 2 (1 + m) to
1 - m. Tasks stay well below the first limit, so the whole factor would make training needlessly slow."""


@dataclass(frozen=True, kw_only=True)
class ABSSGD(Strategy):
    """Adapts each worker's batch size so that it computes instead of waiting.

        round t, on worker i; all workers have the same weights w_t:
            start to all-reduce the gradient sum G_i and sample count n_i of round t-1;   G_i, n_i <- 0
            repeat: G_i <- G_i + sum over the next micro-batch of grad(w_t),   n_i <- n_i + its samples
                until the all-reduce has finished and this worker has run `min_microbatches` micro-batches
            w_{t+1} <- w_t - lr * sum_i G_i / sum_i n_i          gradients at w_{t-1}: a delay of exactly one round

    An all-reduce cannot finish before the slowest worker has joined it, so the faster ones compute more.

    Args:
        microbatch_size: samples per micro-batch.
        min_microbatches: smallest number of micro-batches per worker and round. none: enough for an equal share of the
            global batch.
        max_microbatches: largest number of micro-batches per worker and round; a worker that reaches it waits. none: a
            worker stops only if it has read all its training data in one round.
        lr_scale: multiplier of the task's learning rate, above 0. none: 0.25 if the optimizer has the option
            `momentum` set, and otherwise 1.

    Costs, per worker and round, for M bytes of gradients: an all-reduce of M bytes and a count, 2 (W - 1)/W M with a
    ring. Two copies of the gradients are stored.

        round = max(all-reduce time + up to one micro-batch, `min_microbatches` of the slowest worker)
        samples of worker i in a round = microbatch_size * round / its micro-batch time

    Use it if devices differ in speed, or if the all-reduce takes about as long as compute. A step is one round. It has
    at least the global batch, and the slower the network, the more samples. Stale gradients halve the largest stable
    learning rate, and divide it by 38 with a momentum of 0.9, so it can need more time than tuned `ddp`. Try
    `--batch-split speed` first.

    Example:
        >>> str(ABSSGD(microbatch_size=16))
        'abs_sgd:microbatch_size=16'
    """

    name = "abs_sgd"
    summary = "fast workers compute more samples while the previous gradients are summed; applied one round late"
    paper = Paper(
        title="ABS-SGD: A Delayed Synchronous Stochastic Gradient Descent Algorithm with Adaptive Batch Size for "
        "Heterogeneous GPU Clusters",
        authors="Xin Zhou, Ling Chen, Houming Wu",
        year=2023,
        venue="arXiv 2308.15164",
        section="abstract; the start rule, weighting and data are our interpretation, the "
        "analytical models are derived",
    )
    effect = "late"
    requirements = Requirements(dynamic_batch_size=True)
    attach_unsupported_reason = (
        "it chooses the number of micro-batches during each step; pipe_sgd is the variant with a fixed batch size"
    )
    on_resize = "own"

    microbatch_size: Count = 8
    min_microbatches: Count | None = None
    max_microbatches: Count | None = None
    lr_scale: Positive | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.min_microbatches and self.max_microbatches and self.max_microbatches < self.min_microbatches:
            raise StrategyError(
                f"abs_sgd: max_microbatches={self.max_microbatches} is less than "
                f"min_microbatches={self.min_microbatches}; give {self.min_microbatches} or more"
            )

    def microbatch_limits(self, batch: int, num_workers: int, epoch_size: int | None = None) -> tuple[int, float]:
        """Return the fewest and the most micro-batches of a worker in a round. The latter may be infinite.

        Args:
            batch: The global batch size.
            epoch_size: The number of training samples, if it is known.
        """
        fewest = self.min_microbatches or math.ceil(batch / num_workers / self.microbatch_size)
        if self.max_microbatches is not None:
            return min(fewest, self.max_microbatches), self.max_microbatches
        if epoch_size is None:
            return fewest, math.inf
        # A second pass at the same weights would compute the same gradients again.
        return fewest, max(fewest, math.ceil(epoch_size / num_workers / self.microbatch_size))

    def check_task(self, task: Task, num_workers: int) -> None:
        if task.autocast == torch.float16:
            raise StrategyError(
                f"{self.name} cannot skip a round that overflows in float16; use autocast=torch.bfloat16"
            )

    def lr_scale_for(self, optimizer: Optimizer) -> float:
        """Return `lr_scale`, or its default for the task's optimizer."""
        if self.lr_scale is not None:
            return self.lr_scale
        if any(group.get("momentum") for group in optimizer.param_groups):
            return _LR_SCALE_WITH_MOMENTUM
        return 1.0

    def warnings_for_task(self, task: Task) -> tuple[str, ...]:
        scale = self.lr_scale_for(task.build_optimizer(task.build_model(0)))
        if self.lr_scale is not None or scale == 1:
            return ()
        return (f"momentum makes late gradients unstable, so lr_scale is {scale:g}; give 1 to keep the learning rate",)

    def bind(self, ctx: Context, task: Task) -> Worker:
        return ABSSGDWorker(self, ctx, task)

    def reshard_state(self, states: Sequence[dict[str, Any]], rank: int, num_workers: int) -> dict[str, Any]:
        """Redistribute the accumulated, not yet all-reduced gradients when the number of workers changes."""
        unsent = [{"sums": state["sums"], "items": state["items"]} for state in states]
        return {**states[0], **reshard_residuals(unsent, rank, num_workers)}


@describes(ABSSGD)
class ABSSGDCostModel(CostModel):
    """The cost of a step of `abs_sgd`."""

    strategy: ABSSGD

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        strategy = self.strategy
        workers = placement.num_workers
        microbatch_times = [self._microbatch_time(rank, workload, placement, compute_model) for rank in range(workers)]
        update_seconds = cost_terms.slowest_worker_compute(workload, placement, workers, compute_model).update
        fewest, most = strategy.microbatch_limits(batch, workers)
        # The gradients carry the sample count in one extra element.
        nbytes = (workload.num_parameters + 1) * workload.element_size
        reduce_seconds, traffic = native_collective_cost(placement, "all_reduce", nbytes, workload.element_size)

        # A worker notices the end of the all-reduce only between micro-batches.
        round_end = reduce_seconds
        for microbatch_time in microbatch_times:
            count = fewest
            if microbatch_time > 0:
                count = max(fewest, math.ceil(min(most, reduce_seconds / microbatch_time)))
            round_end = max(round_end, count * microbatch_time)

        # Rounds begin at different times on different workers, so these are means, and need not be whole numbers.
        compute_times = []
        local_batch_sizes = []
        for microbatch_time in microbatch_times:
            mean_count = min(most, round_end / microbatch_time) if microbatch_time > 0 else fewest
            compute_times.append(min(round_end, mean_count * microbatch_time))
            local_batch_sizes.append(round(mean_count * strategy.microbatch_size))

        # The breakdown is that of the worker that stops computing first.
        shortest_compute = min(compute_times)
        exposed = max(0.0, reduce_seconds - shortest_compute)
        samples = " + ".join(str(size) for size in local_batch_sizes)
        return Cost(
            compute=shortest_compute + update_seconds,
            exposed_communication=exposed,
            wait=round_end - max(reduce_seconds, shortest_compute),
            hidden_communication=reduce_seconds - exposed,
            sent=tuple(traffic),
            memory=cost_terms.worker_memory(workload, strategy.microbatch_size, sent=workload.gradient_bytes),
            samples=sum(local_batch_sizes),
            notes=(f"a step is one round, in which the workers process {samples} samples",),
        )

    def _microbatch_time(
        self, rank: int, workload: Workload, placement: Placement, compute_model: ComputeModel
    ) -> float:
        """Return the seconds that worker `rank` needs for one micro-batch."""
        times = step_times(workload, placement.device(rank), self.strategy.microbatch_size, compute_model)
        return (sum(times.forward) + sum(times.backward)) / placement.speed(rank)


@describes(ABSSGD)
class ABSSGDClaims(Claims):
    """The results that `abs_sgd` must reproduce."""

    matches_single_process = False


class ABSSGDWorker(Worker):
    """Accumulates micro-batches in one gradient buffer while the other buffer is all-reduced."""

    parameter_access = FROZEN_ACCESS

    def __init__(self, strategy: ABSSGD, ctx: Context, task: Task) -> None:
        self._strategy = strategy
        self._ctx = ctx
        self._task = task
        self.model = take_initial_model(task, ctx.seed).to(ctx.device)
        parameters = trainable_parameters(self.model)
        self._reject_half_precision_parameters(parameters)
        self._nonfinite_flag_param = find_nonfinite_flag_param(self.model)
        lr_scale = strategy.lr_scale_for(task.build_optimizer(self.model))
        self._optimizer = OptimizerStep(task, self.model, lr_scale=lr_scale)
        self._accumulating = _GradientAccumulator(parameters)
        self._in_flight = _GradientAccumulator(parameters)
        self._items = 0.0  # The samples or tokens whose gradients are in `_accumulating`.
        self._has_gradients = False
        self._global_batch_size = 0  # Known from the weight of the first micro-batch.
        self._epoch_size = task.num_train_samples()
        self._all_reduces: BackgroundCollectives | None = None
        if ctx.num_workers > 1:
            all_reduce = get_all_reduce(NATIVE_ALGORITHM_NAME)
            self._all_reduces = BackgroundCollectives(ctx, new_worker_group(ctx), all_reduce, "gradients")

    def _reject_half_precision_parameters(self, parameters: Sequence[nn.Parameter]) -> None:
        for parameter in parameters:
            if parameter.element_size() < 4:
                raise StrategyError(
                    f"{self._strategy} accumulates gradients and sample counts in the parameters' dtype, "
                    f"for which {parameter.dtype} is too imprecise; train in float32"
                )

    def step(self, batches: Batches) -> StepResult:
        if not self._has_gradients:  # The first round has nothing to send or to apply.
            loss, samples = self._run_microbatches(batches)
            return StepResult(loss, samples)

        self._start_gradient_all_reduce()
        loss, samples = self._run_microbatches(batches)  # Returns only after the all-reduce has finished.
        self._apply_reduced_gradients()
        self._accumulating.bind_parameter_grads()
        return StepResult(loss, samples, staleness=1.0)

    def _start_gradient_all_reduce(self) -> None:
        """Start all-reducing the previous step's gradients, and switch accumulation to the second gradient buffer."""
        self._accumulating, self._in_flight = self._in_flight, self._accumulating
        self._in_flight.count.fill_(self._items)
        self._accumulating.reset()
        self._items = 0.0
        if self._all_reduces is not None:
            for flat in self._in_flight.flats:
                self._all_reduces.start(flat)

    def _run_microbatches(self, batches: Batches) -> tuple[float | None, int]:
        """Accumulate micro-batches until the all-reduce has finished. Return the mean loss and the sample count."""
        loss_sum = 0.0
        count = 0
        self._accumulating.bind_parameter_grads()
        while True:
            start_time = self._ctx.clock.now()
            loss, items = self._run_microbatch(batches)
            if not self._ctx.uses_meta_tensors:
                # `item` waits for the device. Otherwise the host would run ahead and queue too many micro-batches.
                loss_sum += loss.item() * items
            self._items += items
            count += 1

            fewest, most = self._strategy.microbatch_limits(
                self._global_batch_size, self._ctx.num_workers, self._epoch_size
            )
            # If a simulation charges no time for compute, the all-reduce never ends while this worker computes.
            took_no_time = self._ctx.clock.now() == start_time
            if count >= fewest and self._is_all_reduce_done(wait=count >= most or took_no_time):
                break
        self._has_gradients = True

        samples = count * self._strategy.microbatch_size
        if self._ctx.uses_meta_tensors:
            return None, samples
        return loss_sum / (self._items or 1), samples

    def _run_microbatch(self, batches: Batches) -> tuple[Tensor, float]:
        """Accumulate one micro-batch's gradients. Return its mean loss and its number of samples or tokens."""
        size = self._strategy.microbatch_size
        batch = batches.take(size).to(self._ctx.device)
        self._global_batch_size = round(size / batch.weight)
        with trace_forward(self.model):
            loss = self._task.compute_loss(self.model, batch)
            items = size if loss.items is None else float(loss.items)
            # Accumulate sums rather than means, because the total count is known only after the all-reduce.
            weighted_backward(loss.mean, items)
        detached = loss.mean.detach()
        # The difference is 0, or NaN if the loss is not finite.
        self._accumulating.signal_nonfinite_loss(self._nonfinite_flag_param, detached - detached)
        return detached, items

    def _is_all_reduce_done(self, *, wait: bool) -> bool:
        """Return whether no all-reduce is in flight. With `wait`, block until it is so."""
        if self._all_reduces is None:
            return True
        if wait:
            self._all_reduces.wait()
        return self._all_reduces.ready()

    def _apply_reduced_gradients(self) -> None:
        """Take an optimizer step with the mean of the all-reduced gradients."""
        self._in_flight.divide_by_item_count()
        self._in_flight.bind_parameter_grads()
        self._optimizer.step()

    def finish(self) -> None:
        """All-reduce and apply the gradients of the final round."""
        if self._has_gradients:
            self._start_gradient_all_reduce()
            if self._all_reduces is not None:
                self._all_reduces.wait()
            self._apply_reduced_gradients()

    def state_dict(self) -> dict[str, Any]:
        return {
            "model": self.model.state_dict(),
            "optimizer": self._optimizer.state_dict(),
            "sums": self._accumulating.flats,
            "items": self._items,
            "has_gradients": self._has_gradients,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"])
        self._optimizer.load_state_dict(state["optimizer"])
        for flat, saved in zip(self._accumulating.flats, state["sums"], strict=True):
            flat.copy_(saved)
        self._items = state["items"]
        self._has_gradients = state["has_gradients"]

    def close(self) -> None:
        if self._all_reduces is not None:
            self._all_reduces.close()
        self._optimizer.zero_grad()


class _GradientAccumulator:
    """Flat buffers, one per dtype, in which autograd accumulates per-sample gradients until `reset`.

    The last element of the first buffer holds the number of samples.
    """

    def __init__(self, parameters: Sequence[nn.Parameter]) -> None:
        self.flats: list[Tensor] = []
        self._views: dict[nn.Parameter, Tensor] = {}
        for layout in bucket_layouts(parameters, None):
            group = layout.parameters
            numels = [parameter.numel() for parameter in group]
            buffer_numel = sum(numels)
            if not self.flats:  # The count is all-reduced together with the gradients.
                buffer_numel += 1
            flat = torch.zeros(buffer_numel, dtype=group[0].dtype, device=group[0].device)
            parts = flat[: sum(numels)].split(numels)
            for parameter, part in zip(group, parts, strict=True):
                self._views[parameter] = part.view(parameter.shape)
            self.flats.append(flat)

    @property
    def count(self) -> Tensor:
        """A one-element view that counts the samples or tokens whose gradients have been accumulated."""
        return self.flats[0][-1:]

    def reset(self) -> None:
        for flat in self.flats:
            flat.zero_()

    def bind_parameter_grads(self) -> None:
        """Point each parameter's `.grad` at its view of the buffers."""
        for parameter, view in self._views.items():
            parameter.grad = view

    def divide_by_item_count(self) -> None:
        """Turn the gradient sums into means over the samples or tokens seen. A count of zero is allowed."""
        count = self.count.clamp(min=torch.finfo(self.count.dtype).tiny)
        for flat in self.flats:
            flat.div_(count.to(flat.dtype))

    def signal_nonfinite_loss(self, nonfinite_flag_param: nn.Parameter, value: Tensor) -> None:
        """Add `value` (zero or NaN) to the gradient element that signals a non-finite loss."""
        self._views[nonfinite_flag_param].view(-1)[0] += value
