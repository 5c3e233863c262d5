"""The periodic evaluations of an elastic job, which its nodes divide among them."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence

from torch import nn

from geartrain.common.job_record import Member
from geartrain.common.torch_compat.rank_view import GroupView
from geartrain.core.context import Context
from geartrain.core.task.definition import (
    BatchMetrics,
    average_batch_metrics,
    evaluate_selected_batches,
    evaluates_by_batches,
)
from geartrain.core.task.evaluation import isolated_evaluation
from geartrain.core.training_step import HookedWorker
from geartrain.core.worker import Worker
from geartrain.trainer.loop.evaluator import Evaluator
from geartrain.trainer.loop.loop_clock import LoopClock
from geartrain.trainer.loop.plateau import PlateauSchedule
from geartrain.trainer.loop.reporting import StepReporter
from geartrain.trainer.loop.run_model import RunModel
from geartrain.trainer.loop.settings import EvaluationSettings, TrainingSettings

_GOLDEN_RATIO = 0.6180339887498949
"""Its multiples cover [0, 1) evenly for any number of batches, which is not known for a stream."""


class JobEvaluator(Evaluator):
    """Divides the evaluation batches among the nodes in proportion to their shares, and combines the results.

    With local data, every node evaluates all of its own. Metrics that are not means over batches are computed by the
    main node. No weights are sent. If the replicas differ, the nodes evaluate the strategy's shared model, and if that
    is outdated, as in the middle of a period, the main node evaluates its own replica.
    """

    def __init__(
        self,
        training: TrainingSettings,
        settings: EvaluationSettings,
        ctx: Context,
        worker: Worker,
        run_model: RunModel,
        reporter: StepReporter,
        clock: LoopClock,
        plateau: PlateauSchedule | None,
        fail: Callable[[Exception], None],
    ) -> None:
        super().__init__(training, settings, ctx, worker, run_model, reporter, clock, plateau)
        assert ctx.elastic is not None, "the context has joined a job"
        self._node = ctx.elastic
        self._fail = fail
        self._task = training.task

    @property
    def _members(self) -> Sequence[Member]:
        assert self._node.record is not None, "this node has taken a step"
        return self._node.record.members

    def _evaluate(self, step: int) -> None:
        worker = self._worker
        worker.pause()
        worker.apply_pending_updates()
        assert isinstance(worker, HookedWorker), "only those can join"
        if not self._run_model.use_job_buffers(self._node):
            return
        metrics = self._evaluate_together(has_same_model=self._agree_on_weights(worker))
        if metrics is not None:
            self._monitor.record_evaluation(step, None, self._clock.evaluation_time(), metrics)
            self._step_plateau_schedule(step, metrics)

    def _agree_on_weights(self, worker: HookedWorker) -> bool:
        """Choose the weights to evaluate without sending any, and return whether all nodes have the same."""
        hooks = worker.step_hooks
        has_own_average = bool(worker.averaged_weights or worker.eval_mode_weights())
        if hooks.has_equal_replicas and (hooks.steps_per_round == 1 or not has_own_average):
            return True
        if has_own_average or len(self._members) == 1:
            return False
        return self._run_model.use_shared_weights(hooks.load_shared_weights)

    def _evaluate_together(self, *, has_same_model: bool) -> dict[str, float] | None:
        """Return the job's metrics, or None if this node has dropped out."""
        while True:
            members = self._members
            part: BatchMetrics = {}
            with self._node.busy():
                self._run_model.prepare_evaluation()
                if self._ctx.rank == 0:
                    # Other workers may be sending their shards until this block ends, so it must contain no round.
                    with self._run_model.evaluation_model() as model:
                        try:
                            part = self._evaluate_part(model, members, has_same_model)
                        except Exception as error:  # the loop raises it, after it has saved this step
                            self._fail(error)
            division = [[member.id, member.start, member.stop] for member in members]
            # As text, because a metric may be NaN, and their order matters.
            answers = self._node.all_gather({"division": division, "part": json.dumps(part)})
            if answers is None:
                return None
            if [answer["division"] for answer in answers] == [division] * len(members):
                return average_batch_metrics([json.loads(answer["part"]) for answer in answers])
            # A node was lost with its batches, so the others divide them again.

    def _evaluate_part(self, model: nn.Module, members: Sequence[Member], has_same_model: bool) -> BatchMetrics:
        own = next((member for member in members if member.id == self._node.id), None)
        if own is None:
            return {}
        is_local = self._task.local_data
        if not (has_same_model or is_local or self._node.is_main):
            return {}
        if not (evaluates_by_batches(self._task) and self._worker.holds_whole_model):
            if not is_local and not self._node.is_main:
                return {}
            return {name: (value, own.local_samples or 1) for name, value in self._compute_metrics(model).items()}

        shares = [member.stop - member.start for member in members]
        index = members.index(own)
        start = sum(shares[:index])

        def is_selected(batch_index: int) -> bool:
            position = (batch_index * _GOLDEN_RATIO % 1) * sum(shares)
            return is_local or not has_same_model or start <= position < start + shares[index]

        with isolated_evaluation(model), GroupView().applied():
            batches = evaluate_selected_batches(self._task, model, is_selected)
        part = {}
        for name, mean in average_batch_metrics(batches).items():
            count = sum(batch[name][1] for batch in batches if name in batch)
            part[name] = (mean, count)
        return part
