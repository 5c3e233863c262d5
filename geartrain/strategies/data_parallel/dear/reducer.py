"""DeAR's gradient reducer: reduce-scatter during backward, all-gather during the next forward.

    on_grad_ready(p)           a group's reduce-scatter starts with its last gradient; the last group goes first
    end_step                   all reduce-scatters have ended; the all-gather of the first group starts
    _update_buckets_up_to(g)   until g is updated: wait for an all-gather, start the next one, update the group

On each worker, all reduce-scatters of a step end before its first all-gather starts, so one background task and one
process group serve both.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.common.errors import RunError
from geartrain.distributed.collectives.autotune import benchmark_collectives
from geartrain.distributed.collectives.background import BackgroundCollectives
from geartrain.distributed.collectives.p2p import as_subgroup
from geartrain.distributed.collectives.registry import NATIVE_ALGORITHM_NAME, get_collective
from geartrain.distributed.collectives.ring import all_gather_in_place, reduce_scatter_in_place
from geartrain.strategies.data_parallel.dear.tuner import BayesianTuner
from geartrain.training.attach.forward_order import ForwardUseTracker, group_consecutive, parameters_per_module
from geartrain.training.authoring import Context
from geartrain.training.core.buckets import (
    Bucket,
    BucketLayout,
    GradientBuckets,
    is_gradient_unused,
    trainable_parameters,
)
from geartrain.training.core.optimizer_shardability import reject_lbfgs

CollectiveImplementation = Literal["native", "ring"]
DeARExchange = Literal["native", "ring", "measured"]

_MAX_RING_TO_NATIVE_TIME_RATIO = 0.95
"""Ring collectives replace the backend's if they take less than this fraction of its time.

