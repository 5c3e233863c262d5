"""The built-in loop's work in an elastic job, where each step's samples are divided among the current nodes."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from geartrain.checkpoint.manager import CheckpointManager
from geartrain.common.errors import ConfigurationError
from geartrain.common.job_record import JobRecord, JobSpec
from geartrain.common.options import Option
from geartrain.common.recipe import Recipe
from geartrain.core.context import Context
from geartrain.core.training_step import HookedWorker
from geartrain.trainer.callbacks import StepMetrics
from geartrain.trainer.loop.early_stopping import StoppingTargets
from geartrain.trainer.loop.elastic_task import ElasticConfig, ElasticTaskLoop, describe_rounds
from geartrain.trainer.loop.node_share import ShareSplitter
from geartrain.trainer.loop.rounds import Rounds
from geartrain.trainer.loop.settings import TrainingSettings
from geartrain.trainer.loop.work import Work, WorkSource

_STEPS_TO_MEASURE = 3
_LONG_PERIOD = 10
"""With periods of this many steps, a new node's speed is reported early. A slow one would delay a whole period."""


def describe_job(
    training: TrainingSettings,
    config: ElasticConfig,
    targets: StoppingTargets | None,
    ctx: Context,
    worker: HookedWorker,
    splitter: ShareSplitter,
) -> JobSpec:
    """Return the job that this node creates, or must find on the server."""
    task = training.task
    num_samples = task.num_train_samples()
    steps_per_epoch = None
    if num_samples is not None and not task.local_data:
        steps_per_epoch = num_samples // training.batch

    recipe: Recipe = {"seed": str(ctx.seed)}
    recipe |= config.recipe
    if task.local_data:
        recipe["local_data"] = "a stream" if num_samples is None else "a dataset"
    if targets is not None:  # the nodes evaluate together
        recipe["evaluate_every"] = str(targets.evaluate_every)
        recipe["keep_best"] = "given" if targets.evaluate_last_step else "not given"
    return JobSpec(
        name=task.name,
        strategy=str(training.strategy),
        chooser=None if ctx.adapter is None else ctx.adapter.chooser,
        recipe=recipe,
        batch=training.batch,
        microbatch=splitter.coupled_microbatch,
        steps=training.steps,
        steps_per_epoch=steps_per_epoch,
        repeats_steps=worker.step_hooks.sums_gradients,
    )


