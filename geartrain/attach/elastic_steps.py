"""The `StepProvider` of a user's loop that is a node of an elastic job."""

from __future__ import annotations

import atexit
import logging
import math
import sys
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from statistics import fmean
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from geartrain.attach.choice import ChoosesStrategy
from geartrain.attach.data.position import reseed
from geartrain.attach.data.work_split import BatchShare, StepDivision
from geartrain.attach.elastic.device_room import check_room_for_buffers
from geartrain.attach.elastic.early_writes import EarlyWrites
from geartrain.attach.elastic.main_script import LoopEvaluation, MainScript
from geartrain.attach.elastic.recipe import LoopRecipe
from geartrain.attach.elastic.script_loop import ScriptLoop
from geartrain.attach.elastic.signals import StopSignals
from geartrain.attach.elastic.smaller_passes import SmallerPasses
from geartrain.attach.elastic.unfreezing import Unfreezing
from geartrain.attach.elastic.void_iteration import VoidIteration
from geartrain.attach.pool_script import end_training
from geartrain.attach.progress import OpenStep, PastShare, Progress, StepWork
from geartrain.attach.verification.verifier import Verifier
from geartrain.attach.wrappers.detection import base_optimizers, is_sharded
from geartrain.common.errors import RunError, StrategyError, describe_error
from geartrain.common.job_record import JobRecord, Member
from geartrain.core.elastic import Assignment
from geartrain.core.strategy import Strategy, unsupported_strategy_error
from geartrain.elastic.record_shares import may_divide_microbatches, min_divided_share, would_gain_without_counting

logger = logging.getLogger(__name__)

_EXIT_AFTER_SIGTERM = 75


