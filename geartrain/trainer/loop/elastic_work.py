"""The built-in loop's work in an elastic job, where each step's samples are divided among the current nodes."""

from __future__ import annotations

import enum
import logging
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from geartrain.checkpoint.manager import CheckpointManager
from geartrain.common.errors import ConfigurationError, PreemptedError, RunError, describe_error
from geartrain.common.job_record import JobRecord, JobSpec, SharePiece
from geartrain.common.options import Option
from geartrain.common.recipe import Recipe
from geartrain.common.seeding import derive_seed
from geartrain.common.sharing import AuditReport, Division, Sharing
from geartrain.core.context import Context
from geartrain.core.elastic import Assignment, LoopSetup, NodeCapacity, Work
from geartrain.core.membership import RepeatStep
from geartrain.core.optim.provisional_step import passes_provisional_step
from geartrain.core.task.batch import Batches
from geartrain.core.task.definition import data_sources
from geartrain.core.task.dry_run import is_batch_norm
from geartrain.core.task.job_batches import JobBatches
from geartrain.core.task.loss import PartWeighting, weighting_parts
from geartrain.core.task.moved_state import MovedState
from geartrain.core.task.sharing import BY_SAMPLES, MIN_TESTED_SAMPLES, cheapest_weighting, declared_sharing
from geartrain.core.task.verification.loss_forms import LossForms
from geartrain.core.task.verification.split import MIN_PART_WITH_BATCH_NORM
from geartrain.core.task_worker import TaskWorker
from geartrain.core.training_step import ComputedGradients, HookedWorker
from geartrain.core.worker import StepResult
from geartrain.elastic.local_data import identify_local_data
from geartrain.trainer.callbacks import StepMetrics
from geartrain.trainer.loop.elastic_config import ElasticConfig, JobSettings
from geartrain.trainer.loop.job_history import JobHistory
from geartrain.trainer.loop.lost_samples import LostSamples, OneBatch
from geartrain.trainer.loop.moving_average import MovingAverage
from geartrain.trainer.loop.node_audit import TaskAudit
from geartrain.trainer.loop.node_share import ShareSplitter, WorkerShare, is_coupled, with_moving_state
from geartrain.trainer.loop.parameter_guard import ParameterGuard
from geartrain.trainer.loop.reporting import StepReporter
from geartrain.trainer.loop.rounds import Rounds
from geartrain.trainer.loop.settings import TrainingSettings
from geartrain.trainer.loop.task_loop_state import TaskLoopState
from geartrain.trainer.loop.work import StepInput, WorkSource

logger = logging.getLogger(__name__)


def describe_job(
    training: TrainingSettings,
    elastic: ElasticConfig,
    ctx: Context,
    worker: HookedWorker,
    reporter: StepReporter,
    splitter: ShareSplitter,
) -> JobSpec:
    """Return the job that the main node creates, and that another node must match."""
    task = training.task
    num_samples = task.num_train_samples()
    steps_per_epoch = None
    if num_samples is not None and not task.local_data:
        steps_per_epoch = num_samples // training.batch

    recipe: Recipe = {"seed": str(ctx.seed), **elastic.recipe}
    if task.local_data:
        recipe["local_data"] = "a stream" if num_samples is None else "a dataset"
    settings = JobSettings(
        seed=ctx.seed,
        evaluate_every=reporter.targets.evaluate_every,
        evaluate_last_step=reporter.targets.evaluate_last_step,
        checkpoint_every=0 if reporter.checkpoints is None else reporter.checkpoints.every,
    )
    microbatch = min(splitter.max_size, training.batch)
    return JobSpec(
        name=task.name,
        strategy=str(training.strategy),
        chooser=None if ctx.adapter is None else ctx.adapter.chooser,
        recipe=recipe,
        settings=vars(settings),
        batch=training.batch,
        loader_batch=microbatch,
        microbatch=microbatch if task.coupled_loss else None,
        is_audited=not task.local_data,
        steps=training.steps,
        steps_per_epoch=steps_per_epoch,
        repeats_steps=worker.step_hooks.sums_gradients,
    )