class ElasticWorkSource(WorkSource):
    """Hands out the steps of an elastic job, which this node may join late or leave early.

    Args:
        is_adaptive: Whether the exchange may be replaced during the run.
        standby_steps: See `ElasticConfig`.
    """

    waits_for_lost_workers = False

    def __init__(
        self,
        training: TrainingSettings,
        worker: HookedWorker,
        rounds: Rounds,
        loop: ElasticTaskLoop,
        splitter: ShareSplitter,
        *,
        is_adaptive: bool,
        standby_steps: int,
    ) -> None:
        super().__init__(training.steps, worker, loop.batches, rounds)
        self._worker = worker
        self._loop = loop
        self._node = loop.node
        self._splitter = splitter
        # Under `auto` the period changes, and nodes may have started with different ones.
        self._has_long_periods = is_adaptive or training.strategy.steps_per_period >= _LONG_PERIOD
        self.job_history = loop.history
        worker.on_gradients = loop.reports.add
        loop.min_share = splitter.min_share
        if standby_steps:
            self._node.request_standby(standby_steps)

    @property
    def _record(self) -> JobRecord:
        assert self._node.record is not None, "this node has had an assignment"
        return self._node.record

    def start(self, first_step: int) -> None:
        super().start(first_step)
        self._loop.begin(first_step)

    def has_work(self) -> bool:
        if not super().has_work():
            return False
        assignment = self._node.begin_step()
        self.completed_steps = self._loop.step
        return assignment is not None

    def get_work(self) -> Work:
        assignment = self._node.begin_step()
        assert assignment is not None, "`has_work` has received it"
        unit = self._record.spec.microbatch
        if unit is not None:
            self._splitter.check_unit(unit)
        has_been_assigned = self._node.id in self._record.reports  # a node may join in the middle of a round
        if self._loop.local_samples is not None and assignment.fraction == 0 and has_been_assigned:
            raise ConfigurationError(
                "{} is too small for the workers of all nodes, so this node's local data would not be trained on\n"
                "  start the job with a larger batch",
                Option("batch", self._record.spec.batch),
            )

        if self._has_long_periods and assignment.step == self._record.step:  # all members are at the same record
            has_new_member = any(member.speed is None and member.stop > member.start for member in self._record.members)
            self._loop.speed_report_step = assignment.step + _STEPS_TO_MEASURE if has_new_member else None

        share = self._splitter.split(assignment, unit)
        self._worker.microbatch_sizes = share.microbatch_sizes
        self._loop.batches.select(assignment.step, share.positions)
        self._loop.reports.begin_step(assignment.step, assignment.stop - assignment.start)
        self._loop.history.add_events(self._record)
        if not share.positions:
            return Work(step=assignment.step, batches=None, is_member=True)
        return super().get_work()

    def discard(self) -> None:
        self._worker.discard_step()
        self._loop.reports.clear()

    def commit(self, work: Work) -> None:
        self._node.end_step()
        super().commit(work)
        if self.completed_steps == self._loop.speed_report_step:
            self._node.all_gather(None)  # every round carries the speeds, and its commit divides the batch again

    def job_metrics(self, metrics: StepMetrics) -> StepMetrics:
        history = self._loop.history
        members = self._record.members
        loss = history.latest_loss
        if loss is None:  # the first period has not ended
            loss = metrics.loss
        samples_per_second = None
        tokens_per_second = None
        if metrics.step_time:
            samples_per_second = sum(member.stop - member.start for member in members) / metrics.step_time
            if history.items_per_sample is not None and history.items_per_sample != 1:
                tokens_per_second = samples_per_second * history.items_per_sample
        return replace(
            metrics,
            loss=loss,
            samples_per_second=samples_per_second,
            tokens_per_second=tokens_per_second,
            num_nodes=len(members),
        )

    def state_dict(self) -> dict[str, Any]:
        elastic = self._node.state_dict()
        return {**super().state_dict(), "elastic": elastic, "job_history": self._loop.history.state_dict()}

    def load_state_dict(self, state: dict[str, Any], checkpoint_manager: CheckpointManager) -> None:
        if "elastic" in state:
            super().load_state_dict(state, checkpoint_manager)
            self._loop.history.load_state_dict(state["job_history"])
        self._node.load_state_dict(state.get("elastic", {}))  # after a fixed run, the step gives the data position

    @property
    def job_steps(self) -> int:
        return self._loop.step

    @property
    def has_left(self) -> bool:
        return self._node.has_left

    def raise_if_lost(self, *, is_saved: bool) -> None:
        self._loop.raise_if_lost(is_saved=is_saved)

    def finish(self, finish_strategy: Callable[[], None]) -> None:
        self._loop.finish(finish_strategy)
        self._loop.history.add_events(self._record)

    def notes(self) -> list[str]:
        notes = [describe_rounds(self._node.rounds_by_num_nodes)]
        record = self._node.record
        if record is None:
            return notes
        if self._loop.has_stood_by:
            notes.append("this node was on standby while the others were faster without it")
        if record.spec.microbatch is not None:
            notes.append(
                f"the loss couples its samples, so nodes got whole micro-batches of {record.spec.microbatch}; "
                "micro_batch sets that size"
            )
        if record.dropped_samples > 0:
            notes.append(f"the job dropped {record.dropped_samples} sample(s) that their nodes did not deliver")
        elif any(event.kind == "failed" for event in self._loop.history.events):
            notes.append("the job dropped no samples")
        return notes
