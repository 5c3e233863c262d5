"""The steps of a user's loop. Read `StepDriver.iterate` first, which shows one from top to bottom.

StepDriver        opens and ends each step, around the script's own code
StepProvider      gives it this worker's share: `FixedSteps`, or `ElasticSteps` if nodes come and go
HookDispatcher    calls the strategy from within the script's backward passes and optimizer steps
Progress          counts the steps, and holds what a checkpoint or a joining node needs
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cached_property
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from torch import Tensor

from geartrain.attach.data.position import reseed
from geartrain.attach.data.work_split import BatchShare, WorkPlan
from geartrain.attach.fixed_steps import FixedSteps
from geartrain.attach.progress import OpenStep, PastShare, Progress, StepWork
from geartrain.attach.wrappers.detection import is_only_fsdp, is_sharded
from geartrain.common.errors import RunError, StrategyError
from geartrain.core.optim.optimizer_wrapper import num_optimizer_steps
from geartrain.core.strategy import Strategy
from geartrain.pool.environment import script_seed

if TYPE_CHECKING:
    from geartrain.attach.division.batch_division import BatchDivision
    from geartrain.attach.elastic.node_noise import NodeNoise
    from geartrain.attach.row_data import RowData
    from geartrain.attach.verification.loop_data import LoopData
    from geartrain.attach.verification.verifier import Verifier

logger = logging.getLogger(__name__)

STEPS_KEY = "steps"
EPOCHS_KEY = "epochs"
"""The settings with the end of `job.steps`, and with the arguments of `job.epochs`."""

_TRAINED_OPTIMIZERS = weakref.WeakSet[Any]()
"""Those of this process's earlier jobs, with which a script may begin another."""

_Item = TypeVar("_Item")