class ElasticSteps:
    """Gets each step and its share from the `ElasticNode`.

    Args:
        close_job: Called if the process exits while the node is part of the job.

    Attributes:
        metrics: The losses and sums of all nodes.
        total_local_samples, verifier: See `StepProvider`.
    """

    def __init__(self, progress: Progress, strategy: Strategy, close_job: Callable[[], None]) -> None:
        self._progress = progress
        self._dispatcher = progress.dispatcher
        self._ctx = progress.workers.ctx
        self._close_job = close_job
        assert self._ctx.elastic is not None, "the context has joined a job"
        self._node = self._ctx.elastic
        if not self._node.has_membership:
            raise unsupported_strategy_error(strategy)
        for optimizer in self._dispatcher.optimizers:
            _reject_base_optimizers(optimizer)
        self._recipe = LoopRecipe(progress, strategy)
        self._main_script = MainScript(self._node, progress)
        hooks = self._dispatcher.step_hooks
        is_plain_alone = isinstance(hooks, ChoosesStrategy) or (strategy.effect == "exact" and not hooks.owns_step)
        can_attach_again = is_plain_alone and not is_sharded(progress.model)
        self._unfreezing = Unfreezing(self._node, progress, strategy if can_attach_again else None, self._reopen_step)
        self._dispatcher.parameter_watch = self._unfreezing
        self._loop = ScriptLoop(self._node, progress, self._void_step, self._unfreezing, is_plain_alone=is_plain_alone)
        self._smaller_passes = None if self._node.is_main else SmallerPasses(self._node, progress)
        self._signals = StopSignals(self._node, lambda: self._dispatcher.is_in_step)
        self.metrics = self._loop.metrics
        self.total_local_samples = 0
        self.verifier: Verifier | None = None
        self._saved_node_state: dict[str, Any] = {}
        self._whole_step = progress.whole_batch()  # the open step as one share, divided as the members' shares are
        self._last_share = self._whole_step
        self._early_writes = EarlyWrites(progress)
        self._remembered_step: OpenStep | None = None
        self._has_begun = False
        self._has_joined = False
        self._has_reported_shortfall = False
        self._has_suggested_ends_step = False
        self._save_after_leaving: Callable[[], None] | None = None
        self._load_final_model: Callable[[], None] | None = None

    # --- what a library knows of its loop ---

    def set_clipping(self, max_grad_norm: float | None) -> None:
        """Let the nodes agree on the loop's clipping. Call before the first step."""
        self._recipe.set_clipping(max_grad_norm)

    def set_evaluation(self, evaluation: LoopEvaluation) -> None:
        """Let the nodes wait for the main node's evaluations. Call before the first step."""
        self._main_script.set_evaluation(evaluation)

    def set_epoch_state(self, state: Any) -> None:
        """Give the other nodes the main node's `state` before each epoch."""
        self._main_script.epoch_state = state

    def save_after_leaving(self, save: Callable[[], None]) -> None:
        """On the main node, call `save` when `finish` is about to raise."""
        self._save_after_leaving = save

    def end_with_model(self, load: Callable[[], None]) -> None:
        """On the main node, let `finish` call `load` for the model that all nodes end with."""
        self._load_final_model = load

    def around_passes(self) -> AbstractContextManager[None]:
        """Return the context for forward and backward passes, which may end them early if memory runs out."""
        # A library repeats only the passes of a void step, and not the hooks before them.
        if self._progress.plan.is_under_library and self._remembered_step is not self._progress.open_step:
            self._remembered_step = self._progress.open_step
            self._remember_state()
        return (self._smaller_passes or self._dispatcher.shield).around_passes()

    def _remember_state(self) -> None:
        record = self._node.record
        self._early_writes.remember(None if record is None or self._node.is_solo else record.sharing)

    # --- before the first step ---

    def prepare_shares(self) -> None:
        if self._smaller_passes is not None:
            self._smaller_passes.follow_earlier_starts()
        # The job's record has them. Data that is local never travels.
        if self._progress.plan.local_samples is None:
            self.verifier = Verifier(self._node, self._progress, self._begin, lambda: not self._loop.owed.has_any)

    def set_length(self, num_steps: int) -> None:
        length = self._progress.length
        if not self._has_begun:
            self._progress.set_length(num_steps)
        elif length is not None and num_steps > length and self._node.is_main:
            raise StrategyError(
                f"this elastic job has {length} steps, but the loop now asks for {num_steps}.\n"
                "  give its whole length to one call of job.epochs or job.steps"
            )

    def share_setting(self, name: str, value: Any) -> None:
        self._main_script.share_setting(name, value)

    def follow_setting(self, name: str, own: Any) -> Any:
        return self._main_script.follow_setting(name, own) if self._has_begun else own

    def _begin(self) -> None:
        if self._has_begun:
            return
        with self._unfreezing.trained.as_at_first():
            setup = self._recipe.setup(self._main_script.settings, self._saved_node_state)
            has_first_test = self.verifier is not None and self.verifier.tests_split
            spec = setup.spec.replace(is_audited=self.verifier is not None, has_first_test=has_first_test)
            self._node.begin(self._loop, replace(setup, spec=spec))
        self._has_begun = True
        # Handlers run in reverse order, and the node must say that it leaves before its connection closes.
        atexit.register(self._close_job)

    # --- a step ---

    def agree_on_order(self) -> None:
        if self._has_begun:
            self._main_script.meet(is_stopping=False)

    def next_share(self) -> BatchShare | None:
        progress = self._progress
        self._begin()
        self._unfreezing.between_steps()
        assignment = self._node.begin_step()
        progress.move_to(self._node.step)
        if assignment is None:
            return None
        if not self._node.is_step_timed:  # nothing has changed
            return self._last_share
        if self._dispatcher.is_solo and not (self._node.is_solo or progress.plan.is_under_library):
            check_room_for_buffers(self._dispatcher.parameters)
        self._dispatcher.set_solo(self._node.is_solo)
        self._last_share = self._share_of_new_step(assignment)
        return self._last_share

    @property
    def is_timed(self) -> bool:
        return self._node.is_step_timed

    def _share_of_new_step(self, assignment: Assignment) -> BatchShare:
        progress = self._progress
        assert self._node.record is not None, "this node is a member"
        members = self._node.record.members
        if not self._has_joined and not self._node.is_main:
            # No two nodes join at the same place in the same step, and a seeded script repeats its noise.
            # Positive numbers are the ranks of the main node's workers, which start from the same state.
            reseed(-[member.id for member in members].index(self._node.id), progress.step)
        self._has_joined = True
        if assignment.local_position is not None:
            progress.position.move_in_local_data(assignment.local_position)
        if progress.plan.batch is None:
            return progress.whole_batch()
        self.total_local_samples = sum(member.local_samples or 0 for member in members)
        self._report_shortfall(members, progress.plan.batch)
        self._suggest_ends_step(self._node.record)
        return self._take(assignment)

    def _take(self, assignment: Assignment) -> BatchShare:
        record = self._node.record
        assert record is not None, "this node has been a member"
        self._whole_step = self._share(record, range(self._progress.plan.batch or 0), is_whole=assignment.is_whole)
        share = self._share(record, range(assignment.start, assignment.stop), is_whole=assignment.is_whole)
        return replace(share, division=_division(record, assignment.step))

    def _void_step(self) -> None:
        """Let the script finish this iteration without effect, and then give it the same step with a new share."""
        step = self._progress.open_step
        if step is None:
            return

        def renew_share() -> bool:
            self._dispatcher.discard_step()
            self._early_writes.undo()
            step.share = self._take(self._node.repeat_step())
            step.work = StepWork()
            return True

        VoidIteration(self._progress, renew_share)

    def _reopen_step(self) -> None:
        step = self._progress.open_step
        assert step is not None, "its iteration was void"
        step.share = self.next_share() or self._progress.whole_batch()
        step.work = StepWork()
        self._dispatcher.restart_timer()

    def make_up_lost_shares(self, load: Callable[[PastShare], tuple[StepWork, Any]]) -> Iterator[Any]:
        for item in self._loop.owed.compute(load):
            self._remember_state()
            yield item
            self._early_writes.undo()
            self._dispatcher.restart_timer()

    def _share(self, record: JobRecord, positions: range, *, is_whole: bool) -> BatchShare:
        whole = self._progress.whole_batch(self.total_local_samples)
        if record.sharing.writes_in_each_pass:
            batches_per_pass = len(record.main.shards) if self._progress.plan.is_under_library else 1
            whole = replace(whole, has_all_passes=True, batches_per_pass=batches_per_pass)
        # Without a share, the loop still needs a batch, and a whole one may hold up the job on a slow node.
        if is_whole and (positions or not may_divide_microbatches(record)):
            return replace(whole, start=positions.start, stop=positions.stop, is_whole=True)
        min_divided_step = 0
        if record.sharing.min_part > 1 and not self.total_local_samples:
            fractions = [min_divided_share(record, each) / len(each.share) for each in record.members if each.share]
            min_divided_step = math.ceil(whole.batch * min(1, max(fractions, default=0)))
        pair = 2 * self._progress.plan.unit
        sizes = [size for turn in record.plan.turns for size in turn if size]
        has_odd_parts = record.plan.allows_odd_parts and whole.batch % pair == 0 and min(sizes, default=0) >= pair
        return replace(
            whole,
            start=positions.start,
            stop=positions.stop,
            keeps_pairs=has_odd_parts or all(size % pair == 0 for size in sizes),
            divides_pairs_of=(self._progress.plan.loader_batch or 0) if has_odd_parts else 0,
            min_divided_step=min_divided_step,
        )

    def _suggest_ends_step(self, record: JobRecord) -> None:
        progress = self._progress
        has_counted = progress.counts_microbatches and progress.num_ended_steps > 0 and progress.plan.loader_batch
        is_first_worker = self._node.is_main and self._ctx.rank == 0
        if self._has_suggested_ends_step or not (has_counted and is_first_worker) or len(record.members) == 1:
            return
        if would_gain_without_counting(record):
            self._has_suggested_ends_step = True
            logger.warning(
                "Other machines could take whole batches if the loop did not count them itself. "
                "Step the optimizer under `if job.ends_step:`"
            )

    def _report_shortfall(self, members: Sequence[Member], batch: int) -> None:
        capacity = sum(batch if member.max_share is None else member.max_share for member in members)
        if capacity < batch and not self._has_reported_shortfall and self._ctx.rank == 0:
            warnings.warn(
                f"the job's nodes can take only {capacity} of the {batch} samples of a step, so the rest is dropped "
                f"from step {self._progress.step + 1} on; add a node, or raise max_share",
                RuntimeWarning,
                stacklevel=1,
            )
        self._has_reported_shortfall = capacity < batch

    def planned_share(self, step: OpenStep, steps_ahead: int) -> BatchShare:
        if steps_ahead == 0 or self._node.record is None or self._node.is_solo:
            return step.share
        number = step.number + steps_ahead
        record = self._node.record.at_step(number)
        share = self._share(record, record.share(self._node.id, number), is_whole=record.are_shares_whole)
        return replace(share, division=_division(record, number))

    def count_work(self, work: StepWork, replaced: StepWork) -> None:
        self._loop.count_work(work, replaced)
        # Not when the step opens, since the script's code for the start of an epoch runs after that, and only once.
        if self._node.is_step_timed and not self._progress.plan.is_under_library:
            self._remember_state()
        if self._node.is_main and not self._node.is_solo:
            self._loop.owed.remember(PastShare(number=self._node.step, share=self._whole_step, batches=work.batches))

    def count_loss(self, loss: Tensor) -> None:
        if self._has_begun:
            weight = self._dispatcher.assigned_weight
            self.metrics.add_loss(loss, 1.0 if weight is None else weight)

    def weight_of_items(self, count: float) -> float:
        return count / (self._progress.plan.batch or 1)  # the exchange divides by the sum of the weights

    def skip_batch(self, step: OpenStep) -> None:
        self._loop.skip_batch(step)

    def end_step(self, step: OpenStep, save_before_exit: Callable[[], None]) -> None:
        self._loop.end_step(step)
        self._node.end_step()
        if self.verifier is not None:
            self.verifier.end_audit()
        if self._node.has_left:  # the script may run for long before its `finish`
            save_before_exit()
        self._signals.raise_pending_interrupt()

    def job_means(self, means: Sequence[float]) -> list[float]:
        # After a jump, the loop ends an epoch that the other nodes have left long ago.
        if not self._has_joined or self._progress.has_ended or self._progress.schedules.is_held:
            return list(means)
        nodes = self._node.all_gather([means, self._ctx.num_workers])
        if nodes is None:
            return list(means)
        weights = [workers for _, workers in nodes]
        return [fmean([values[index] for values, _ in nodes], weights) for index in range(len(means))]

    # --- state ---

    def state_dict(self) -> dict[str, Any]:
        node_state = self._node.state_dict() if self._has_begun else {}
        state = {**self._loop.own_state_dict(), "recipe_changes": self._recipe.changes(), "node": node_state}
        if lost_shares := self._loop.owed.state_list():
            state["lost_shares"] = lost_shares
        return state

    def note_checkpoint(self, step: int) -> None:
        self._node.note_checkpoint(step)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if self._has_begun:
            raise StrategyError("an elastic job cannot move to a checkpoint; load it before the first step")
        self._loop.load_own_state_dict(state)
        self._progress.schedules.set_live(False)
        self._recipe.load_changes(state.get("recipe_changes", {}))
        self._saved_node_state = state.get("node", {})
        if self._node.is_main:
            self._loop.owed.load_state_list(state.get("lost_shares", []))

    # --- the end ---

    @property
    def is_complete(self) -> bool:
        """A script that leaves its loop by itself has stopped early, and needs no checkpoint to continue."""
        has_signal = self._signals.has_ctrl_c or self._signals.has_sigterm
        return self._progress.is_complete or not (has_signal or self._node.has_left or sys.exception())

    def finish(self) -> None:
        progress = self._progress
        if not self._node.is_main and self._dispatcher.is_in_step:  # it was interrupted in the middle of an exchange
            return
        if self._has_begun and progress.open_step is None and not progress.has_ended:
            self._main_script.meet(is_stopping=True)
        self._begin()
        progress.stop()
        has_own_data = progress.plan.batch is None or progress.plan.local_samples is not None
        has_own_averages = not self._dispatcher.step_hooks.has_one_model and bool(progress.extra_tensors())
        averages = (has_own_data or has_own_averages) and self._load_final_model is None
        self._node.finish(self._finish_strategy, averages_buffers=averages)
        self._loop.owed.report_rest()
        progress.move_to(self._node.step)
        if self._node.final_step is None:
            self._report_leaving(progress.step)

    def _finish_strategy(self) -> None:
        self._dispatcher.finish()
        if self._node.is_main and self._load_final_model is not None:
            self._load_final_model()

    def _report_leaving(self, step: int) -> None:
        if self._node.is_main and self._save_after_leaving is not None:
            self._save_after_leaving()
        if self._node.failure is not None:
            raise RunError(f"this node has left the job after step {step}: {self._node.failure}", step=step)
        if self._signals.has_sigterm or self._node.is_main:
            event = "The job has stopped" if self._node.is_main else "This node has left the job"
            logger.warning("%s after step %d, because it received SIGTERM", event, step)
            raise SystemExit(_EXIT_AFTER_SIGTERM)
        logger.warning("This node has left the job after step %d, so its model is not the final one", step)

    def leave(self) -> None:
        if self.verifier is not None:
            self.verifier.close()
        self._node.close()
        atexit.unregister(self._close_job)
        self._signals.close()
        self._ctx.elastic = None

    @contextmanager
    def closing(self) -> Iterator[None]:
        error = sys.exception() or getattr(sys, "last_value", None)
        description = None if error is None else describe_error(error)
        try:
            if self._smaller_passes is not None and (lack_of_memory := self._smaller_passes.explain(error)):
                description = lack_of_memory
            elif self.verifier is not None:
                description = description and self.verifier.explain(description)
            if self.verifier is not None:
                self.verifier.close()
            if self._node.is_main and self._ctx.num_workers > 1 and self._dispatcher.look_ahead is not None:
                self._dispatcher.look_ahead.hooks.stop_alone()
            yield
        finally:
            self._node.close(description)
            atexit.unregister(self._close_job)
            self._signals.close()
        if self._has_begun:  # otherwise a library may attach again
            end_training(self._ctx, error, is_finished=self._node.final_step is not None)


def _reject_base_optimizers(optimizer: Optimizer) -> None:
    """Raise `StrategyError` for a wrapper. Its `state_dict` often lacks some state, and it acts without gradients."""
    if bases := base_optimizers(optimizer):
        raise StrategyError(
            f"{type(optimizer).__name__} wraps {type(bases[0]).__name__}, so its state can neither be sent to "
            "a joining machine nor be kept still in a repeated step.\n"
            "  use a plain optimizer, or start the script with torchrun"
        )


def _division(record: JobRecord, step: int) -> StepDivision | None:
    plan = record.plan
    if not plan.weights:
        return None
    return StepDivision(
        stops=plan.stops(step), weights=plan.weights, is_whole=plan.is_whole, moves_pairs=not plan.allows_odd_parts
    )