class _Phase(enum.Enum):
    """How far a worker is in its step, which decides what an exception leaves of its state."""

    COMPUTING = enum.auto()  # the weights are those of the previous step
    UPDATING = enum.auto()  # they may be partly updated
    UPDATED = enum.auto()


class ElasticWorkSource(WorkSource):
    """Hands out the steps of an elastic job, which this node may join late or leave early.

    An exception of the task makes the node leave with a complete step, which the main node then saves.
    """

    waits_for_lost_workers = False

    def __init__(
        self,
        training: TrainingSettings,
        config: ElasticConfig,
        ctx: Context,
        worker: HookedWorker,
        rounds: Rounds,
        *,
        batches: JobBatches,
        splitter: ShareSplitter,
        guard: ParameterGuard,
        average: MovingAverage,
        reporter: StepReporter,
    ) -> None:
        super().__init__(training.steps, worker, batches, rounds)
        self._ctx = ctx
        self._batch = training.batch
        self._task = training.task
        self._worker = worker
        self._job_batches = batches
        self._splitter = splitter
        self._reporter = reporter
        is_first_of_job = config.is_main and ctx.rank == 0
        self._lost = LostSamples(training.task, training.batch, ctx.seed, makes_up=is_first_of_job)
        self._state = TaskLoopState(worker, batches, guard, average, reporter, self._lost)
        self._has_own_samples = False
        shards = [training.strategy.data_shard(rank, ctx.num_workers)[0] for rank in range(ctx.num_workers)]
        self._is_first_of_shard = shards.index(shards[ctx.rank]) == ctx.rank  # the others have the same samples
        # Workers that share a model wait for each other in the middle of a pass, where none can stop on its own.
        self._can_stop_alone = isinstance(worker, TaskWorker) or ctx.num_workers == 1
        self._assignment = Assignment(step=0, start=0, stop=0, fraction=0.0)
        self._phase = _Phase.UPDATING
        self._result = StepResult(None, 0)

        data_id = None
        source = data_sources(training.task).get("train_data")
        if training.task.local_data and source is not None:
            data_id = identify_local_data(source.dataset if source.size is not None else None)
        self._finding = config.finding or declared_sharing(training.task)
        has_statistics = not training.task.local_data and any(
            is_batch_norm(module) and module.training for module in worker.model.modules()
        )
        if has_statistics and not config.is_main and training.task.coupled_loss is not False:  # that allows any split
            reason = f"with batch norm, each node needs at least {MIN_PART_WITH_BATCH_NORM} samples of a batch"
            self._finding = Sharing(min_part=MIN_PART_WITH_BATCH_NORM, reason=reason).narrow(self._finding or Sharing())
        capacity = NodeCapacity(
            min_share=splitter.min_share,
            max_microbatch=splitter.limit,
            needs_share=has_statistics and config.is_main,  # its statistics are those of the final model
            can_look_ahead=False,  # until `_try_look_ahead`
            prefetch_steps=batches.prefetch_steps,
            local_samples=batches.local_samples,
            data_id=data_id,
        )
        self._setup = LoopSetup(
            model=worker.model,
            optimizers=[worker.optimizer_step.optimizer],
            spec=describe_job(training, config, ctx, worker, reporter, splitter),
            capacity=capacity,
            steps_per_round=training.strategy.steps_per_period,
            is_exchange_exact=training.strategy.effect == "exact",
        )
        assert ctx.elastic is not None, "the context has joined a job"
        self._node = ctx.elastic
        self._audit = TaskAudit(training.task, worker, self._node, ctx)
        self._audit_report: tuple[int, AuditReport] | None = None  # with its step
        self._moved_state = MovedState(worker.model)
        self._loss_forms = LossForms()
        self._error: Exception | None = None
        self._num_tried_states: int | None = None  # of the optimizer, in the last provisional step
        worker.on_gradients = self._report_gradients
        worker.is_step_void = lambda: self._state.is_void

    @property
    def job_history(self) -> JobHistory:
        return self._state.history

    @property
    def _record(self) -> JobRecord:
        assert self._node.record is not None, "this node has had an assignment"
        return self._node.record

    @property
    def _sharing(self) -> Sharing:
        """The record lacks what the main node has found out after it ran out of memory."""
        sharing = self._record.sharing
        return sharing.narrow(self._finding) if self._node.is_main and self._finding is not None else sharing

    @property
    def _microbatch(self) -> int:
        return self._record.spec.loader_batch or self._batch

    def fail(self, error: Exception) -> None:
        """Make the whole node leave the job, because this worker has raised `error`. Its round is not committed."""
        self._error = self._error or error
        self._node.leave(describe_error(error))

    # --- steps ---

    def start(self, first_step: int) -> None:
        super().start(first_step)
        if self._finding is not None:
            if self._finding.writes_in_each_pass and not self._node.is_main:
                self._finding = with_moving_state(self._finding, self._node.wait_for_job(), self._worker)
            self._node.set_finding(self._finding)
        if self._setup.spec.is_audited and self._audit.takes_part and not self._node.is_main:
            self._audit.note_initial_gradient(self._splitter.max_size)
        if self._splitter.shard > 0 or not self._node.is_main:
            self._audit.branch_generators(derive_seed(self._ctx.node_seed, self._splitter.shard, "own generators"))
        self._node.begin(self._state, replace(self._setup, step=first_step))

    def has_work(self) -> bool:
        if self._error is not None and self._ctx.num_workers == 1:
            return False
        assignment = self._node.begin_step()
        self.completed_steps = self._node.step
        if assignment is not None:
            self._assignment = assignment
        return assignment is not None

    def get_work(self) -> StepInput:
        assignment = self._assignment
        record = self._record
        if self._node.is_audit_due and not self._is_audit_step:  # a repeated step has had its audit
            self._audit_report = (assignment.step, self._begin_audit(record))
        self._moved_state.remember(record.sharing.moved_tensors if len(record.members) > 1 else ())
        self._follow_main_node(record.spec)
        self._weigh_local_data(record)
        self.job_history.add_events(record)
        self._node.count(Work(job_samples=self._batch))
        self._phase = _Phase.UPDATING
        if assignment.local_position is not None:
            self._job_batches.local_position = assignment.local_position
        # Without a delay, `ddp` repeats a step as soon as the shares change.
        looks_ahead = self._worker.step_hooks.look_ahead is not None and isinstance(self._worker, TaskWorker)
        if looks_ahead and not self._task.local_data:
            self._state.share = SharePiece(step=assignment.step, start=assignment.start, stop=assignment.stop)
        if not self._select_samples() and not self._lost.has_any:
            if self._sharing.writes_in_each_pass and isinstance(self._worker, TaskWorker):
                self._audit.move_state(assignment.step)
            self._node.count(Work(seconds=0.0))
            return StepInput(step=assignment.step, batches=None, is_member=True)
        return replace(super().get_work(), train=self._train)

    @property
    def _is_audit_step(self) -> bool:
        return self._audit_report is not None and self._audit_report[0] == self._assignment.step

    def _begin_audit(self, record: JobRecord) -> AuditReport:
        node = self._node
        step = self._assignment.step
        audit = self._audit
        self._expect_pause()  # the reports follow a complete step
        plan: Any = None
        tensors: dict[str, Tensor] = {}
        if audit.takes_part and node.is_main:
            with node.busy(), audit.at_shared_weights():
                plan, tensors = audit.plan(record, step)
        plan, tensors = node.begin_audit(plan, tensors) or (None, {})
        if not audit.takes_part:
            return AuditReport()
        try:
            with node.busy(), audit.at_shared_weights():
                return audit.check(record, step, plan, tensors)
        except Exception as error:
            if not self._can_stop_alone:
                raise
            if node.is_main:  # training reports it, unless only this batch has caused it
                logger.info("The audit of step %d has failed on the main node: %r", step + 1, error)
            else:
                self.fail(error)
            return AuditReport()

    def _expect_pause(self) -> None:
        if (look_ahead := self._worker.step_hooks.look_ahead) is not None:
            look_ahead.expect_pause()

    def _follow_main_node(self, spec: JobSpec) -> None:
        """A restarted main node may have another length, and evaluate at other steps."""
        settings = JobSettings.of(spec)
        assert spec.steps is not None, "a task has a length"
        self._reporter.set_schedule(spec.steps, settings.evaluate_every, settings.evaluate_last_step)
        completed = self._assignment.step + 1
        is_saved = settings.checkpoint_every > 0 and completed % settings.checkpoint_every == 0
        # Only the main node saves, but all must take the same updates. No later step could make up for the last one.
        if is_saved or completed == spec.steps:
            self._expect_pause()

    def _weigh_local_data(self, record: JobRecord) -> None:
        """A share is a whole number of samples, but local data must count exactly by its size."""
        local_samples = self._job_batches.local_samples
        if local_samples is None:
            return
        if self._assignment.fraction > 0:
            total = sum(member.local_samples or 0 for member in record.members)
            self._state.step_weight = local_samples / total / self._assignment.fraction
        elif self._node.id in record.reports:  # otherwise it has joined in the middle of a round
            raise ConfigurationError(
                "{} is too small for the workers of all nodes, so this node's local data would not be trained on\n"
                "  start the job with a larger batch",
                Option("batch", record.spec.batch),
            )

    def _select_samples(self) -> bool:
        """Point the loader and the worker at this worker's part of the step. Return whether it has any samples."""
        assignment = self._assignment
        share = self._split(assignment.step, range(assignment.start, assignment.stop), is_whole=assignment.is_whole)
        self._worker.microbatch_sizes = share.microbatch_sizes

        def planned_positions(step: int) -> range:
            record = self._record.at_step(step)
            return self._split(step, record.share(self._node.id, step), is_whole=record.are_shares_whole).positions

        self._job_batches.select(assignment.step, share.positions, planned_positions)
        self._has_own_samples = bool(share.positions)
        return self._has_own_samples

    def _add_lost_samples(self, batches: Batches) -> Batches:
        """Give the worker what the job has lost in earlier steps, and return where it takes its own batch from."""
        if not self._lost.has_any or not isinstance(self._worker, TaskWorker):
            return batches
        unit = self._microbatch if is_coupled(self._sharing) else None
        with self._node.busy():
            lost = self._lost.take(lambda count: self._splitter.microbatch_sizes(count, unit))
        if not self._has_own_samples:  # without a weight of its own, the exchange would ignore them
            batches = OneBatch(lost[0])
            self._worker.microbatch_sizes = [lost.pop(0).num_samples]
        self._worker.added_microbatches = lost
        return batches

    def _split(self, step: int, positions: range, *, is_whole: bool) -> WorkerShare:
        """A node divides even whole micro-batches as it likes, unless that changes the loss or the batch statistics."""
        splitter = self._splitter
        sharing = self._sharing
        unit = None
        if positions and is_coupled(sharing):
            unit = self._microbatch
            splitter.check_unit(unit, sharing.reason)
        elif sharing.min_part > 1 and 0 < len(positions) < self._batch:
            if is_whole and splitter.can_keep_whole(len(positions), self._microbatch):
                unit = self._microbatch
            elif not is_whole and not self._node.is_main:
                splitter.check_part(sharing.min_part)
        return splitter.split(step, positions, unit)

    def _train(self, batches: Batches) -> StepResult:
        """Run `Worker.step`, with smaller micro-batches for as long as the device runs out of memory."""
        while True:
            self._phase = _Phase.COMPUTING
            try:
                self._test_halved_microbatch()
                with weighting_parts(PartWeighting(cheapest_weighting(self._sharing), self._batch, self._on_loss)):
                    self._result = self._worker.step(self._add_lost_samples(batches))
                self._phase = _Phase.UPDATED
                return self._result
            except torch.OutOfMemoryError:
                if self._phase is not _Phase.COMPUTING or not self._halve_microbatch():
                    raise
            # Outside of the handler, whose traceback keeps the activations allocated.
            self._worker.discard_gradients()
            self._select_samples()

    def _on_loss(self, loss: Tensor) -> None:
        """Ask for a repetition of the tests if the loss has changed since they last ran."""
        record = self._record
        is_watched = self._node.is_main and record.spec.is_audited and len(record.members) > 1
        if not is_watched or record.sharing.division is not Division.PARTS or declared_sharing(self._task) is not None:
            return
        if self._loss_forms.add(loss) and not self._is_audit_step:
            self._node.request_audit()

    def _test_halved_microbatch(self) -> None:
        """A main node that has trained alone, in a single pass, has had no reason to test its loss."""
        if not self._splitter.has_halved or self._sharing != Sharing():
            return
        finding = self._audit.test_split(min(self._splitter.max_size, MIN_TESTED_SAMPLES))
        if is_coupled(finding):
            raise RunError(
                "the batch does not fit in memory, and {}\n  give a smaller {}, or Task(coupled_loss=False)",
                finding.reason,
                Option("micro_batch"),
            )
        self._finding = finding if finding.division is Division.PARTS else BY_SAMPLES

    @property
    def _added_sizes(self) -> list[int]:
        added = self._worker.added_microbatches if isinstance(self._worker, TaskWorker) else ()
        return [batch.num_samples for batch in added]

    def _halve_microbatch(self) -> bool:
        size = max([*(self._worker.microbatch_sizes or [0]), *self._added_sizes])
        keeps_passes = self._sharing.writes_in_each_pass and not self._node.is_main
        if keeps_passes or is_coupled(self._sharing) or not self._splitter.limit_to_half_of(size):
            return False
        logger.warning(
            "Step %d ran out of memory with %d samples at once; continuing with micro-batches of at most %d",
            self._assignment.step + 1,
            size,
            self._splitter.max_size,
        )
        return True

    def _report_gradients(self, computed: ComputedGradients) -> None:
        self._phase = _Phase.UPDATING
        node_samples = self._assignment.stop - self._assignment.start
        work = Work(
            seconds=computed.seconds, node_samples=node_samples, local_position=self._job_batches.local_position
        )
        if self._is_first_of_shard:
            backward = computed.backward
            count = computed.samples if backward.items is None else backward.items
            work = replace(work, samples=computed.samples, loss=backward.worker_loss, loss_count=count)
        job_samples = 0 if self._has_own_samples else computed.samples
        self._node.count(replace(work, job_samples=job_samples, made_up_samples=sum(self._added_sizes)))

    def recover(self, error: Exception) -> StepResult:
        if self._phase is _Phase.UPDATING or not self._can_stop_alone:
            raise error
        self.fail(error)
        if self._phase is _Phase.UPDATED:  # the task's `after_step` has failed
            return self._result
        self._job_batches.unselect()
        if self._ctx.num_workers == 1:
            raise RepeatStep
        # The node's other workers are in this step, so this one follows them until they all notice that it has failed.
        self._worker.discard_gradients()
        self._worker.skip_step()
        return StepResult(None, 0)

    def discard(self) -> None:
        self._worker.discard_step()
        self._moved_state.restore()
        self._lost.discard()
        self._state.share = None
        if self._state.is_void:
            self._state.is_void = False
            self._node.repeat_step()

    def commit(self, work: StepInput) -> None:
        self._lost.commit()
        self._state.share = None
        self._node.end_step()
        if self._audit_report is not None and self._is_audit_step:
            self._node.end_audit(self._audit_report[1])
            self._audit.review(self._record)
        self._audit_report = None
        self._try_look_ahead()
        super().commit(work)

    def _try_look_ahead(self) -> None:
        """Do so beside another node, and again if the optimizer's state has grown, as after float16's first steps."""
        optimizer = self._worker.optimizer_step.optimizer
        may_look_ahead = self._ctx.adapter is not None and isinstance(self._worker, TaskWorker)
        if may_look_ahead and len(self._record.members) > 1 and self._num_tried_states != len(optimizer.state):
            with self._node.busy():
                self._state.can_look_ahead = passes_provisional_step(optimizer, self._worker.model)
            self._num_tried_states = len(optimizer.state)

    def job_metrics(self, metrics: StepMetrics) -> StepMetrics:
        history = self.job_history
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

    # --- checkpoints ---

    def state_dict(self) -> dict[str, Any]:
        elastic = self._node.state_dict()
        return {**super().state_dict(), "elastic": elastic, "job_history": self.job_history.state_dict()}

    def load_state_dict(self, state: dict[str, Any], checkpoint_manager: CheckpointManager) -> None:
        if "elastic" in state:  # after a fixed run, the step gives the data position
            super().load_state_dict(state, checkpoint_manager)
            self.job_history.load_state_dict(state["job_history"])
            self._setup = replace(self._setup, saved=state["elastic"], local_position=self._job_batches.local_position)

    # --- the end ---

    @property
    def job_steps(self) -> int:
        return self._node.step

    @property
    def has_left(self) -> bool:
        return self._node.has_left or (self._error is not None and self._ctx.num_workers == 1)

    def raise_if_failed(self, *, is_saved: bool) -> None:
        step = self._node.step
        if self._error is not None:
            if is_saved:
                logger.warning("Saved the checkpoint of step %d, from which the run can be resumed", step)
            raise self._error
        failure = self._node.failure
        if failure is not None and is_saved:
            raise RunError(
                "the job has stopped, and saved a checkpoint after step {}: {}\n  continue with {}",
                step,
                failure,
                Option("resume", True),
                step=step,
            )
        if failure is not None:
            raise RunError(f"this node has left the job after step {step}: {failure}", step=step)

    def finish(self, finish_strategy: Callable[[], None]) -> bool:
        self._node.finish(finish_strategy, averages_buffers=self._task.local_data)
        has_final_model = self._node.final_step is not None
        if self._node.record is not None:
            self.job_history.add_events(self._node.record)
        if not has_final_model:
            self.raise_if_failed(is_saved=False)
        if not has_final_model and self._node.is_main:
            raise PreemptedError(
                "the job was pre-empted after its last step\n  finish it with {}", Option("resume", True)
            )
        return has_final_model

    def notes(self) -> list[str]:
        notes = [describe_rounds(self._node.rounds_by_num_nodes)]
        record = self._node.record
        if record is None:
            return notes
        if self._node.has_stood_by:
            notes.append("this node was on standby while the others were faster without it")
        if self._splitter.has_halved:
            notes.append(
                f"this node ran out of memory, and continued with micro-batches of {self._splitter.max_size}; "
                "micro_batch sets that size from the start"
            )
        if self._sharing.division is Division.WHOLE:
            notes.append(
                f"{self._sharing.reason}, so nodes got whole micro-batches of {self._microbatch}; "
                "micro_batch sets that size"
            )
        if record.dropped_samples > 0:
            notes.append(f"the job dropped {record.dropped_samples} sample(s) that their nodes did not deliver")
        elif any(event.kind == "failed" for event in self.job_history.events):
            notes.append("the job dropped no samples")
        return notes


def describe_rounds(rounds_by_num_nodes: Mapping[int, int]) -> str:
    """Return how many nodes have trained together, as in "this node took part in 14 exchange(s) among 2 nodes"."""
    parts = []
    for num_nodes, num_rounds in sorted(rounds_by_num_nodes.items(), reverse=True):
        company = "alone" if num_nodes == 1 else f"among {num_nodes} nodes"
        parts.append(f"{num_rounds} exchange(s) {company}")
    return f"this node took part in {', '.join(parts) or 'no exchange'}"