class StepProvider(Protocol):
    """What differs between a fixed cluster and an elastic job. All workers call the methods at the same points.

    Attributes:
        verifier: Tests the loop, if nodes must be verified before they take its samples.
    """

    verifier: Verifier | None

    def prepare_shares(self) -> None:
        """Called once the loop has a `WorkPlan`."""

    def set_length(self, num_steps: int) -> None:
        """Tell the job how many steps it has in all."""

    def share_setting(self, name: str, value: Any) -> None:
        """Offer an option of the loop to the other nodes, before the first step; see `JobSpec.settings`."""

    def follow_setting(self, name: str, own: Any) -> Any:
        """Return the main node's setting, or `own`. It changes if that node restarts with another."""

    def agree_on_order(self) -> None:
        """Between two steps, settle the order of an epoch that begins. This may stop the `Progress`."""

    def next_share(self) -> BatchShare | None:
        """Return the share of the next step, or None if there is none. This may move the `Progress`."""

    @property
    def is_timed(self) -> bool:
        """Whether later shares depend on the time of the open step."""

    @property
    def total_local_samples(self) -> int:
        """The sum of the sizes of the nodes' own datasets, or 0 if that is not known."""

    def planned_share(self, step: OpenStep, steps_ahead: int) -> BatchShare:
        """Return the share of the step `steps_ahead` after the open `step`, as far as it is known."""

    def make_up_lost_shares(self, load: Callable[[PastShare], tuple[StepWork, _Item]]) -> Iterator[_Item]:
        """Yield an item for each share that was lost in an earlier step. Its gradients go into the open step."""

    def count_work(self, work: StepWork, replaced: StepWork) -> None:
        """Called when the open step gets `work`, in place of what it had."""

    def count_loss(self, loss: Tensor) -> None:
        """Called with this worker's mean loss of the open step."""

    def weight_of_items(self, count: float) -> float:
        """Return the batch weight of a worker whose loss is a mean over `count` items."""

    def skip_batch(self, step: OpenStep) -> None:
        """Handle a step in which the loop has not stepped its optimizer, although other workers wait for it."""

    def end_step(self, step: OpenStep, save_before_exit: Callable[[], None]) -> None:
        """Called once `step` is counted. Call `save_before_exit` if this worker has left the job."""

    def job_means(self, means: Sequence[float]) -> list[float]:
        """Turn means over the workers of this launch into those over all workers of the job."""

    def state_dict(self) -> dict[str, Any]:
        """Return what a checkpoint needs besides the `Progress`."""

    def note_checkpoint(self, step: int) -> None:
        """Called once a checkpoint of `step` exists."""

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `state_dict`. The state may also be that of another kind of job."""

    @property
    def is_complete(self) -> bool:
        """Whether a loop that ends now leaves nothing to resume."""

    def finish(self) -> None:
        """Run the last exchanges, and give this worker the final model."""

    def leave(self) -> None:
        """Disconnect from any other nodes, because the loop goes on without them."""

    def closing(self) -> AbstractContextManager[None]:
        """Return the context in which the driver closes. Its end may exit the process."""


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
    """Gives a user's loop its steps.

    Attributes:
        observer: Writes the job's own checkpoints, if it has any.
        has_started: Whether the first step has been prepared.
        division: Tests the loss, if this launch has several workers and no main node besides.
    """

    def __init__(self, progress: Progress, provider: StepProvider, strategy: Strategy) -> None:
        self.progress = progress
        self.provider = provider
        self.strategy = strategy
        self.dispatcher = progress.dispatcher
        self.workers = progress.workers
        self.ctx = progress.workers.ctx
        self.observer = StepObserver()
        self.has_started = False
        self._stop_loading: Callable[[], None] = lambda: None
        self._num_skipped_batches = 0
        self._noise: NodeNoise | None = None
        self.division: BatchDivision | None = None
        if self.ctx.num_workers > 1 and self.ctx.node_role.owns_run:
            from geartrain.attach.division import batch_division  # a single worker never needs it

            self.division = batch_division.BatchDivision(progress, strategy)

    @property
    def step(self) -> int:
        """See `AttachedJob.step`."""
        return self.progress.step

    @property
    def is_first_test_due(self) -> bool:
        """Whether the loop's next iterations are trials, before this node joins its job."""
        return self.provider.verifier is not None and self.provider.verifier.is_first_test_due

    # --- the step ---

    def iterate(
        self,
        load: Callable[[BatchShare], tuple[StepWork, _Item]],
        load_past: Callable[[PastShare], tuple[StepWork, _Item]],
        wants_step: Callable[[], bool],
        data: LoopData[_Item] | None,
    ) -> Iterator[_Item]:
        """Yield one item per step, for which the script runs the body of its loop.

        Args:
            load: Returns this worker's work for its share of the open step, and the item.
            load_past: The same for a share of an earlier step.
            wants_step: Returns whether the job's position is still within the caller's epoch or range.
            data: Builds the items of tests. None if the items have no samples.
        """
        pace = self.dispatcher.step_hooks.pace
        is_first = True
        while wants_step():
            # Between two steps, the workers agree on a new epoch's order, write a checkpoint if one is due, and get
            # their shares. A node that joins gets the job's state here, and so jumps to the job's position.
            step = self.begin_step()
            if step is None or not wants_step():
                return
            verifier = None if data is None else self.provider.verifier
            if data is not None and verifier is not None and self.is_first_test_due:
                yield from verifier.run_first_test(data)
                self.progress.cancel_step()
                continue
            if pace is not None and not pace.begin_step():  # with period_seconds, a slow worker passes
                self.dispatcher.skip_step()
                self.progress.schedules.pass_step()
                self._end_step()
                continue

            self._begin_own_noise(data, begins_epoch=is_first)
            is_first = False
            self.shielded(self.dispatcher.shield.check)  # the node may have lost its job
            if not self.progress.plan.is_under_library:  # which counts an item as a step, and so asks by itself
                yield from self.provider.make_up_lost_shares(load_past)
            work, item = load(step.share)
            if data is not None and self.division is not None:
                work, item = self.division.load(work, item, data)
            if data is not None and verifier is not None:
                # In an audit step, other nodes first compute the main node's share, in iterations without an update.
                with self.dispatcher.shield:
                    item = verifier.begin_audit(step, work, item, data)
                yield from verifier.run_audit(work, data)
            if work.microbatches:
                with self.dispatcher.shield:
                    self.assign(step, work)
            # With look-ahead, the model has provisional weights from here on.
            self.dispatcher.on_batch(is_last=work.ends_epoch, is_from_loader=work.is_from_loader)
            if self.dispatcher.shield.settle():
                continue

            # The script runs forward, backward, its optimizers and its schedulers. The dispatcher lets the strategy
            # exchange gradients at the end of backward, or weights after the update.
            with nullcontext() if self.division is None else self.division.around_body(work):
                yield item

            if self.progress.open_step is not step:  # something that needs a whole step has ended it, like a checkpoint
                continue
            # A step is void if it lacks a lost node's share, or if the main node goes on alone after an error.
            # A library repeats it itself, before it counts it.
            if self.dispatcher.shield.settle(can_repeat=not self.progress.plan.is_under_library):
                continue
            if not self.dispatcher.has_stepped and not self.dispatcher.shield.is_down:
                self._handle_missing_update(step, ends_epoch=work.ends_epoch)
                if self.dispatcher.shield.settle():  # only this node has skipped its batch
                    continue
            self._end_step()

    def _begin_own_noise(self, data: LoopData[Any] | None, *, begins_epoch: bool) -> None:
        role = self.ctx.node_role
        if not role.is_elastic or (role.owns_run and self.ctx.rank == 0):
            return
        if self._noise is None:
            from geartrain.attach.elastic.node_noise import NodeNoise

            self._noise = NodeNoise(self.progress)
        if begins_epoch:
            self._noise.begin_epoch(None if data is None else data.source)
        self._noise.begin_step()

    def begin_step(self) -> OpenStep | None:
        """Open the next step, unless one is open and not yet taken. Return None if the job has no more."""
        progress = self.progress
        self._end_tests()
        progress.schedules.release()
        self.end_step_if_taken()
        self._settle_abandoned_step()
        if progress.open_step is not None or progress.has_ended:
            return progress.open_step
        if not self.has_started:
            self._start()
            self.has_started = True
        if self.provider.verifier is not None and self.is_first_test_due:  # a step that only holds its trials
            self.provider.verifier.introduce_node()  # where the main node does, before an epoch changes any options
            progress.begin_step(progress.whole_batch())
            return progress.open_step
        self._ask_provider(lambda: self.provider.agree_on_order())
        self.observer.before_step()
        share = None if progress.has_ended else self._ask_provider(self._next_share)
        if share is None:
            progress.stop()
        else:
            progress.begin_step(share)
            self.dispatcher.begin_iteration(is_timed=self.provider.is_timed)
        return progress.open_step

    def _next_share(self) -> BatchShare | None:
        share = self.provider.next_share()
        if share is None and not self.dispatcher.shield.is_down:
            self.dispatcher.shield.check()  # the node may have lost its job
        return share if share is None or self.division is None else self.division.next_share(share)

    def _end_tests(self) -> None:
        """The script may have left its loop, and kept the iterator."""
        if self.provider.verifier is not None:
            self.provider.verifier.end_extra_step()
        if self.division is not None:
            self.division.end_body()

    def shielded(self, action: Callable[[], None]) -> None:
        """Run something that only sharing needs, outside of the script's passes."""
        shield = self.dispatcher.shield
        if not shield.is_down:
            with shield:
                action()
        shield.settle()

    def _settle_abandoned_step(self) -> None:
        if self.dispatcher.shield.settle(can_repeat=not self.progress.plan.is_under_library):
            logger.warning(
                "The script has left its loop before it could repeat step %d, whose batch is lost", self.step + 1
            )

    def _ask_provider(self, ask: Callable[[], _Item]) -> _Item:
        """If that ends the sharing, ask the provider that takes over."""
        with self.dispatcher.shield:
            return ask()
        self.dispatcher.shield.settle()
        return ask()

    def continue_alone(self) -> None:
        """Give the loop whole batches from now on, and leave its gradients as they are; see `Fallback`."""
        self.provider.leave()
        self.provider = FixedSteps(self.progress)
        self.dispatcher.drop_strategy()
        if self.division is not None:
            self.division.restart()

    def renew_share(self) -> None:
        """Give the open step the share with which it is repeated after `continue_alone`."""
        if self.progress.open_step is not None:
            self.progress.open_step.share = self._next_share() or self.progress.whole_batch()

    def assign(self, step: OpenStep, work: StepWork) -> None:
        """Weight this worker by its micro-batches of the open step."""
        if work.checksum is not None:
            self._check_same_data(work.checksum)
        self.provider.count_work(work, step.work)
        self.progress.assign(work)
        weight = sum(microbatch.weight for microbatch in work.microbatches)
        self.dispatcher.assign_weight(weight * self.workers.replica_size)

    def _check_same_data(self, checksum: int) -> None:
        if self.progress.position.index == 0 and len(set(self.workers.all_gather(checksum))) > 1:
            raise RunError(
                "the workers' loaders give different batches, so they cannot divide them.\n"
                "  seed the dataset and its sampler equally on all; if each node has its own data, pass local=True",
                step=self.step,
            )

    def _handle_missing_update(self, step: OpenStep, *, ends_epoch: bool) -> None:
        if ends_epoch and self.dispatcher.has_unsynced_gradients:
            return  # the epoch ends in the middle of an accumulation, whose gradients all workers carry over
        role = self.ctx.node_role
        has_waiting_peers = role.is_elastic or not (ends_epoch or self.workers.is_alone)
        if role.owns_run:
            self._count_skipped_batch(is_refused=has_waiting_peers and not role.is_elastic)
        if has_waiting_peers:
            with self.dispatcher.shield:
                self.provider.skip_batch(step)

    def _count_skipped_batch(self, *, is_refused: bool) -> None:
        """Report a step without an update, and refuse a loop that skips to a position that the job has restored."""
        has_gradients = self.dispatcher.is_in_step
        if has_gradients and not self.ctx.node_role.is_elastic:  # the loop may be accumulating them
            return
        num_ended_steps = self.progress.num_ended_steps
        has_only_skipped = self._num_skipped_batches == num_ended_steps and not has_gradients
        # A single batch may be a bad one, such as that on which the script has crashed.
        if self.progress.has_resumed_in_epoch and has_only_skipped and (num_ended_steps > 0 or is_refused):
            raise RunError(
                "the loop skips its first batches, but the job has already resumed at its position in the epoch, so "
                "these steps would be lost.\n"
                "  remove the code that skips batches after resuming, such as `if step < resume_step: continue`",
                step=self.step,
            )
        self._num_skipped_batches += 1
        if self._num_skipped_batches == 1 and self.ctx.rank == 0 and not is_refused:
            logger.warning("The loop has skipped its batch in step %d, which still counts as a step", self.step + 1)

    def end_step_if_taken(self) -> None:
        """End the open step if an optimizer has stepped in it."""
        if self.progress.is_step_taken:
            self._end_step()

    def _end_step(self) -> None:
        self.shielded(self.dispatcher.end_iteration)
        step = self.progress.end_step()
        if self._noise is not None:
            self._noise.end_step()
        self.shielded(lambda: self.provider.end_step(step, self.observer.save_before_exit))

    def planned_share(self, steps_ahead: int) -> BatchShare:
        """Return the share that the step `steps_ahead` after the open one will have, as far as that is known."""
        assert self.progress.open_step is not None, "a step is open"
        share = self.provider.planned_share(self.progress.open_step, steps_ahead)
        return share if self.division is None else self.division.adapt(share)

    @cached_property
    def row_data(self) -> RowData:
        """This worker's positions in the global batch, during `steps`."""
        from geartrain.attach.row_data import RowData  # most loops have a loader

        return RowData(self.progress)

    def steps(self, count: int, *, assigns_rows: bool) -> Iterator[int]:
        """Implement `AttachedJob.steps`."""

        def load(share: BatchShare) -> tuple[StepWork, int]:
            return self.row_data.take(share) if assigns_rows else StepWork(), self.step

        def load_past(past: PastShare) -> tuple[StepWork, int]:
            return self.row_data.take(past.share), past.number

        self.provider.set_length(count)
        self.provider.share_setting(STEPS_KEY, count)
        self.end_step_if_taken()
        data = self.row_data if assigns_rows else None
        yield from self.iterate(
            load, load_past, lambda: self.step < self.provider.follow_setting(STEPS_KEY, count), data
        )
        self.progress.is_range_exhausted = True

    # --- losses and metrics ---

    def set_loss_denominator(self, count: float) -> None:
        """Implement `AttachedJob.set_loss_denominator`."""
        step = self.progress.open_step
        if step is None or self.progress.plan.batch is None or self.workers.replica_size > 1:
            raise StrategyError(
                "set_loss_denominator needs an unsharded model, and a batch of job.shard or job.steps.\n"
                "  in other loops, give attach a batch_weight"
            )
        if self.progress.plan.loss_reduction == "sum":
            raise StrategyError('with loss_reduction="sum", the loss has no denominator; remove set_loss_denominator')
        if self.division is not None:
            self.division.note_items(count)
        if self.dispatcher.shield.is_void:
            self.dispatcher.shield.on_items(count)
            return
        if self.provider.verifier is not None:
            self.provider.verifier.note_items()
        if step.work.is_whole and not self.progress.plan.is_under_library:
            return  # each loss is the one that the script would have alone
        self.dispatcher.assign_weight(self.provider.weight_of_items(count if step.work.num_samples else 0))

    def observe(self, loss: Tensor) -> None:
        """Implement `AttachedJob.observe`."""
        if not self.dispatcher.shield.is_down:
            with self.dispatcher.shield:
                self.dispatcher.step_hooks.observe(loss)
                self.provider.count_loss(loss)

    def means(self, values: Sequence[float]) -> list[float]:
        """Return the mean of each value over all workers of the job."""
        means = self.workers.means(values)
        if self.ctx.node_role.is_elastic:  # its nodes meet only between steps
            self.end_step_if_taken()
        if not self.dispatcher.shield.is_down:
            with self.dispatcher.shield:
                means = self.provider.job_means(means)
        return means

    # --- before the first step ---

    def set_observer(self, observer: StepObserver) -> None:
        """Call `observer` around the steps."""
        self.observer = observer

    def set_plan(self, plan: WorkPlan, stop_loading: Callable[[], None] = lambda: None) -> None:
        """Divide each global batch among the workers from now on. `close` calls `stop_loading`."""
        self._check_plan(plan)
        self.progress.set_plan(plan)
        if plan.local_samples is None:
            self.dispatcher.use_shared_order()
        self.provider.prepare_shares()
        self._stop_loading = stop_loading

    def _check_plan(self, plan: WorkPlan) -> None:
        if self.progress.plan.batch is not None or self.has_started:
            raise StrategyError(
                "this job already has its training data.\n"
                "  shard one loader, before the first step; evaluation loaders stay as they are"
            )
        model = self.progress.model
        if is_sharded(model) and not is_only_fsdp(model):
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
        if plan.loss_reduction not in (None, "mean", "sum"):
            raise StrategyError(f'loss_reduction must be "mean" or "sum", got {plan.loss_reduction!r}')
        # FSDP assigns the gradients of its shards itself, so the hooks that scale them would never run.
        if plan.loss_reduction == "sum" and is_sharded(model):
            raise StrategyError(
                'loss_reduction="sum" needs an unsharded model.\n'
                "  leave it out, and multiply the mean loss by the global batch size"
            )

    def _start(self) -> None:
        """Prepare the first step. The loop may have loaded a checkpoint since `attach`."""
        self.observer.start()
        self._check_optimizers_not_ahead()
        divides_batches = self.progress.plan.batch is not None
        if divides_batches and len(set(steps := self.workers.all_gather(self.step))) > 1:
            raise RunError(
                f"the workers have loaded checkpoints of the steps {min(steps):.0f} to {max(steps):.0f}.\n"
                "  load checkpoints of the same step on all"
            )
        position = self.progress.position
        position.restore_generators()
        position.settle_order(self.workers.broadcast(position.order or position.next_order()), self.step)
        if (divides_batches or script_seed() is not None) and self.ctx.rank > 0:  # a pool seeds all workers alike
            reseed(self.ctx.rank, self.step)
        if self.dispatcher.step_hooks.pace is not None:
            self.progress.schedules.check_all_attached("with period_seconds, a slow worker skips steps")
        if self.ctx.node_role.is_elastic:
            self.shielded(
                lambda: self.progress.schedules.check_all_attached("a node that joins skips the earlier steps")
            )

    def _check_optimizers_not_ahead(self) -> None:
        """The job would repeat the data and the steps of a script that has resumed without telling it."""
        if self.step > 0 or self.progress.position.epoch > 0 or not self.ctx.node_role.owns_run:
            return
        for optimizer in self.dispatcher.optimizers:
            count = num_optimizer_steps(optimizer)
            if count and optimizer not in _TRAINED_OPTIMIZERS:
                raise StrategyError(
                    f"the optimizer has already taken {count} step(s), but the job would start at its first.\n"
                    "  to continue, loop over job.epochs(start, stop) or job.steps(start, stop), or load "
                    "job.state_dict();\n  to begin a new training, do not load the optimizer's state"
                )

    # --- state, and the end ---

    def state_dict(self) -> dict[str, Any]:
        """Return the state for a checkpoint."""
        own = self.provider.state_dict() | ({} if self.division is None else self.division.state_dict())
        return self.progress.state_dict() | own

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `state_dict`."""
        self.provider.load_state_dict(state)
        if self.division is not None:
            self.division.load_state_dict(state)
        self.progress.load_state_dict(state)

    def finish(self) -> None:
        """Run the strategy's last exchanges."""
        self._end_tests()
        self.end_step_if_taken()
        self._settle_abandoned_step()
        self.progress.schedules.release()
        if self.division is not None:
            self.division.update_testers()
        if self._num_skipped_batches > 0 and self.ctx.rank == 0:
            logger.warning(
                "The loop has skipped %d of its %d steps, without an update",
                self._num_skipped_batches,
                self.progress.num_ended_steps,
            )
        self.observer.finish(is_complete=self.provider.is_complete)
        if self.dispatcher.step_hooks.has_one_model:
            self.shielded(self.provider.finish)
        elif not self.dispatcher.shield.is_down:  # an error may leave half an average
            self.provider.finish()

    def close(self) -> None:
        """Stop giving out steps. Called once, even after an error."""
        with self.provider.closing():
            if self.division is not None:
                self.division.end_body()
            self.progress.stop()
            if self.step > 0:
                _TRAINED_OPTIMIZERS.update(self.dispatcher.optimizers)
            self.observer.close()
            self._stop_loading()
