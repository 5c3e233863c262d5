"""Counts the steps of a user's loop, and gives each worker its share of them on a fixed cluster."""

from __future__ import annotations

import logging
import weakref
import zlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim.lr_scheduler import ReduceLROnPlateau

from geartrain.attach.choice import ChoosesStrategy
from geartrain.attach.data.work_split import BatchShare, Microbatch, WorkPlan, split_each_batch
from geartrain.attach.registry import ATTACHED_LOOPS
from geartrain.attach.schedules import Schedules, copy_schedules, load_schedules
from geartrain.attach.wrappers.fsdp_replicas import is_only_fsdp
from geartrain.common.errors import RunError, StrategyError
from geartrain.core.context import Context
from geartrain.core.model.local_shards import is_dtensor, local_tensor
from geartrain.core.optim.optimizer_wrapper import num_optimizer_steps
from geartrain.core.splits import share_ranges
from geartrain.core.stateful import on_devices_of
from geartrain.core.strategy import Strategy
from geartrain.core.task.rng import seed_rng
from geartrain.elastic.shares import Capacity, SpeedMeter, divide

if TYPE_CHECKING:
    from geartrain.attach.guards.loss_guard import LossGuard
    from geartrain.attach.hook_dispatch import HookDispatcher

logger = logging.getLogger(__name__)

_MEASURED_STEPS = 5
"""Under `auto`, workers divide the batch by their speeds once, after this many steps. Chosen, not measured."""

STEPS_KEY = "steps"
EPOCHS_KEY = "epochs"
"""The entries of `StepDriver.settings` with the end of `job.steps`, and with the arguments of `job.epochs`."""

_TRAINED_OPTIMIZERS = weakref.WeakSet[Any]()
"""Those of this process's earlier jobs, with which a script may begin another."""


@dataclass
class LoaderPosition:
    """Where the job is in a sharded loader.

    Attributes:
        index: The completed steps of this epoch.
        order: The `SampleOrder` of this epoch. Empty before the first step, and a guess between two epochs.
        local_samples_read: This node's position in its own data.
        is_restored: Whether the position comes from a checkpoint or another node.
    """

    epoch: int = 0
    index: int = 0
    order: list[Tensor] = field(default_factory=list)
    local_samples_read: int = 0
    is_restored: bool = False

    def start_next_epoch(self, order: list[Tensor]) -> None:
        """Move to the first step of the next epoch."""
        self.epoch += 1
        self.index = 0
        self.order = order


class StepObserver:
    """What a `StepDriver` calls around its steps, on all workers. The defaults do nothing."""

    @property
    def resumes(self) -> bool:
        """Whether `start` may move the job to a checkpoint."""
        return False

    def start(self) -> None:
        """Called before the first step. It may load a checkpoint."""

    def before_step(self) -> None:
        """Called once the script has run all its code for the previous step and epoch."""

    def save_before_exit(self) -> None:
        """Called if the loop is about to stop early. It must not wait for other workers, which may be gone."""

    def finish(self, *, is_complete: bool) -> None:
        """Called before the job's last exchanges, with whether nothing is left to resume."""

    def close(self) -> None:
        """Called once, even after an error."""


