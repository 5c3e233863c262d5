"""A task's part of the audits of an elastic job; see `elastic/audits.py`.

A task can be asked for any batch. So all nodes compute one small extra pass, which fits the smallest of them, and the
main node's real step stays as it would be alone.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Protocol, runtime_checkable

import torch
from torch import Tensor

from geartrain.common.compute_accounting import untimed
from geartrain.common.job_record import JobRecord
from geartrain.common.sharing import AuditReport, Division, Sharing, StepSummary
from geartrain.core.elastic import ElasticNode
from geartrain.core.gradients.buckets import trainable_parameters
from geartrain.core.task.batch import Batch
from geartrain.core.task.definition import Task, data_sources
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

logger = logging.getLogger(__name__)

_MAX_COMPARED_ROWS = 256


@runtime_checkable
class _KeepsSharedModel(Protocol):
    """The hooks of local steps, under which each replica has its own weights."""

    def shared_parameters(self) -> Iterator[tuple[Tensor, Tensor]]: ...


class TaskAudit:
    """The extra passes of one worker's replica.

    Args:
        seed: That of the data order.
    """

    def __init__(self, task: Task, worker: TaskWorker, node: ElasticNode, seed: int) -> None:
        self._task = task
        self._worker = worker
        self._node = node
        self._seed = seed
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
        batch = self._load(tested_batch_size(self._worker.model, limit), 0)
        self._split_test.note(self._summarize(batch, 0))

    def test_split(self, limit: int) -> Sharing:
        """Run the whole split test at the current weights, with at most `limit` samples at once."""
        steps = self._trials.steps(tested_batch_size(self._worker.model, limit))
        with self._worker.extra_passes():
            return self._trials.run(self._split_test.first_test(steps), watches_state=False)

    def plan(self, record: JobRecord, step: int) -> tuple[Any, dict[str, Tensor], AuditReport]:
        """Return the main node's arguments of `ElasticNode.begin_audit`, and its report. This never raises."""
        assert record.spec.batch is not None, "a task has a batch size"
        limits = [record.spec.loader_batch, *(member.max_microbatch for member in record.members)]
        limit = min(limit or record.spec.batch for limit in limits)
        self._size = int(min(tested_batch_size(self._worker.model, limit), limit, self._max_size))
        sizes = [self._size, min(record.spec.batch, _MAX_COMPARED_ROWS)]  # the second batch is only compared
        try:
            self._set_epoch(record, step)
            first, second = ([self._load(each, step) for each in sizes] for _ in range(2))
            plan, tensors = plan_audit(_data(first), _data(second), trainable_parameters(self._worker.model))
            computed = {path: tensor.clone() for path, tensor in tensors.items() if path.startswith("[0]")}
            return {**plan, "sizes": sizes}, computed, AuditReport(summary=self._summarize(first[0], step))
        except Exception as error:  # training reports it, unless only this batch has caused it
            logger.info("The audit of step %d has failed on the main node: %r", step + 1, error)
            return None, {}, AuditReport()

    def review(self, record: JobRecord) -> None:
        """Call after `end_audit`. If that has proved nothing, a node may lack memory, so the next pass is smaller."""
        reports = [report.audit for report in record.reports.values() if report.audit is not None]
        if any(report.summary is None and report.fault is None for report in reports):
            self._max_size = max(self._size // 4, min_microbatch_size(self._worker.model))
        elif all(member.is_verified for member in record.members):
            self._max_size = math.inf

    def check(self, record: JobRecord, step: int, plan: Any, tensors: Mapping[str, Tensor]) -> AuditReport:
        """Return another node's report on the main node's `plan`."""
        self._set_epoch(record, step)
        batches = [self._load(size, step) for size in plan["sizes"]]
        if fault := batch_fault(plan, _data(batches)):
            return AuditReport(fault=fault)
        if not has_main_weights(plan, trainable_parameters(self._worker.model)):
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
            and batches[0].num_samples > 1
            and record.sharing.division is Division.PARTS
            and declared_sharing(self._task) is None
        ):
            finding = self._repeat_split_test(batches[0].num_samples, step)
        return AuditReport(summary=summary, usual_norm=test.usual_norm, usual_loss=test.usual_loss, finding=finding)

    def _repeat_split_test(self, size: int, step: int) -> Sharing | None:
        try:
            with fork_rng(step), self._worker.extra_passes():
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
        try:
            with self._worker.extra_passes():
                summary = self._trials.compute(lambda: batch, Conditions.PORTABLE, seed=step).summary
        except torch.OutOfMemoryError:
            return None
        has_overflowed = summary is not None and summary.has_16_bits and not math.isfinite(summary.norm)
        return None if has_overflowed else summary


def _data(batches: list[Batch]) -> list[Any]:
    return [batch.data for batch in batches]