The margin is our choice, to allow for timing noise.
"""


def pick_faster_collective(seconds: Mapping[CollectiveImplementation, float]) -> CollectiveImplementation:
    """Return "ring" if geartrain's ring collectives are clearly faster than the backend's, else "native"."""
    if len(seconds) == 1:
        return next(iter(seconds))
    return "ring" if seconds["ring"] < _MAX_RING_TO_NATIVE_TIME_RATIO * seconds["native"] else "native"


def _make_collective_selector(exchange: DeARExchange, ctx: Context) -> Callable[[int], CollectiveImplementation]:
    """Return a function that picks ring or backend collectives by message size, identically on all workers."""
    if exchange != "measured":
        return lambda nbytes: exchange
    choice = benchmark_collectives(ctx, ("reduce_scatter", "all_gather"))

    def fastest(nbytes: int) -> CollectiveImplementation:
        scatter_times, gather_times = (
            choice.at_nearest_size("reduce_scatter", nbytes),
            choice.at_nearest_size("all_gather", nbytes),
        )
        return pick_faster_collective(
            {
                "native": scatter_times[NATIVE_ALGORITHM_NAME] + gather_times[NATIVE_ALGORITHM_NAME],
                "ring": scatter_times["ring"] + gather_times["ring"],
            }
        )

    return fastest


def _ring_reduce_scatter(flat: Tensor, group: dist.ProcessGroup) -> None:
    reduce_scatter_in_place(flat, as_subgroup(group), 1)


def _ring_all_gather(flat: Tensor, group: dist.ProcessGroup) -> None:
    all_gather_in_place(flat, as_subgroup(group), 1)


@dataclass(frozen=True, eq=False)
class _FusionGroup:
    """A bucket of parameters whose gradients are communicated and applied together.

    `shard` is this rank's reduce-scatter output. It is None with ring collectives, which work in place on `flat`.
    """

    gradients: Sequence[tuple[nn.Parameter, Tensor]]
    flat: Tensor
    shard: Tensor | None

    def start_reduce_scatter(self, queue: BackgroundCollectives) -> None:
        if self.shard is None:
            queue.start(self.flat, function=_ring_reduce_scatter)
        else:
            queue.start(self.shard, self.flat, function=get_collective("reduce_scatter", NATIVE_ALGORITHM_NAME))

    def start_all_gather(self, queue: BackgroundCollectives) -> None:
        if self.shard is None:
            queue.start(self.flat, function=_ring_all_gather)
        else:
            queue.start(self.flat, self.shard, function=get_collective("all_gather", NATIVE_ALGORITHM_NAME))


class DeARReducer:
    """Runs one worker's reduce-scatters, all-gathers and deferred optimizer updates.

    During forward, hooks update each group before its first use. Call `on_grad_ready` during backward, then `flush` and
    `end_step`.

    Args:
        ctx, model, optimizer: The worker's context, model and optimizer.
        bucket_size: Size in bytes below which a group takes the next module; None for a single group.
        modules_per_bucket: Number of modules per group. Overrides `bucket_size`.
        exchange: Use the native collectives, geartrain's ring, or whichever is measured to be faster.
        tuner: Tuner for the threshold, or None to keep it fixed.

    Attributes:
        parameters: The trainable parameters.
        weight: Factor applied to this worker's gradients.
        unused: Parameters that the next update skips.
        locally_unused: Parameters that it skips unless another worker used them.
    """

    def __init__(
        self,
        ctx: Context,
        model: nn.Module,
        optimizer: Optimizer,
        *,
        bucket_size: int | None,
        modules_per_bucket: int | None,
        exchange: DeARExchange,
        tuner: BayesianTuner | None,
    ) -> None:
        reject_lbfgs(optimizer)
        self._ctx, self._model, self._optimizer = ctx, model, optimizer
        self._bucket_size, self._modules_per_bucket, self.tuner = bucket_size, modules_per_bucket, tuner
        self.parameters = trainable_parameters(model)
        self._select_implementation = _make_collective_selector(exchange, ctx)
        group = ctx.group(range(ctx.num_workers))
        assert group is not None, "every worker is in it"
        self._queue = BackgroundCollectives(ctx, group, _ring_reduce_scatter, "halves")
        self._first_use = ForwardUseTracker(model, self._update_buckets_up_to)
        self._owned = parameters_per_module(model)
        self._used: set[nn.Parameter] = set()
        self._hyperparameters: list[dict[str, Any]] = []
        self._last_step_time: float | None = None
        self.weight, self.unused = 1.0, frozenset[nn.Parameter]()
        self.locally_unused = frozenset[nn.Parameter]()
        self.buckets, self._groups = self._build_groups()
        self._pending = len(self._groups)

    # --- layout -----------------------------------------------------------------------------------------------------

    def _build_groups(self) -> tuple[GradientBuckets, list[_FusionGroup]]:
        """Group the parameters of consecutive modules, and allocate a gradient bucket per group in backward order."""
        threshold = round(self.tuner.value) if self.tuner else self._bucket_size
        sizes = [sum(p.nbytes for p in owned) for owned in self._owned]
        kinds = [(owned[0].dtype, owned[0].device) for owned in self._owned]
        limit = threshold if self._modules_per_bucket is None else None
        members = group_consecutive(sizes, kinds, threshold=limit, count=self._modules_per_bucket)
        # Within a group in the order of backward, as in the buckets of `synchronous`.
        parameters = [tuple(p for k in group for p in self._owned[k])[::-1] for group in members]
        implementations = [self._select_implementation(sum(p.nbytes for p in group)) for group in parameters]
        layouts = [
            self._bucket_layout(group, implementation)
            for group, implementation in zip(parameters, implementations, strict=True)
        ]
        buckets = GradientBuckets(layouts[::-1], self._start_reduce_scatter, overlap=False)
        flats = buckets.flat_buffers[::-1]
        before = [p.grad for p in self.parameters]
        for parameter in self.parameters:
            parameter.grad = None
        buckets.move_all_grads_to_buckets()
        groups = [self._make_fusion_group(*args) for args in zip(parameters, flats, implementations, strict=True)]
        for parameter, gradient in zip(self.parameters, before, strict=True):
            parameter.grad = gradient
        self._first_use.assign_groups({p: k for k, group in enumerate(parameters) for p in group})
        self._group_of = {p: k for k, group in enumerate(parameters) for p in group}
        return buckets, groups

    def _bucket_layout(
        self, parameters: tuple[nn.Parameter, ...], implementation: CollectiveImplementation
    ) -> BucketLayout:
        numel = sum(p.numel() for p in parameters)
        padding = -numel % self._ctx.num_workers if implementation == "native" else 0
        return BucketLayout(parameters, (0, numel + padding))

    def _make_fusion_group(
        self, parameters: tuple[nn.Parameter, ...], flat: Tensor, implementation: CollectiveImplementation
    ) -> _FusionGroup:
        gradients = [(p, p.grad) for p in parameters if p.grad is not None]  # adopted just before: all of them
        shard = flat.new_empty(flat.numel() // self._ctx.num_workers) if implementation == "native" else None
        return _FusionGroup(gradients, flat, shard)

    # --- backward ---------------------------------------------------------------------------------------------------

    def on_grad_ready(self, parameter: nn.Parameter, *, last: bool = True) -> None:
        """Record that a parameter's gradient is computed, and reduce-scatter its bucket once that is complete.

        `last` is False in backward passes that only accumulate gradients.
        """
        if not self._first_use.was_requested(parameter):
            raise RunError(self._stale_parameter_message(parameter), rank=self._ctx.rank)
        self._used.add(parameter)
        self.buckets.move_grad_to_bucket(parameter)
        if last:
            self.buckets.mark_grad_ready(parameter)

    def _stale_parameter_message(self, parameter: nn.Parameter) -> str:
        name = next(name for name, own in self._model.named_parameters() if own is parameter)
        return (
            f"{name} was used in forward while its update was pending: the module that owns it did not run, and in the "
            "first step it was not used at all.\n"
            "  let the module that owns a parameter run where the parameter is used, or use synchronous"
        )

    def flush(self) -> None:
        """Start the remaining reduce-scatters after backward, with zeros for missing gradients."""
        self.update_unused_buckets()
        self.buckets.flush()
        self._first_use.end_step(self._used)

    def _start_reduce_scatter(self, bucket: Bucket) -> None:
        if self.weight != 1:
            bucket.flat.mul_(self.weight)
        self._groups[-1 - bucket.index].start_reduce_scatter(self._queue)

    # --- step and the next forward ----------------------------------------------------------------------------------

    def wait(self) -> None:
        """Block until all reduce-scatters have finished."""
        self._queue.wait()

    def end_step(self, update_all: Callable[[], Any] | None = None) -> None:
        """Wait for the gradient reduce-scatters, and defer the optimizer step to the next forward pass.

        Only the first bucket's all-gather starts here. If the optimizer step `update_all` is given, nothing is
        deferred: all gradients are all-gathered and it is called.
        """
        self.wait()
        if update_all is None:
            self._defer_updates_to_next_forward()
        else:
            self._all_gather_every_bucket()
            update_all()
        if self.tuner:
            self._tune_bucket_size(self.tuner)

    def _all_gather_every_bucket(self) -> None:
        for group in self._groups:
            group.start_all_gather(self._queue)
            for parameter, gradient in group.gradients:
                parameter.grad = gradient
        self.wait()

    def _defer_updates_to_next_forward(self) -> None:
        # Save the hyperparameters: a scheduler may change them before this step's deferred update runs.
        groups = self._optimizer.param_groups
        self._hyperparameters = [{key: _snapshot(value) for key, value in g.items() if key != "params"} for g in groups]
        self._pending = 0
        self._groups[0].start_all_gather(self._queue)
        self._update_buckets_up_to(self._first_use.last_untriggered_group)

    def _update_buckets_up_to(self, last: int) -> None:
        """Apply the deferred optimizer updates of all parameter buckets up to and including `last`."""
        while self._pending <= last:
            self._queue.wait()
            group, self._pending = self._pending, self._pending + 1
            if self._pending < len(self._groups):
                self._groups[self._pending].start_all_gather(self._queue)
            self._step_optimizer_for_bucket(self._groups[group])

    def _step_optimizer_for_bucket(self, group: _FusionGroup) -> None:
        """Step the optimizer for one parameter bucket, by hiding the gradients of all other parameters."""
        saved_grads = [(p, p.grad) for p in self.parameters if p.grad is not None]
        for parameter, _ in saved_grads:
            parameter.grad = None
        for parameter, gradient in group.gradients:
            skip = parameter in self.unused or (parameter in self.locally_unused and is_gradient_unused(gradient))
            parameter.grad = None if skip else gradient
        groups = self._optimizer.param_groups
        originals = [dict(current) for current in groups]
        for current, hyperparameters in zip(groups, self._hyperparameters, strict=True):
            current.update(hyperparameters)
        self._optimizer.step()
        for current, before in zip(groups, originals, strict=True):
            current.update(before)
        for parameter, _ in group.gradients:
            parameter.grad = None
        for parameter, gradient in saved_grads:
            parameter.grad = gradient

    def has_pending_update(self, parameter: nn.Parameter) -> bool:
        """Return whether this parameter still awaits the optimizer update deferred from the previous step."""
        return self._group_of[parameter] >= self._pending

    def update_unused_buckets(self) -> None:
        """Apply the deferred optimizer updates of the parameter buckets that the forward pass did not use."""
        self._update_buckets_up_to(len(self._groups) - 1)

    def apply_pending_updates(self) -> None:
        """Apply now the optimizer updates that were deferred to the next forward pass. Call between steps."""
        self._last_step_time = None  # do not time the next step: it has no all-gather to wait for
        self._update_buckets_up_to(len(self._groups) - 1)

    def discard_pending_updates(self) -> None:
        """Drop the optimizer updates deferred from the last step, because a checkpoint is being loaded."""
        self._queue.wait()
        self._last_step_time, self._pending = None, len(self._groups)

    # --- tuning -----------------------------------------------------------------------------------------------------

    def _tune_bucket_size(self, tuner: BayesianTuner) -> None:
        ctx, since = self._ctx, self._last_step_time
        self._last_step_time = ctx.clock.now()
        if since is None or not tuner.observe(self._last_step_time - since):
            return
        self.apply_pending_updates()
        value = torch.zeros(1, dtype=torch.float64, device="cpu" if ctx.uses_meta_tensors else ctx.device)
        if ctx.rank == 0:
            value.fill_(tuner.propose())
        dist.broadcast(value, group=ctx.workers, group_src=0)
        self.set_bucket_size(value.item())

    def set_bucket_size(self, value: float) -> None:
        """Rebuild the gradient buckets for a new size in bytes, keeping the parameters and optimizer state."""
        assert self.tuner is not None, "only asked for where there is one"
        self.tuner.set_current_value(value)
        self.buckets.close()
        self.buckets, self._groups = self._build_groups()
        self._pending = len(self._groups)

    def close(self) -> None:
        """Remove all hooks, release the gradients and stop the background task."""
        self._first_use.close()
        self.buckets.close()
        self._queue.close()


def _snapshot(value: Any) -> Any:
    return value.clone() if isinstance(value, Tensor) else value
