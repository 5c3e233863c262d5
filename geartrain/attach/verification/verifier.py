"""Tests a user's loop, whose body is a black box that runs when we yield to it. See `core/task/verification/`.

    first test     before another node joins, at its own weights: may a step be divided, and does it keep state?
    audit step     the main node computes its share with portable noise; the others compute the same in an extra step
    a real step    a part counts by its loss's denominator, if the test has found that

The workers of a sharded model already divide each batch, so it has no first test. In its audit step, each of them
follows the main node's worker that has the same shard.

`elastic/audits.py` schedules the audit steps, and judges them.
"""

from __future__ import annotations

import copy
import itertools
import logging
import math
import zlib
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import asdict, dataclass, field, replace
from typing import Any, TypeVar

import torch
from torch import Tensor
from torch.optim import Optimizer

from geartrain.attach.data.work_split import BatchShare, Microbatch
from geartrain.attach.dispatcher import LoopObserver
from geartrain.attach.elastic.late_options import follow_late_options
from geartrain.attach.progress import OpenStep, Progress, StepWork
from geartrain.attach.verification.attached_state import LeftStates
from geartrain.attach.verification.extra_step import ExtraStep
from geartrain.attach.verification.loop_data import LoopData
from geartrain.attach.verification.seeded_data import Batches, collate, load_repeatedly, load_seeded, reading_samples
from geartrain.attach.wrappers.detection import is_sharded
from geartrain.common.sharing import (
    FAILS_ON_ODD_PARTS,
    FAILS_ON_PARTS,
    AuditReport,
    Division,
    Sharing,
    StepSummary,
    Weighting,
)
from geartrain.common.torch_compat.autograd_graph import loss_denominator
from geartrain.core.elastic import ElasticNode
from geartrain.core.model.local_shards import local_tensor
from geartrain.core.splits import shard_range
from geartrain.core.task.own_generators import script_generators
from geartrain.core.task.verification.audit import batch_fault, has_main_weights, plan_audit
from geartrain.core.task.verification.fields import replace_fields
from geartrain.core.task.verification.loss_forms import LossForms
from geartrain.core.task.verification.noise import USUAL_CONSTANT
from geartrain.core.task.verification.rehearsal import CONSTANTS, Conditions, StepOutcome, WatchedStep
from geartrain.core.task.verification.split import (
    NUM_TESTED_BATCHES,
    SplitTest,
    Trial,
    combine_parts,
    first_part_size,
    with_all_passes,
)

logger = logging.getLogger(__name__)

_WEIGHT = "weight "  # begins the name of one among the tensors of a plan
_MIN_TRIAL_SAMPLES = 4
_FIRST_TEST_WORKERS = 3  # each loads two batches ahead, and the test usually needs six
_LIBRARY_BATCHES = 2  # of a trial. A library can take any number, and two show how it combines them

_Item = TypeVar("_Item")
_Test = Generator[Trial, StepOutcome, None]


class _PassesHalved(Exception):
    """Memory has run out in an extra step, so its test proves nothing; see `SmallerPasses`."""


@dataclass
class _Audit:
    """An audit step.

    Attributes:
        share: This worker's when it began.
        plan, tensors: See `ElasticNode.begin_audit`. Without a plan, the main node has postponed the audit.
        watch, loss_scale: The main node's own step, until its first update.
    """

    step: OpenStep
    share: BatchShare
    plan: dict[str, Any] | None = None
    tensors: dict[str, Tensor] | None = None
    watch: WatchedStep | None = None
    loss_scale: float = 1.0
    report: AuditReport = field(default_factory=AuditReport)


