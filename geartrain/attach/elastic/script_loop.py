"""A user's loop as its node sees it: what it reports in a round, what it takes from a commit, and its state."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from torch import Tensor

from geartrain.attach.data.work_split import mean_relative_length
from geartrain.attach.elastic.local_updates import LocalUpdates
from geartrain.attach.elastic.look_ahead_trial import LookAheadTrial
from geartrain.attach.elastic.main_options import MainOptions
from geartrain.attach.elastic.metrics import JobMetrics
from geartrain.attach.elastic.owed_shares import OwedShares
from geartrain.attach.elastic.unfreezing import Unfreezing
from geartrain.attach.progress import OpenStep, Progress, StepWork
from geartrain.common.job_record import JobRecord, Report, SharePiece
from geartrain.core.elastic import ElasticNode, Loop, Work
from geartrain.core.model.local_shards import local_tensor
from geartrain.pool.environment import may_train_alone

logger = logging.getLogger(__name__)


class ScriptLoop(Loop):
    """`ElasticSteps` tells it of each step, and the node calls it during its rounds.

    Args:
        on_void_step: Called within the round of a step that the job repeats.
        unfreezing: Follows the main node's choice of the trained parameters.
        is_plain_alone: Whether the strategy changes nothing for a single worker, unless it looks ahead.
    """

    def __init__(
        self,
        node: ElasticNode,
        progress: Progress,
        on_void_step: Callable[[], None],
        unfreezing: Unfreezing,
        *,
        is_plain_alone: bool,
    ) -> None:
        # Only `geartrain run` promises to behave like `python`. Other jobs reject an update that is not finite.
        self._may_skip_rounds = is_plain_alone and may_train_alone() and progress.workers.ctx.num_workers == 1
        self._on_void_step = on_void_step
        self._unfreezing = unfreezing
        self._node = node
        self._progress = progress
        self._dispatcher = progress.dispatcher
        self.metrics = JobMetrics(node, lambda: self._dispatcher.step_hooks.has_one_model)
        self._main_options = MainOptions(node, progress.dispatcher)
        self._local_updates = LocalUpdates(progress)
        self._dispatcher.add_observer(self._local_updates)
        self._look_ahead_trial = LookAheadTrial(node, progress.dispatcher)
        self._dispatcher.add_observer(self._look_ahead_trial)
        self.owed = OwedShares(node, progress)
        self._dispatcher.add_observer(self.owed)
        self._data_checksum: tuple[int, int] | None = None
        self._has_main_skipped = False  # its batch of the open step
        self._has_reported_skip = False

    # --- a step ---

    def may_skip_rounds(self) -> bool:
        is_plain = self._dispatcher.look_ahead is None and self._progress.plan.local_samples is None
        return self._may_skip_rounds and is_plain and self.owed.is_settled

    def count_work(self, work: StepWork, replaced: StepWork) -> None:
        """See `StepProvider`."""
        progress = self._progress
        if work.checksum is not None:
            self._data_checksum = (progress.step, work.checksum)
        self._node.count(
            Work(
                samples=work.num_samples - replaced.num_samples,
                job_samples=work.num_job_samples - replaced.num_job_samples,
                local_position=None if progress.plan.local_samples is None else progress.position.local_samples_read,
            )
        )

    def skip_batch(self, step: OpenStep) -> None:
        """The other nodes wait for this one's part of the step, so it sends an empty one."""
        has_one_model = self._dispatcher.step_hooks.has_one_model
        is_skipped = has_one_model and not (self._dispatcher.has_synced or self._node.is_solo)
        self._node.count(Work(samples=-step.work.num_samples, is_skipped=is_skipped))
        if has_one_model and not (is_skipped or self._node.is_solo):  # too late to tell this round
            self.has_omitted_update = True
        if is_skipped and not self._node.is_main and not self._has_reported_skip:
            self._has_reported_skip = True
            logger.warning(
                "The loop has skipped its batch in step %d. Unless the main node does so too, "
                "the other nodes compute this node's share",
                self._progress.step + 1,
            )
        self._dispatcher.skip_batch()

    def end_step(self, step: OpenStep) -> None:
        """Call before the node counts the step."""
        if self._dispatcher.has_stepped and self._node.is_step_timed:
            node_samples = step.work.num_samples * self._progress.workers.ctx.num_workers
            length = mean_relative_length(step.work.microbatches)
            self._node.count(
                Work(seconds=self._dispatcher.stopwatch, node_samples=node_samples, relative_length=length)
            )
        if self._has_main_skipped:  # this loop may have stepped its schedulers, unlike the main node's
            self._has_main_skipped = False
            self._progress.schedules.release()
        self._progress.schedules.set_live(True)
        self._local_updates.end_step()

    # --- a round ---

    def complete_report(self, report: Report) -> Report:
        report = report.replace(
            has_overflow=self._dispatcher.scaling.has_overflow,
            can_look_ahead=self._look_ahead_trial.has_passed,
            data_checksum=self._data_checksum,
            counts_microbatches=self._progress.counts_microbatches if self._progress.plan.unit > 1 else None,
        )
        step = self._progress.open_step
        is_shared = self._dispatcher.step_hooks.has_one_model and self._progress.plan.local_samples is None
        if is_shared and step is not None and report.job_samples > 0:  # only the first round of a step has its work
            report = report.replace(
                share=SharePiece(step=step.number, start=step.share.start, stop=step.share.stop),
                can_repeat=self._dispatcher.can_void_step,
                owes_samples=self.owed.has_any,
            )
        return self._local_updates.complete_report(self._main_options.complete_report(report))

    def on_commit(self, record: JobRecord) -> None:
        own = record.reports[self._node.id]
        if own.replica is not None and own.has_omitted_update:
            self.has_omitted_update = False
        if self._node.is_main:
            self.owed.on_commit(record)
        if record.is_repeated:
            self._on_void_step()
            return
        self.metrics.on_commit(record)
        main = record.main_report
        self._local_updates.on_commit(has_main_rates=self._main_options.are_current(main))
        if main.optimizer_options is None or (self._node.is_main and self._progress.workers.ctx.rank == 0):
            return
        self._main_options.follow(main)
        if main.has_skipped and self._dispatcher.is_syncing:
            self._has_main_skipped = True
            self._progress.schedules.hold()

    def skip_update(self) -> None:
        if self._dispatcher.is_syncing and not self._dispatcher.shield.is_void:
            self._dispatcher.scaling.set_overflow(True)

    # --- state ---

    def tensors(self) -> dict[str, Tensor]:
        state = self._progress.model.state_dict()
        tensors = {name: local_tensor(value) for name, value in state.items() if isinstance(value, Tensor)}
        return tensors | self._progress.extra_tensors()

    def shared_state_dict(self) -> dict[str, Any]:
        position = self._progress.position
        sampler = None if position.sampler is None else position.sampler.state_dict(position.epoch)
        for_new_node = {"parameters": self._unfreezing.trained.state_dict(), "sampler": sampler}
        return self._progress.shared_state_dict() | self.own_state_dict() | for_new_node

    def prepare_load(self, state: dict[str, Any]) -> None:
        self._unfreezing.follow_main_node(state["parameters"])

    def load_shared_state_dict(self, state: dict[str, Any]) -> None:
        self._progress.load_shared_state_dict(state)
        self.load_own_state_dict(state)
        if self._progress.position.sampler is not None and state["sampler"] is not None:
            self._progress.position.sampler.load_state_dict(state["sampler"])

    def own_state_dict(self) -> dict[str, Any]:
        """Return what an elastic job adds to the state of the `Progress`."""
        return {
            "schedule_lag": self._local_updates.schedule_lag,
            "has_live_schedules": self._progress.schedules.is_live,
        }

    def load_own_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `own_state_dict`, which the state of a fixed cluster lacks."""
        self._progress.schedules.set_live(state.get("has_live_schedules", False))
        self._local_updates.restart(state.get("schedule_lag", 0))
        self._data_checksum = None
        self._dispatcher.loaded_weights.note_loaded_state()
