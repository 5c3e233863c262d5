"""A task's part of the audits of an elastic job; see `elastic/audits.py`.

A task can be asked for any batch. So all nodes compute one small extra pass, which fits the smallest of them, and the
main node's real step stays as it would be alone. The workers of a sharded model run that pass together, all on the same
rows, and each follows the plan of the main node's worker that has the same shard.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from typing import Any, Protocol, TypeVar, runtime_checkable

import torch
from torch import Tensor, nn

from geartrain.common.compute_accounting import untimed
from geartrain.common.job_record import JobRecord
from geartrain.common.sharing import AuditReport, Division, Sharing, StepSummary
from geartrain.core.context import Context
from geartrain.core.elastic import ElasticNode
from geartrain.core.gradients.buckets import trainable_parameters
from geartrain.core.sync.sharded_replicas import LocalShardStepHooks
from geartrain.core.task.batch import Batch
from geartrain.core.task.definition import Task, data_sources
from geartrain.core.task.loss import weighting_parts
from geartrain.core.task.loss_group import loss_group
from geartrain.core.task.own_generators import find_generators, fork_generators
from geartrain.core.task.rng import fork_rng
from geartrain.core.task.sharing import declared_sharing, failed_test, tested_batch_size
from geartrain.core.task.splitting import min_microbatch_size
from geartrain.core.task.trials import TaskTrials
from geartrain.core.task.verification.audit import batch_fault, has_main_weights, plan_audit
from geartrain.core.task.verification.fields import replace_fields
from geartrain.core.task.verification.rehearsal import Conditions
from geartrain.core.task.verification.split import SplitTest, Trial
from geartrain.core.task_worker import TaskWorker
from geartrain.core.training_step import HookedWorker
from geartrain.trainer.loop.sharded_passes import ShardedPasses

logger = logging.getLogger(__name__)

_MAX_COMPARED_ROWS = 256

_T = TypeVar("_T")


@runtime_checkable
class _KeepsSharedModel(Protocol):
    """The hooks of local steps, under which each replica has its own weights."""

    def shared_parameters(self) -> Iterator[tuple[Tensor, Tensor]]: ...


class TaskAudit:
    """The extra passes of one worker.

    Attributes:
        takes_part: Whether this worker runs the audit's passes. With whole replicas, only a node's first does.
    """

    def __init__(self, task: Task, worker: HookedWorker, node: ElasticNode, ctx: Context) -> None:
        self._task = task
        self._worker = worker
        self._node = node
        self._seed = ctx.seed
        self._shards = None if isinstance(worker, TaskWorker) else ShardedPasses(worker, ctx)
        self.takes_part = ctx.rank == 0 or self._shards is not None
        self._trials = TaskTrials(task, worker.model)
        self._split_test = SplitTest()
        self._size = 1  # of the main node's last pass
        self._max_size = math.inf
        self._has_been_audited = False

    def branch_generators(self, salt: int) -> None:
        """Give the task's own generators other numbers than on other workers, unless they order the data."""
        source = data_sources(self._task).get("train_data")
        orders_data = source is not None and (source.is_stream or hasattr(source.dataset, "set_epoch"))
        in_common = [each.generator for each in find_generators([source] if orders_data else [])]
        for generator in find_generators([self._worker.model, self._task], without=in_common):
            generator.branch(salt)

    def note_initial_gradient(self, limit: int) -> None:
        """Call before the node gets the job's weights. Their gradient may have shrunk to rounding errors."""
        batch = self._load(self._pass_size(limit), 0)
        self._split_test.note(self._summarize(batch, 0))

    def move_state(self, step: int) -> None:
        """In a step without a share, run a forward pass for what it writes into the model."""
        batch = self._load(self._pass_size(2), step)
        with untimed(), fork_rng(step), loss_group(None), weighting_parts(None):
            self._task.compute_loss(self._worker.model, batch.to(self._parameters[0].device))

    def test_split(self, limit: int) -> Sharing:
        """Run the whole split test at the current weights, with at most `limit` samples at once."""
        steps = self._trials.steps(tested_batch_size(self._worker.model, limit))
        with self._extra_passes():
            return self._trials.run(self._split_test.first_test(steps), watches_state=False)

    def plan(self, record: JobRecord, step: int) -> tuple[Any, dict[str, Tensor]]:
        """Return the main node's arguments of `ElasticNode.begin_audit`. This never raises."""
        assert record.spec.batch is not None, "a task has a batch size"
        limits = [record.spec.loader_batch, *(member.max_microbatch for member in record.members)]
        limit = min(limit or record.spec.batch for limit in limits)
        self._size = int(min(self._pass_size(limit), self._max_size))
        sizes = [self._size, min(record.spec.batch, _MAX_COMPARED_ROWS)]  # the second batch is only compared
        try:
            self._set_epoch(record, step)
            first, second = ([self._load(each, step) for each in sizes] for _ in range(2))
            plan, tensors = plan_audit(_data(first), _data(second), self._parameters)
            computed = {path: tensor.clone() for path, tensor in tensors.items() if path.startswith("[0]")}
            return {**plan, "sizes": sizes}, computed
        except Exception as error:  # training reports it, unless only this batch has caused it
            logger.info("The audit of step %d has failed on the main node: %r", step + 1, error)
            return None, {}

    def review(self, record: JobRecord) -> None:
        """Call after `end_audit`. If that has proved nothing, a node may lack memory, so the next pass is smaller."""
        if self._shards is not None:  # it does not survive a lack of memory
            return
        reports = [report.audit for report in record.reports.values() if report.audit is not None]
        if any(report.summary is None and report.fault is None for report in reports):
            self._max_size = max(self._size // 4, min_microbatch_size(self._worker.model))
        elif all(member.is_verified for member in record.members):
            self._max_size = math.inf

    def check(self, record: JobRecord, step: int, plan: Any, tensors: Mapping[str, Tensor]) -> AuditReport:
        """Return this node's report on the main node's `plan`. All nodes compute it at the same time."""
        if any(self._of_all_shards(plan is None)):
            return AuditReport()
        self._set_epoch(record, step)
        batches = [self._load(size, step) for size in plan["sizes"]]
        if fault := next(filter(None, self._of_all_shards(batch_fault(plan, _data(batches)))), None):
            return AuditReport(fault=fault)
        if not all(self._of_all_shards(has_main_weights(plan, self._parameters))):
            return AuditReport()
        [data] = replace_fields([batches[0].data], tensors)
        summary = self._summarize(replace(batches[0], data=data), step)
        test = self._split_test
        test.note(summary)
        finding = None
        member = record.members[1]
        is_tester = member.id == self._node.id and self._has_been_audited  # a new node has just run its first test
        self._has_been_audited = True
        if (
            is_tester
            and self._shards is None
            and batches[0].num_samples > 1
            and record.sharing.division is Division.PARTS
            and declared_sharing(self._task) is None
        ):
            finding = self._repeat_split_test(batches[0].num_samples, step)
        return AuditReport(summary=summary, usual_norm=test.usual_norm, usual_loss=test.usual_loss, finding=finding)

    def _repeat_split_test(self, size: int, step: int) -> Sharing | None:
        try:
            with fork_rng(step), self._extra_passes():
                trial = Trial(batches=next(self._trials.steps(size, step)))
                whole = self._trials.compute(lambda: self._trials.collate(trial.batches[0]), trial.conditions)
                return self._trials.run(self._split_test.divide(trial, whole))
        except torch.OutOfMemoryError:
            return None
        except Exception as error:
            return failed_test(error)

    @contextmanager
    def at_shared_weights(self) -> Iterator[None]:
        """Give the model weights that all nodes have. Use it around `plan` and `check`."""
        hooks = self._worker.step_hooks
        if isinstance(hooks, LocalShardStepHooks):
            hooks = hooks.on_current_shards()
        own = []
        if isinstance(hooks, _KeepsSharedModel) and not hooks.has_equal_replicas:
            for parameter, shared in hooks.shared_parameters():
                own.append((parameter, parameter.detach().to("cpu", copy=True)))
                parameter.data.copy_(shared)
        try:
            yield
        finally:
            for parameter, values in own:
                parameter.data.copy_(values)

    @property
    def _parameters(self) -> list[nn.Parameter]:
        return trainable_parameters(self._worker.model) if self._shards is None else self._shards.parameters

    def _of_all_shards(self, value: _T) -> list[_T]:
        return [value] if self._shards is None else self._shards.gather(value)

    def _extra_passes(self) -> AbstractContextManager[None]:
        assert isinstance(self._worker, TaskWorker), "only a whole replica runs passes by itself"
        return self._worker.extra_passes()

    def _pass_size(self, limit: int) -> int:
        """Return the rows of an extra step whose micro-batches have at most `limit`."""
        return min(tested_batch_size(self._worker.model, limit), limit) * (self._worker.fixed_num_microbatches or 1)

    def _set_epoch(self, record: JobRecord, step: int) -> None:
        """A node that has just joined, or that loads in other processes, has its dataset in an earlier epoch."""
        source = data_sources(self._task).get("train_data")
        if source is not None and record.spec.steps_per_epoch:
            source.set_epoch(int(step // record.spec.steps_per_epoch), self._seed)

    def _load(self, size: int, step: int) -> Batch:
        with untimed(), fork_rng(step), fork_generators(self._trials.generators, step):
            [samples] = next(self._trials.steps(size, step))
            return self._trials.collate(samples)

    def _summarize(self, batch: Batch, step: int) -> StepSummary | None:
        if self._shards is not None:
            summary = self._shards.summarize(batch, step, self._trials.generators)
        else:
            try:
                with self._extra_passes():
                    summary = self._trials.compute(lambda: batch, Conditions.PORTABLE, seed=step).summary
            except torch.OutOfMemoryError:
                return None
        has_overflowed = summary is not None and summary.has_16_bits and not math.isfinite(summary.norm)
        return None if has_overflowed else summary


def _data(batches: list[Batch]) -> list[Any]:
    return [batch.data for batch in batches]