class Verifier(LoopObserver):
    """All workers of a node call its methods at the same points.

    Args:
        begin: Introduces the node to the job. Call it as `introduce_node` before the first test, so that a job which
            trains something else refuses the node at once, and one that ends waits for it.
        is_step_plain: Returns whether the open step will have no passes besides those of its share.
    """

    def __init__(
        self, node: ElasticNode, progress: Progress, begin: Callable[[], None], is_step_plain: Callable[[], bool]
    ) -> None:
        self.introduce_node = begin
        self._node = node
        self._progress = progress
        self._dispatcher = progress.dispatcher
        self._is_step_plain = is_step_plain
        self._test = SplitTest()
        self._is_sharded = progress.workers.replica_size > 1
        self.tests_split = progress.plan.dataset is not None and not self._is_sharded
        self.is_first_test_due = not node.is_main and self.tests_split
        self._first_test: tuple[_Test, Trial] | None = None  # it outlasts a `break`
        self._left_outcome: StepOutcome | None = None  # of the trial after which the loop was left
        self._whole: Trial | None = None  # the last trial that was not a part
        self._collated: dict[Trial, list[Any]] = {}
        self._left_states = LeftStates(progress)
        self._first_states: dict[Trial, list[Any]] = {}  # for trials that begin with one of those
        self._displaced: Trial | None = None  # the one that shows what moves between its passes
        self._pass_options: list[list[str]] = []  # of each step of the first test; see `ExtraStep`
        self._extra_step: ExtraStep | None = None
        self._audit: _Audit | None = None
        self._open_trial: Trial | None = None
        self._has_warned = False
        self._loss_forms = LossForms()
        self._counted_step: OpenStep | None = None  # the last one whose items the loop has reported
        self._dispatcher.add_observer(self)

    @property
    def weighting(self) -> Weighting:
        """That of the parts of the open step."""
        return Weighting.SAMPLES if self._node.record is None else self._node.record.sharing.weighting

    @property
    def is_loss_summed(self) -> bool:
        """Whether the split test has found that the parts add up."""
        return self.weighting is Weighting.SUM

    # --- the first test ---

    def run_first_test(self, data: LoopData[_Item]) -> Iterator[_Item]:
        """Yield extra steps, and then give the node their finding."""
        plan = self._progress.plan
        if self._first_test is None:
            test = self._first_trials(data)
            self._first_test = (test, next(test))
        test, trial = self._first_test
        with suppress(StopIteration, _PassesHalved):
            if self._left_outcome is not None:
                trial = test.send(self._left_outcome)
            while True:
                self._first_test = (test, trial)
                self._left_outcome = None
                trial = test.send((yield from self._run_trial(data, trial)))
        self._first_test = None
        self._pass_options = []
        self._collated, self._first_states, self._left_states = {}, {}, LeftStates(self._progress)
        self._open_trial = None
        self.is_first_test_due = self._progress.plan is not plan

    def _first_trials(self, data: LoopData[Any]) -> _Test:
        assert data.source is not None, "otherwise no test is due"
        plan = self._progress.plan
        # A library with smaller batches runs a part in several passes, whose denominators it learns one by one.
        has_one_pass = not plan.is_under_library or (plan.max_microbatch or math.inf) >= (plan.loader_batch or 0)
        job = self._node.wait_for_job()
        self._test = SplitTest(
            divides=not (plan.coupled_loss or job.fails_on_parts),
            reads_denominator=has_one_pass,
            tries_odd_parts=plan.coupled_loss is None and not job.fails_on_odd_parts,
            num_batches=1 if job.is_split_tested else NUM_TESTED_BATCHES,
        )
        rows = map(self._trial_rows, data.source.first_steps())
        with reading_samples(data.source, rows, self._seed, max_workers=_FIRST_TEST_WORKERS) as steps:
            found = yield from self._test.first_test(steps)
        if found.division is not Division.NOTHING and len(self._left_states.states) == 2:
            found = found.narrow((yield from self._compare_left_states()))
        if found.division is not Division.NOTHING:
            found = yield from self._with_moving_state(found)
        if found.division is not Division.NOTHING:
            found = yield from self._with_counted_schedule(found)
        if found.division is Division.PARTS and plan.is_under_library and not job.is_split_tested:
            found = yield from self._with_batch_order(found)
        speed = None
        if found.division is not Division.NOTHING and self._whole is not None:
            warm = Trial(batches=self._whole.batches, conditions=Conditions.PLAIN)
            if found.division is Division.PARTS and min(map(len, warm.batches)) >= 4:
                # `torch.compile` compiles again at a second size, and then for all. The job must not wait for that.
                parts = [batch[: first_part_size(len(batch))] for batch in warm.batches]
                yield Trial(batches=parts, conditions=Conditions.PLAIN, is_part=True)
            if seconds := (yield warm).seconds:
                speed = warm.num_samples * self._progress.workers.ctx.num_workers / seconds
        self._node.set_finding(self._with_declarations(found), speed)

    def _compare_left_states(self) -> Generator[Trial, StepOutcome, Sharing]:
        assert self._whole is not None, "trials have left the states"
        outcomes = []
        for state in self._left_states.states:
            trial = Trial(batches=self._whole.batches)
            self._first_states[trial] = state
            outcomes.append((yield trial))
        if self._test.are_equal(*outcomes):
            return Sharing()
        reason = "each step writes values from its batch into the attached state, on which later losses depend"
        return Sharing(division=Division.NOTHING, reason=reason)

    def _with_moving_state(self, found: Sharing) -> Generator[Trial, StepOutcome, Sharing]:
        assert self._whole is not None, "a trial has had a gradient"
        has_several_passes = len(self._whole.batches) > 1
        if not (self._progress.extra_state or (has_several_passes and self._progress.schedules.schedulers)):
            return found
        self._displaced = Trial(batches=self._whole.batches)
        self._first_states[self._displaced] = self._left_states.displaced()
        yield self._displaced
        found = replace(found, writes_attached_early=self._left_states.is_written_early())
        name = self._left_states.written_between_passes() if has_several_passes else None
        return found if name is None else with_all_passes(found, name)

    def _with_counted_schedule(self, found: Sharing) -> Generator[Trial, StepOutcome, Sharing]:
        """A schedule that counts the loop's batches would fall behind on a main node that gets only some of them."""
        assert self._whole is not None, "a trial has had a gradient"
        batches = self._whole.batches
        may_get_fewer = self._progress.asks_for_step_ends and not self._progress.plan.is_under_library
        has_schedule = len(set(itertools.chain.from_iterable(self._pass_options))) > 1
        if not (may_get_fewer and has_schedule and len(batches) > 1):
            return found
        # After a step with one pass, a schedule that moves at every n-th batch does so within a step too.
        yield Trial(batches=batches[:1])
        yield Trial(batches=batches)
        if all(len(set(options)) <= 1 for options in self._pass_options):
            return found
        return with_all_passes(found, "the optimizer's options", "compute them from the job's step instead")

    def _with_batch_order(self, found: Sharing) -> Generator[Trial, StepOutcome, Sharing]:
        """A library's pass may mix the samples of neighboring batches, but gets only one `batch_idx`."""
        assert self._whole is not None, "a trial has had a gradient"
        batches = self._whole.batches
        if len(batches) == 1 or found.writes_in_each_pass:  # which keeps the batches apart
            return found
        if self._test.are_equal((yield Trial(batches=batches[::-1])), (yield Trial(batches=batches))):
            return found
        return found.narrow(Sharing(division=Division.WHOLE, reason="the loss depends on the position of its batch"))

    def _trial_rows(self, batches: Batches, size: int | None = None) -> Batches:
        plan = self._progress.plan
        limits = [max(2, limit) for limit in (plan.max_microbatch, size) if limit is not None]
        batches = batches[:_LIBRARY_BATCHES] if plan.is_under_library else batches
        return [batch[: min(limits, default=None)] for batch in batches]

    def _run_trial(self, data: LoopData[_Item], trial: Trial) -> Generator[_Item, None, StepOutcome]:
        assert data.source is not None, "trials come from a loader"
        if not trial.is_part:
            self._whole = trial
        assert self._whole is not None, "a whole precedes its parts"
        whole = self._whole.batches
        microbatches = [
            Microbatch(samples=part, weight=len(part) / (len(batch) * len(whole)), num_counted=len(part))
            for part, batch in zip(trial.batches, whole, strict=True)
        ]
        if trial not in self._collated:
            constant = CONSTANTS.get(trial.conditions, USUAL_CONSTANT)
            self._collated[trial] = collate(
                data.source, trial.batches, self._seed, has_constant_noise=True, constant=constant
            )
        share = replace(self._progress.whole_batch(), is_whole=False)
        item = data.item(share, whole, microbatches, copy.deepcopy(self._collated[trial]), is_trial=True)
        self._open_trial = trial
        outcome = yield from self._run_extra_step(item, trial.conditions, self._seed, trial)
        self._open_trial = None
        return outcome

    def _run_extra_step(
        self, item: _Item, conditions: Conditions, seed: int, trial: Trial | None = None
    ) -> Generator[_Item, None, StepOutcome]:
        step = self._extra_step = ExtraStep(self._progress, conditions, seed)
        plan = self._progress.plan
        if trial is not None and trial in self._first_states:
            self._left_states.load(self._first_states[trial])
            if trial is self._displaced:
                step.on_pass = self._left_states.note_pass
        elif self.is_first_test_due and conditions in CONSTANTS:
            step.on_end = self._left_states.note
        try:
            yield item
        finally:
            step.settle()
            if self.is_first_test_due:
                self._pass_options.append(step.pass_options)
        if self._progress.plan is not plan:
            self._extra_step = None
            raise _PassesHalved
        return step.outcome

    def end_extra_step(self) -> None:
        """Call before the job's next step. The script may have left its loop, and kept the iterator."""
        step, self._extra_step = self._extra_step, None
        if step is not None:
            step.settle()
            if step.outcome.summary is not None:  # otherwise it has only looked at the batch, and gets it again
                self._left_outcome = step.outcome

    def _with_declarations(self, found: Sharing) -> Sharing:
        plan = self._progress.plan
        needs_scaling = found.division is Division.WHOLE or found.weighting is Weighting.SUM or found.min_part > 1
        if needs_scaling and is_sharded(self._progress.model):  # over one worker, as for offloading
            return Sharing(division=Division.NOTHING, reason="a sharded model is shared only if its loss is a mean")
        if found.division is Division.NOTHING or plan.coupled_loss:
            return found
        if plan.coupled_loss is False:
            weightings = found.weightings if found.division is Division.PARTS else (Weighting.SAMPLES,)
            return replace(found, division=Division.PARTS, weightings=weightings, min_part=1, reason="")
        if not found.reason and found.division is Division.PARTS:
            return found
        reason = found.reason or FAILS_ON_PARTS.reason
        return replace(found, reason=f"{reason}.\n  {_remedy(found)}")

    def explain(self, error: str) -> str:
        """Return the error with which this node leaves. If a part was its cause, the next start divides no batch."""
        trial = self._open_trial
        if trial is None or not (trial.is_part and self.is_first_test_due):
            return error
        if trial.is_odd:
            self._node.set_finding(FAILS_ON_ODD_PARTS)
            return f"{FAILS_ON_ODD_PARTS.reason}, so its shares will be even ({error})"
        self._node.set_finding(FAILS_ON_PARTS)
        return f"{FAILS_ON_PARTS.reason}, so batches stay whole ({error})"

    @property
    def _seed(self) -> int:
        return self._progress.step

    # --- an audit step ---

    def begin_audit(self, step: OpenStep, work: StepWork, item: _Item, data: LoopData[_Item]) -> _Item:
        """If the open step is an audit step, let the main node send its plan. Return the item for this worker."""
        if not self._node.is_audit_due or (self._audit is not None and self._audit.step is step):
            return item
        self._dispatcher.apply_last_mean()
        audit = self._audit = _Audit(step, step.share)
        is_first_replica = self._progress.workers.ctx.rank == 0 or self._is_sharded
        is_planning = self._node.is_main and is_first_replica and self._on_all_shards(self._can_audit(work))
        if is_planning:
            item = self._try_to_plan(audit, work, item, data)
        audit.plan, audit.tensors = self._node.begin_audit(audit.plan, audit.tensors or {}) or (None, None)
        if is_planning and audit.plan is not None:
            audit.watch = WatchedStep(
                self._progress.model,
                self._dispatcher.parameters,
                Conditions.PORTABLE,
                seed=audit.plan["seed"],
                generators=script_generators(self._progress.model),
                is_extra=False,
                is_paused=lambda: self._dispatcher.is_syncing,
            )
            if self._is_sharded:  # hooks run in their order, and the strategy's may change a gradient
                self._dispatcher.backward.remove()
                self._dispatcher.backward.register()
        self._dispatcher.restart_timer()
        return item

    def _on_all_shards(self, is_true: bool) -> bool:
        """The workers of a sharded model can only run a pass together."""
        return all(self._progress.workers.all_gather(is_true)) if self._is_sharded else is_true

    def _can_audit(self, work: StepWork) -> bool:
        """A library ends an epoch or the training after its last step, even if that is an extra one."""
        progress = self._progress
        is_last = progress.step + 1 == progress.length or (work.ends_epoch and progress.position.index > 0)
        return work.num_samples > 0 and self._is_step_plain() and not is_last

    def _try_to_plan(self, audit: _Audit, work: StepWork, item: _Item, data: LoopData[_Item]) -> _Item:
        """After an error the audit is postponed, and the main node trains on the batch that it has."""
        try:
            planned = data.with_batches(item, self._plan(audit, work, data))
        except Exception as error:  # the script alone would neither load these rows again nor examine them
            if not self._has_warned:
                logger.warning("Other machines cannot help until a batch can be audited. That has raised %r", error)
            self._has_warned = True
            audit.plan = None
        if self._on_all_shards(audit.plan is not None):
            return planned
        audit.plan, audit.tensors = None, None
        return item

    def _plan(self, audit: _Audit, work: StepWork, data: LoopData[Any]) -> list[Any]:
        """Return this worker's batches, loaded as the other nodes will load them."""
        seed = zlib.crc32(torch.get_rng_state().numpy().tobytes() + str(self._progress.step).encode())
        batches = data.batches(work)
        positions = data.split(_positions(batches), audit.share)
        microbatches = _at_positions(batches, positions)
        loads: list[list[Any]] = [[], []]
        if data.source is not None:
            loads = load_repeatedly(data.source, [each.samples for each in microbatches], seed, len(loads))
        plan, audit.tensors = plan_audit(loads[0], loads[1], self._dispatcher.parameters)
        if self._must_send_weights():
            audit.tensors |= {
                f"{_WEIGHT}{index}": local_tensor(each) for index, each in enumerate(self._dispatcher.parameters)
            }
        described = [asdict(replace(each, samples=list(each.samples))) for each in positions]
        audit.plan = plan | {"seed": seed, "share": asdict(audit.share), "microbatches": described}
        return loads[0]

    def _must_send_weights(self) -> bool:
        """With local steps, a new member has the shared model, at which this replica may never be."""
        record = self._node.record
        has_new_member = record is not None and not all(member.is_verified for member in record.members)
        return has_new_member and not self._dispatcher.step_hooks.has_equal_replicas

    @contextmanager
    def _main_weights(self, tensors: dict[str, Tensor]) -> Iterator[None]:
        """Use those that the main node has sent, if any. The strategy does not notice writes through `.data`."""
        parameters = [local_tensor(each) for each in self._dispatcher.parameters if f"{_WEIGHT}0" in tensors]
        own = [parameter.to("cpu", copy=True) for parameter in parameters]
        try:
            for index, parameter in enumerate(parameters):
                parameter.data.copy_(tensors[f"{_WEIGHT}{index}"])
            yield
        finally:
            for parameter, value in zip(parameters, own, strict=True):
                parameter.data.copy_(value)

    def run_audit(self, work: StepWork, data: LoopData[_Item]) -> Iterator[_Item]:
        """After `begin_audit` on another node, yield its extra steps."""
        with suppress(_PassesHalved):  # this node has dropped out
            yield from self._run_audit(work, data)

    def _run_audit(self, work: StepWork, data: LoopData[_Item]) -> Iterator[_Item]:
        audit = self._audit
        if audit is None or audit.plan is None or self._node.is_main:
            return
        plan, audit.plan = audit.plan, None
        with self._reading_for_split_test(plan, work, data) as steps:
            with self._main_weights(audit.tensors or {}):
                report = yield from self._repeat_main_share(plan, audit.tensors or {}, data.batches(work), data)
            samples = next(steps, None) if report.fault is None else None
        if samples is not None:
            report = replace(report, finding=(yield from self._repeat_split_test(data, samples)))
        audit.report = replace(report, usual_norm=self._test.usual_norm, usual_loss=self._test.usual_loss)
        if data.source is None:  # the loop reads its rows from the job, and not from its item
            data.item(audit.share, data.batches(work), list(work.microbatches), [])
        self._dispatcher.restart_timer()

    def _repeat_main_share(
        self, plan: dict[str, Any], tensors: dict[str, Tensor], batches: Batches, data: LoopData[_Item]
    ) -> Generator[_Item, None, AuditReport]:
        seed = plan["seed"]
        share = BatchShare(**plan["share"])
        positions = [Microbatch(**each) for each in plan["microbatches"]]
        last = max(position for each in positions for position in each.samples)
        if not self._on_all_shards(last < sum(map(len, batches))):
            return AuditReport(fault="its loader gives a smaller batch than the main node's")
        microbatches = _at_positions(batches, positions)
        collated = []
        if data.source is not None:
            collated = load_seeded(data.source, [each.samples for each in microbatches], seed)
            fault = batch_fault(plan, collated)
            if not self._on_all_shards(fault is None):
                return AuditReport(fault=fault or "one of its workers gets another batch from the same rows")
        if not self._on_all_shards(has_main_weights(plan, self._dispatcher.parameters)):
            return AuditReport()

        size = max(len(each.samples) for each in microbatches)
        count = math.ceil(size / (self._progress.plan.max_microbatch or size))
        if count == 1:
            item = data.item(share, batches, microbatches, replace_fields(collated, tensors))
            summary = (yield from self._run_extra_step(item, Conditions.PORTABLE, seed)).summary
        else:
            summary = yield from self._compute_in_parts(data, share, batches, microbatches, count, seed)
        self._test.note(summary)
        if summary is None:
            return AuditReport(fault="its loop skips a batch on which the main node trains")
        has_overflow = not math.isfinite(summary.norm) and self._dispatcher.scaling.unscales_gradients
        return AuditReport(summary=None if has_overflow else summary)

    def _compute_in_parts(
        self,
        data: LoopData[_Item],
        share: BatchShare,
        batches: Batches,
        microbatches: Sequence[Microbatch],
        count: int,
        seed: int,
    ) -> Generator[_Item, None, StepSummary | None]:
        """For a node with less memory. It cannot repeat any noise in this way, and is then not verified."""
        outcomes = []
        for index in range(count):
            parts = [_part_of(each, index, count) for each in microbatches]
            loaded = [] if data.source is None else load_seeded(data.source, [each.samples for each in parts], seed)
            item = data.item(share, batches, parts, loaded)
            outcome = yield from self._run_extra_step(item, Conditions.PORTABLE, seed)
            outcomes.append((sum(each.num_counted for each in parts), outcome))
        is_sum = self.is_loss_summed or self._progress.plan.loss_reduction == "sum"
        return combine_parts(outcomes, by_denominator=self.weighting is Weighting.DENOMINATOR, has_summed_loss=is_sum)

    def _repeats_split_test(self) -> bool:
        record = self._node.record
        if record is None or not self.tests_split or self._progress.step == 0:  # the first test had these weights
            return False
        if len(record.members) == 1 or record.members[1].id != self._node.id:
            return False
        may_get_parts = not (record.are_shares_whole and record.members[1].share)
        return may_get_parts and record.sharing.division is Division.PARTS and self._progress.plan.coupled_loss is None

    @property
    def _has_lost_verdict(self) -> bool:
        """Whether this node has had a share and must be verified again, as after a change of the loss."""
        member = None if self._node.record is None else self._node.record.member(self._node.id)
        return member is not None and member.timed_steps > 0 and not member.is_verified

    def _reading_for_split_test(
        self, plan: dict[str, Any], work: StepWork, data: LoopData[Any]
    ) -> AbstractContextManager[Iterator[Batches]]:
        """Give the samples of the open step if this node repeats the split test. The job waits for them."""
        if data.source is None or not self._repeats_split_test() or min(map(len, work.batches)) < 2:
            return nullcontext(iter(()))
        size = max(_MIN_TRIAL_SAMPLES, len(plan["microbatches"][0]["samples"]))
        return reading_samples(data.source, [self._trial_rows(work.batches, size)], self._seed)

    def _repeat_split_test(self, data: LoopData[_Item], samples: Batches) -> Generator[_Item, None, Sharing]:
        whole = Trial(batches=samples)
        divide = self._test.divide_in_several_ways if self._has_lost_verdict else self._test.divide
        test = divide(whole, (yield from self._run_trial(data, whole)))
        try:
            trial = next(test)
            while True:
                trial = test.send((yield from self._run_trial(data, trial)))
        except StopIteration as end:
            return self._with_declarations(end.value)
        finally:
            self._collated = {}

    def end_audit(self) -> None:
        """Call once the node has counted a step."""
        self._end_watch()
        audit, self._audit = self._audit, None
        if audit is not None:
            self._dispatcher.apply_last_mean()
            self._node.end_audit(audit.report)

    def _end_watch(self) -> None:
        audit = self._audit
        if audit is None or audit.watch is None:
            return
        watch, audit.watch = audit.watch, None
        summary = watch.end(loss_scale=audit.loss_scale).summary
        if audit.step.share is audit.share:  # otherwise a node was lost, and the passes were repeated
            audit.report = AuditReport(summary=summary)

    def close(self) -> None:
        """Give the script back its noise."""
        self.end_extra_step()
        self._end_watch()

    # --- the passes of a real step ---

    def note_items(self) -> None:
        """Call when the loop itself reports the items of the open step."""
        self._counted_step = self._progress.open_step

    def on_loss(self, loss: Tensor) -> None:
        if self._audit is not None and self._audit.watch is not None:
            self._audit.loss_scale = self._dispatcher.scaling.loop_scale()
            self._audit.watch.recorder.observe(loss)
        step = self._progress.open_step
        if step is None or not step.work.num_samples or self._is_alone:
            return
        if self._node.is_main and self.tests_split:
            is_new = self._loss_forms.add(loss, min(each.num_counted for each in step.work.microbatches))
            if is_new and self._audit is None:  # whole micro-batches too, since a new term may keep a queue
                self._node.request_audit()
        is_counted_here = self.weighting is Weighting.DENOMINATOR and step is not self._counted_step
        if is_counted_here and not step.work.is_whole and (count := loss_denominator(loss)) is not None:
            self._dispatcher.assign_weight(count / step.share.batch)

    @property
    def _is_alone(self) -> bool:
        record = self._node.record
        return record is None or (len(record.members) == 1 and len(record.main.shards) == 1)

    def for_whole_batch(self, values: dict[str, Any], weight: float) -> dict[str, Any]:
        """Return what a pass with this fraction of its step logs, with each sum over a part scaled to its batch."""
        if isinstance(extra := self._dispatcher.shield, ExtraStep):
            for name, value in values.items():
                extra.values[name] += value.item() if isinstance(value, Tensor) else float(value)
        progress = self._progress
        if self._node.record is None or progress.open_step is None or not weight:
            return values
        fraction = weight * (len(progress.open_step.work.batches) or progress.plan.unit)
        summed = self._node.record.sharing.summed_values
        return {name: value / fraction if name in summed else value for name, value in values.items()}

    def denominator_of(self, value: Any) -> float | None:
        """Return what a logged value of the open step divides by, if the step's parts count by that."""
        step = self._progress.open_step
        is_part = step is not None and not step.work.is_whole and not self._dispatcher.shield.is_void
        if is_part and self.weighting is Weighting.DENOMINATOR and isinstance(value, Tensor) and not self._is_alone:
            with suppress(RuntimeError):  # backward has freed its graph
                return loss_denominator(value)
        return None

    def before_update(self, optimizer: Optimizer) -> None:
        audit = self._audit
        if follow_late_options(self._node, self._dispatcher, optimizer, is_audit=audit is not None) and audit:
            finding = (audit.report.finding or Sharing()).narrow(Sharing(sets_options_late=True))
            audit.report = replace(audit.report, finding=finding)

    def after_update(self, optimizer: Optimizer) -> None:
        if self._audit is None or self._audit.watch is None:
            return
        self._audit.watch.recorder.close()
        if self._audit.watch.can_end:  # the rest of the body may sample from the model, or evaluate it
            self._end_watch()


def _remedy(found: Sharing) -> str:
    if found.division is Division.PARTS:
        return "use larger batches, accumulate gradients, or accept smaller parts with coupled_loss=False"
    return "with gradient accumulation, nodes take whole batches; coupled_loss=False accepts another model"


def _positions(batches: Batches) -> list[range]:
    """The samples of a stream are too large to send, so the plan numbers them."""
    stops = itertools.accumulate(map(len, batches))
    return [range(stop - len(batch), stop) for batch, stop in zip(batches, stops, strict=True)]


def _at_positions(batches: Batches, microbatches: Sequence[Microbatch]) -> list[Microbatch]:
    samples = list(itertools.chain.from_iterable(batches))
    return [replace(each, samples=[samples[position] for position in each.samples]) for each in microbatches]


def _part_of(microbatch: Microbatch, index: int, count: int) -> Microbatch:
    rows = shard_range(len(microbatch.samples), count, index)
    weight = microbatch.weight * len(rows) / len(microbatch.samples)
    samples = microbatch.samples[rows.start : rows.stop] or microbatch.samples[:1]
    return Microbatch(samples=samples, weight=weight, num_counted=len(rows))