class StepDriver:
    """The steps of a job whose workers never change. `ElasticStepDriver` extends it to nodes that come and go.

    A step is open from `begin_step` until the loop asks for the next one, because schedulers and moving averages are
    updated after the optimizer. A loop that never asks is only counted.

    Args:
        ctx: The context of all workers, even if the strategy runs between sharded replicas.
        replica_size: The workers that together hold one model.

    Attributes:
        schedulers, extra_state: The objects that follow the job's steps.
        settings: The loop's options for the other nodes of an elastic job; see `JobSpec`. Set before the first step.
        observer: Writes the job's own checkpoints, if it has any.
        has_live_schedules: Whether the schedules include the effect of the script's code for the start of this epoch.
        generators: Those from which a sharded loader draws its order.
        on_step_end: Called once, when the open step ends.
        on_close: Set by a sharded loader.
        num_ended_steps: Counts the steps of this process, and so identifies the open one.
        has_ended: Whether the job has no more steps for this node.
        rows: This worker's positions in the global batch, during `steps`.
    """

    def __init__(self, dispatcher: HookDispatcher, ctx: Context, replica_size: int, strategy: Strategy) -> None:
        self.dispatcher = dispatcher
        self.strategy = strategy
        self.settings: dict[str, Any] = {}
        self.observer = StepObserver()
        self.has_live_schedules = False
        self._held_schedules: Schedules | None = None
        self._length: int | None = None
        self.ctx = ctx
        self.plan = WorkPlan()
        self.position = LoaderPosition()
        self.schedulers: list[Any] = []
        self.extra_state: list[Any] = []
        self.generators: list[torch.Generator] = []
        self._saved_generators: list[Tensor] = []
        self._ordered_step = 0  # the first step of the last epoch whose order is final
        self.on_step_end: Callable[[], None] | None = None
        self.on_close: Callable[[], None] = lambda: None
        self.num_ended_steps = 0
        self.has_ended = False
        self.total_local_samples = 0
        self.rows: list[int] | None = None
        self._microbatch_sizes: list[int] = []
        self._replica_size = replica_size
        self._completed_steps = 0
        self._share: BatchShare | None = None  # while a step is open
        self._fixed_share: BatchShare | None = None
        self._num_samples = 0
        self._num_job_samples = 0
        self._meter = SpeedMeter()
        self._group: dist.ProcessGroup | None = None
        self.has_started = False
        self._num_skipped_batches = 0
        self._has_resumed_in_epoch = False
        # It fails on a single sample.
        has_batch_norm = any(isinstance(module, nn.BatchNorm1d | nn.BatchNorm2d) for module in self._model.modules())
        self._min_samples = 2 if has_batch_norm else 1

    @property
    def _model(self) -> nn.Module:
        return self.dispatcher.strategy_loop.model

    @property
    def is_alone(self) -> bool:
        """Whether this worker is the job's only one, for good."""
        return self.ctx.num_workers == 1 and not self.ctx.node_role.is_elastic

    @property
    def step(self) -> int:
        """See `AttachedJob.step`."""
        if self._share is None:
            return self._completed_steps + self.dispatcher.num_uncounted_steps
        return self._completed_steps + self.dispatcher.has_stepped

    @step.setter
    def step(self, value: int) -> None:
        self._completed_steps = value
        self.dispatcher.num_uncounted_steps = 0

    # --- setup ---

    def set_plan(self, plan: WorkPlan) -> None:
        """Divide each global batch among the workers from now on."""
        if self.plan.batch is not None or self.has_started:
            raise StrategyError(
                "this job already has its training data.\n"
                "  shard one loader, before the first step; evaluation loaders stay as they are"
            )
        if any(is_dtensor(parameter) for parameter in self._model.parameters()) and not is_only_fsdp(self._model):
            raise StrategyError(
                "the ranks of a tensor-parallel model need the same samples, so the job cannot divide its batches.\n"
                "  let each replica load its own batches in job.steps(count)"
            )
        if self.dispatcher.has_user_batch_weight:
            raise StrategyError("the job knows the weights of the shares that it assigns; leave out batch_weight")
        if self.dispatcher.step_hooks.pace is not None:
            raise StrategyError(
                "with period_seconds, a slow worker skips steps, so its share of those batches would be lost.\n"
                "  leave out period_seconds, or let each worker load its own batches in job.steps(count)"
            )
        self._check_loss_reduction(plan.loss_reduction)
        self.plan = plan
        if plan.local_samples is None and isinstance(self.dispatcher.step_hooks, ChoosesStrategy):
            self.dispatcher.step_hooks.use_shared_order()
        self._prepare_shares()
        if not self.is_alone:
            self.dispatcher.on_loss = self._check_loss
            ATTACHED_LOOPS.observe_calls()

    @cached_property
    def loss_guard(self) -> LossGuard:
        """Examines the first losses, if the job divides the batches."""
        from geartrain.attach.guards.loss_guard import LossGuard  # a single worker never needs it

        return LossGuard(self._model, self.dispatcher.strategy_loop.num_microbatches)

    def _check_loss(self, loss: Tensor) -> None:
        if self._share is not None and self._microbatch_sizes:
            index = self.dispatcher.num_unsynced_passes % len(self._microbatch_sizes)
            self.loss_guard.observe(loss, self._microbatch_sizes[index], self.plan)

    def _check_loss_reduction(self, reduction: str | None) -> None:
        if reduction not in (None, "mean", "sum"):
            raise StrategyError(f'loss_reduction must be "mean" or "sum", got {reduction!r}')
        # FSDP assigns the gradients of its shards itself, so the hooks that scale them would never run.
        if reduction == "sum" and any(is_dtensor(parameter) for parameter in self._model.parameters()):
            raise StrategyError(
                'loss_reduction="sum" needs an unsharded model.\n'
                "  leave it out, and multiply the mean loss by the global batch size"
            )

    def set_length(self, num_steps: int) -> None:
        """Tell the job how many steps it has in all."""
        self._length = num_steps
        step_hooks = self.dispatcher.step_hooks
        if isinstance(step_hooks, ChoosesStrategy):
            step_hooks.set_remaining_steps(num_steps - self.step)
        self.dispatcher.remaining_steps = num_steps - self.step

    def follow_setting(self, name: str, own: Any) -> Any:
        """Return the main node's entry of `settings`, or `own`. It changes if that node restarts with another."""
        return own

    def _start(self) -> None:
        """Prepare the first step. The loop may have loaded a checkpoint since `attach`."""
        self.observer.start()
        self._check_optimizers_not_ahead()
        if self.plan.batch is not None and len(set(steps := self.all_gather(self.step))) > 1:
            raise RunError(
                f"the workers have loaded checkpoints of the steps {min(steps):.0f} to {max(steps):.0f}.\n"
                "  load checkpoints of the same step on all"
            )
        for generator, state in zip(self.generators, self._saved_generators, strict=False):
            generator.set_state(state.cpu().clone())
        self._broadcast_order(self.position.order or self._generator_states())
        if self.ctx.rank > 0 and self.plan.batch is not None:
            self._reseed(self.ctx.rank)
        if self.dispatcher.step_hooks.pace is not None:
            self._check_schedulers_are_attached("with period_seconds, a slow worker skips steps")

    def _generator_states(self) -> list[Tensor]:
        return [generator.get_state() for generator in self.generators]

    def _broadcast_order(self, order: list[Tensor]) -> None:
        self.position.order = list(order)
        self._ordered_step = self.step
        if self.ctx.num_workers == 1:
            return
        for index, state in enumerate(order):
            sent = state.to(self.ctx.device, copy=True)
            dist.broadcast(sent, group=self._own_group(), group_src=0)
            self.position.order[index] = sent.cpu()

    @property
    def _is_between_epochs(self) -> bool:
        return bool(self.generators) and self.position.index == 0 and self.step != self._ordered_step

    def _follow_first_worker(self) -> None:
        """Called between two steps. An epoch's order depends on all that the script has drawn, even to evaluate."""
        if self._is_between_epochs:
            self._broadcast_order(self._generator_states())

    def _check_optimizers_not_ahead(self) -> None:
        """The job would repeat the data and the steps of a script that has resumed without telling it."""
        if self.step > 0 or self.position.epoch > 0 or not self.ctx.node_role.owns_run:
            return
        for optimizer in self.dispatcher.optimizers:
            count = num_optimizer_steps(optimizer)
            if count and optimizer not in _TRAINED_OPTIMIZERS:
                raise StrategyError(
                    f"the optimizer has already taken {count} step(s), but the job would start at its first.\n"
                    "  to continue, loop over job.epochs(start, stop) or job.steps(start, stop), or load "
                    "job.state_dict();\n  to begin a new training, do not load the optimizer's state"
                )

    def _reseed(self, salt: int) -> None:
        """Workers of a seeded script would otherwise draw the same noise, dropout masks and random batches."""
        seed_rng(zlib.crc32(torch.get_rng_state().numpy().tobytes() + f"{salt} {self.step}".encode()))

    def _check_schedulers_are_attached(self, reason: str) -> None:
        scheduled = [optimizer for optimizer in self.dispatcher.optimizers if "initial_lr" in optimizer.param_groups[0]]
        if len(self.schedulers) < len(scheduled):
            raise StrategyError(
                f"{reason}, and a scheduler that is not attached would fall behind.\n"
                "  pass all of them in attach(..., schedulers=[scheduler])"
            )

    # --- steps ---

    def steps(self, count: int, *, assigns_rows: bool) -> Iterator[int]:
        """Implement `AttachedJob.steps`."""
        self.set_length(count)
        self.settings[STEPS_KEY] = count
        self.end_step_if_taken()
        pace = self.dispatcher.step_hooks.pace
        while self.step < self.follow_setting(STEPS_KEY, count):
            share = self.begin_step()
            if share is None or self.step >= self.follow_setting(STEPS_KEY, count):
                return
            if pace is not None and not pace.begin_step():
                self._skip_step()
                continue
            if assigns_rows:
                num_microbatches = self.dispatcher.strategy_loop.num_microbatches
                microbatches = split_each_batch([range(share.batch // num_microbatches)] * num_microbatches, share)
                self.assign(microbatches, share.batch)
                self.rows = list(microbatches[0].samples)
                if self.plan.loss_reduction == "sum":
                    batch_size = share.batch // num_microbatches
                    self.dispatcher.scale_gradients(batch_size / len(self.rows))
            ticket = self.num_ended_steps
            self.dispatcher.on_batch()
            yield self.step
            self.end_iteration(ticket)

    def _skip_step(self) -> None:
        self.dispatcher.skip_step()
        for scheduler in self.schedulers:
            if not isinstance(scheduler, ReduceLROnPlateau):
                scheduler.step()
        self._end_step()

    def begin_step(self) -> BatchShare | None:
        """Return the share of the next step, or None if there is none. This may move `step` and `position`."""
        self._restore_schedules()
        self.end_step_if_taken()
        if self._share is not None or self.has_ended:
            return self._share
        self.step = self.step
        if not self.has_started:
            self._start()
            self.has_started = True
        self._follow_first_worker()
        self.observer.before_step()
        self._share = self._next_share()
        self._num_samples = 0
        self._num_job_samples = 0
        if self._share is None:
            self.has_ended = True
        else:
            self.dispatcher.begin_iteration(is_timed=self._follows_speed)
        return self._share

    def planned_share(self, steps_ahead: int) -> BatchShare:
        """Return the share that the step `steps_ahead` after the open one will have, as far as that is known."""
        assert self._share is not None, "a step is open"
        return self._share

    def assign(self, microbatches: Sequence[Microbatch], num_job_samples: int) -> list[float]:
        """Weight this worker by its micro-batches of the open step, and return `LoadedStep.factors`."""
        weights = [microbatch.weight for microbatch in microbatches]
        self._num_samples = sum(microbatch.num_counted for microbatch in microbatches)
        self._num_job_samples = num_job_samples
        self._microbatch_sizes = [len(microbatch.samples) for microbatch in microbatches]
        self.dispatcher.assigned_weight = sum(weights) * self._replica_size
        if len(set(weights)) == 1:
            return [1.0] * len(weights)
        return [weight * len(weights) / sum(weights) for weight in weights]

    def set_loss_denominator(self, count: float) -> None:
        """Implement `AttachedJob.set_loss_denominator`."""
        if self._share is None or self.plan.batch is None or self._replica_size > 1:
            raise StrategyError(
                "set_loss_denominator needs an unsharded model, and a batch of job.shard or job.steps.\n"
                "  in other loops, give attach a batch_weight"
            )
        if self.plan.loss_reduction == "sum":
            raise StrategyError('with loss_reduction="sum", the loss has no denominator; remove set_loss_denominator')
        self.loss_guard.has_denominator = True
        if self._num_samples == 0:
            count = 0
        self.dispatcher.assigned_weight = self._weight_of_items(count)

    def _weight_of_items(self, count: float) -> float:
        return count / (sum(self.all_gather(count)) or 1)

    def end_step_if_taken(self) -> None:
        """End the open step if an optimizer has stepped in it."""
        if self._share is not None and self.dispatcher.has_stepped:
            self._end_step()

    def end_iteration(self, ticket: int, *, ends_epoch: bool = False) -> None:
        """End the step that was open when `num_ended_steps` was `ticket`, unless that has happened."""
        if ticket != self.num_ended_steps or self._share is None:
            return
        # An epoch may end in the middle of an accumulation, whose gradients all workers then carry over.
        is_carried_over = ends_epoch and self.dispatcher.has_unsynced_gradients
        has_waiting_peers = self.ctx.node_role.is_elastic or not (ends_epoch or self.is_alone)
        if not self.dispatcher.has_stepped and not is_carried_over:
            if self.ctx.node_role.owns_run:
                self._count_skipped_batch(is_refused=has_waiting_peers and not self.ctx.node_role.is_elastic)
            if has_waiting_peers:
                self._skip_batch()
        self._end_step()

    def _count_skipped_batch(self, *, is_refused: bool) -> None:
        """Report a step without an update, and refuse a loop that skips to a position that the job has restored."""
        has_gradients = self.dispatcher.is_in_step
        if has_gradients and not self.ctx.node_role.is_elastic:  # the loop may be accumulating them
            return
        has_only_skipped = self._num_skipped_batches == self.num_ended_steps and not has_gradients
        # A single batch may be a bad one, such as that on which the script has crashed.
        if self._has_resumed_in_epoch and has_only_skipped and (self.num_ended_steps > 0 or is_refused):
            raise RunError(
                "the loop skips its first batches, but the job has already resumed at its position in the epoch, so "
                "these steps would be lost.\n"
                "  remove the code that skips batches after resuming, such as `if step < resume_step: continue`",
                step=self.step,
            )
        self._num_skipped_batches += 1
        if self._num_skipped_batches == 1 and self.ctx.rank == 0 and not is_refused:
            logger.warning("The loop has skipped its batch in step %d, which still counts as a step", self.step + 1)

    def _skip_batch(self) -> None:
        """Handle an iteration in which the loop has not stepped its optimizer."""
        raise RunError(
            "the loop asks for the data of the next step, but has not called optimizer.step() for this one.\n"
            "  to accumulate gradients, give attach num_microbatches; to evaluate, use the unsharded loader;\n"
            "  to skip a batch on a fixed cluster, whose other workers would wait, multiply its loss by 0",
            step=self.step,
        )

    def _end_step(self) -> None:
        self.dispatcher.end_iteration()
        self._measure_step()
        self._count_step()

    def _measure_step(self) -> None:
        if self._follows_speed:
            self._meter.add(self._num_samples, self.dispatcher.stopwatch)

    def _count_step(self) -> None:
        self._share = None
        self.num_ended_steps += 1
        self.step = self._completed_steps + 1
        if self.on_step_end is not None:
            self.on_step_end()
            self.on_step_end = None

    def observe(self, loss: Tensor) -> None:
        """Implement `AttachedJob.observe`."""
        self.dispatcher.step_hooks.observe(loss)

    # --- schedules ---

    def enter_running_epoch(self) -> None:
        """Called before the loop runs its code for the start of an epoch of which some steps are already done."""
        if self.has_live_schedules:  # they already have the effect of that code, such as `lr *= 0.1`
            self.hold_schedules()

    def hold_schedules(self) -> None:
        """Undo, at the next step, what the loop does to its schedules from now on."""
        self._held_schedules = copy_schedules(self.schedulers, self.dispatcher.optimizers)

    def _restore_schedules(self, *, keep_holding: bool = False) -> None:
        if self._held_schedules is not None:
            load_schedules(self.schedulers, self.dispatcher.optimizers, self._held_schedules)
        if not keep_holding:
            self._held_schedules = None

    # --- the end ---

    def finish(self) -> None:
        """Run the strategy's last exchanges."""
        self.end_step_if_taken()
        self._restore_schedules()
        if self._num_skipped_batches > 0 and self.ctx.rank == 0:
            logger.warning(
                "The loop has skipped %d of its %d steps, without an update",
                self._num_skipped_batches,
                self.num_ended_steps,
            )
        self.observer.finish(is_complete=self._is_complete)
        self._finish()

    @property
    def _is_complete(self) -> bool:
        return self._length is not None and self.step >= self._length

    def _finish(self) -> None:
        self.dispatcher.finish()
        if self.dispatcher.look_ahead is not None:  # All workers have one model.
            return
        has_local_steps = not self.dispatcher.step_hooks.sums_gradients
        if self.ctx.num_workers > 1 and self._replica_size == 1 and has_local_steps:
            for tensor in self.extra_tensors().values():
                if tensor.is_floating_point():
                    total = tensor.to(self.ctx.device, torch.promote_types(tensor.dtype, torch.float32), copy=True)
                    dist.all_reduce(total, group=self._own_group())
                    tensor.copy_(total / self.ctx.num_workers)

    def extra_tensors(self) -> dict[str, Tensor]:
        """Return the tensors of the modules in `extra_state`, which are averaged at the end.

        With local updates, each worker has a moving average of its own replica. Their mean is that of the mean model.
        """
        tensors = {}
        for index, item in enumerate(self.extra_state):
            if isinstance(item, nn.Module):
                for name, value in item.state_dict().items():
                    if isinstance(value, Tensor):
                        tensors[f"extra state {index}: {name}"] = local_tensor(value)
        return tensors

    def close(self) -> None:
        """Stop giving out steps. Called once, even after an error."""
        if self._share is not None and self.dispatcher.has_stepped:
            self._count_step()
        self.step = self.step
        self._share = None
        self.has_ended = True
        if self.step > 0:
            _TRAINED_OPTIMIZERS.update(self.dispatcher.optimizers)
        self.observer.close()
        self.on_close()

    # --- shares ---

    @property
    def _follows_speed(self) -> bool:
        """Whether the current step is timed, because later shares depend on it."""
        return self._splits_by_speed and self.num_ended_steps < _MEASURED_STEPS

    @property
    def _splits_by_speed(self) -> bool:
        is_auto = isinstance(self.dispatcher.step_hooks, ChoosesStrategy)
        return is_auto and self.plan.batch is not None and self.plan.local_samples is None and not self.is_alone

    def _whole_batch(self) -> BatchShare:
        batch = self.plan.batch or 1
        return BatchShare(
            start=0,
            stop=batch,
            batch=batch,
            worker=self.ctx.rank,
            num_workers=self.ctx.num_workers,
            min_samples=self._min_samples,
            needs_equal_parts=self._replica_size > 1,
            total_local_samples=self.total_local_samples,
        )

    def _prepare_shares(self) -> None:
        if self.plan.local_samples is not None:
            self._divide_among_nodes(self.plan.local_samples)
        elif any(self.all_gather(self.plan.max_share or 0)):
            self._divide_among_workers()

    def _next_share(self) -> BatchShare | None:
        if self._splits_by_speed and self.num_ended_steps == _MEASURED_STEPS:
            self._divide_among_workers()
        return self._fixed_share or self._whole_batch()

    def _divide_among_workers(self) -> None:
        whole = self._whole_batch()
        speeds = self.all_gather(self._meter.speed or 0)
        limits = [int(limit) for limit in self.all_gather(self.plan.max_share or whole.batch)]
        if self._replica_size > 1:
            limits = [min(limits)] * len(limits)
        if sum(limits) < whole.batch:
            raise StrategyError(
                f"a step has {whole.batch} samples, but max_share lets the workers take only {sum(limits)}.\n"
                "  add workers, or accumulate smaller batches with num_microbatches"
            )
        if self._replica_size > 1:
            return
        capacities = [Capacity(speed=speed or None, maximum=limit) for speed, limit in zip(speeds, limits, strict=True)]
        # The shares are final, so noise must not make them uneven, nor leave a worker without samples.
        even = divide(whole.batch, [Capacity(maximum=limit) for limit in limits], unit=self.plan.unit)
        shares = divide(whole.batch, capacities, unit=self.plan.unit, previous=even, allow_standby=False)
        own = share_ranges(shares)[self.ctx.rank]
        self._fixed_share = replace(whole, start=own.start, stop=own.stop, worker=0, num_workers=1)

    def _divide_among_nodes(self, local_samples: int) -> None:
        nodes = self.ctx.nodes[: self.ctx.num_workers]
        sizes = [int(size) for size in self.all_gather(local_samples)]
        size_of_node = dict(zip(nodes, sizes, strict=True))
        if sizes != [size_of_node[node] for node in nodes]:
            raise StrategyError(
                f"the workers of a node divide its local dataset, but theirs have the sizes {sizes}.\n"
                "  give the workers of each node the same dataset"
            )
        self.total_local_samples = sum(size_of_node.values())
        whole = self._whole_batch()
        capacities = [Capacity(local_samples=size) for size in size_of_node.values()]
        shares = dict(zip(size_of_node, divide(whole.batch, capacities, unit=self.plan.unit), strict=True))
        own_node = nodes[self.ctx.rank]
        num_workers = nodes.count(own_node)
        size = min(shares[own_node], (self.plan.max_share or whole.batch) * num_workers)
        worker = nodes[: self.ctx.rank].count(own_node)
        self._fixed_share = replace(whole, stop=size, worker=worker, num_workers=num_workers)

    # --- small collectives ---

    def _own_group(self) -> dist.ProcessGroup | None:
        # A separate group, so that nothing queues behind the strategy's collectives in flight.
        if self._group is None:
            self._group = self.ctx.group(range(self.ctx.num_workers))
        return self._group

    def all_gather(self, value: float) -> list[float]:
        """Return the value of each worker of this launch."""
        if self.ctx.num_workers == 1:
            return [value]
        # As bytes, because some devices have no float64.
        sent = torch.tensor([value], dtype=torch.float64, device="cpu").view(torch.uint8).to(self.ctx.device)
        gathered = [torch.empty_like(sent) for _ in range(self.ctx.num_workers)]
        dist.all_gather(gathered, sent, group=self._own_group())
        values: list[float] = torch.cat(gathered).cpu().view(torch.float64).tolist()
        return values

    def means(self, values: Sequence[float]) -> list[float]:
        """Return the mean of each value over all workers of the job."""
        return [sum(self.all_gather(value)) / self.ctx.num_workers for value in values]

    def check_same_data(self, checksum: int) -> None:
        """Raise `RunError` if the workers begin an epoch with different global batches."""
        if self.position.index == 0 and len(set(self.all_gather(checksum))) > 1:
            raise RunError(
                "the workers' loaders give different batches, so they cannot divide them.\n"
                "  seed the dataset and its sampler equally on all; if each node has its own data, pass local=True",
                step=self.step,
            )

    # --- state ---

    def shared_state_dict(self) -> dict[str, Any]:
        """Return the state that is equal on all workers."""
        return {
            "step": self.step,
            "epoch": self.position.epoch,
            "index": self.position.index,
            "order": list(self.position.order),
            "objects": [item.state_dict() for item in self.schedulers + self.extra_state],
        }

    def load_shared_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `shared_state_dict`."""
        objects = self.schedulers + self.extra_state
        if len(objects) != len(state["objects"]):
            raise StrategyError(
                f"the state has {len(state['objects'])} schedulers and other objects, and this job {len(objects)}.\n"
                "  attach the same ones as when it was saved"
            )
        self.step = state["step"]
        self.position.epoch = state["epoch"]
        self.position.index = state["index"]
        self.position.order = list(state["order"])
        self.position.is_restored = True
        self._ordered_step = self.step
        for item, item_state in zip(objects, state["objects"], strict=True):
            item.load_state_dict(on_devices_of(item.state_dict(), item_state))

    def state_dict(self) -> dict[str, Any]:
        """Return the state for a checkpoint."""
        self._restore_schedules(keep_holding=True)
        state = self.shared_state_dict()
        state["local_samples_read"] = self.position.local_samples_read
        state["generators"] = self._generator_states()
        if self._is_between_epochs:
            state["order"] = self._generator_states()
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `state_dict`."""
        self.load_shared_state_dict(state)
        self.position.local_samples_read = state["local_samples_read"]
        self._saved_generators = state["generators"]
        self._has_resumed_in_epoch = self.position.index > 0
