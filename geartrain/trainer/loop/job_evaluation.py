"""One evaluation for all nodes of an elastic job, so that they agree on schedules, the best model and when to stop."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence

from torch import nn

from geartrain.common.job_record import Member
from geartrain.common.torch_compat.rank_view import GroupView
from geartrain.core.elastic import ElasticNode
from geartrain.core.task.definition import (
    BatchMetrics,
    Task,
    average_batch_metrics,
    evaluate_selected_batches,
)
from geartrain.core.task.evaluation import isolated_evaluation
from geartrain.trainer.loop.run_model import RunModel

_GOLDEN_RATIO = 0.6180339887498949
"""Its multiples cover [0, 1) evenly for any number of batches, which is not known for a stream."""


class JobEvaluation:
    """Divides the evaluation batches among the nodes in proportion to their shares, and combines the results.

    With local data, every node evaluates all of its own.

    Args:
        evaluate_whole: Computes the metrics on this node alone.
        is_divisible: Whether those are means over batches. If not, the node with the largest share computes them.
    """

    def __init__(
        self,
        node: ElasticNode,
        task: Task,
        evaluate_whole: Callable[[nn.Module], dict[str, float]],
        *,
        is_divisible: bool,
    ) -> None:
        self._node = node
        self._task = task
        self._evaluate_whole = evaluate_whole
        self._is_divisible = is_divisible

    def run(self, run_model: RunModel, *, is_leader: bool) -> dict[str, float] | None:
        """Return the job's metrics, or None if this node has dropped out. All its workers call this."""
        while True:
            assert self._node.record is not None, "this node has taken a step"
            members = self._node.record.members
            part: BatchMetrics = {}
            run_model.prepare_evaluation()
            if is_leader:
                # Other workers may be sending their shards until this block ends, so it must contain no round.
                with run_model.evaluation_model() as model:
                    part = self._evaluate_part(model, members)
            division = [[member.id, member.start, member.stop] for member in members]
            # As text, because a metric may be NaN, and their order matters.
            answers = self._node.all_gather({"division": division, "part": json.dumps(part)})
            if answers is None:
                return None
            if [answer["division"] for answer in answers] == [division] * len(members):
                return average_batch_metrics([json.loads(answer["part"]) for answer in answers])
            # A node was lost with its batches, so the others divide them again.

    def _evaluate_part(self, model: nn.Module, members: Sequence[Member]) -> BatchMetrics:
        own = next((member for member in members if member.id == self._node.id), None)
        if own is None:
            return {}
        is_local = self._task.local_data
        if not self._is_divisible:
            largest = max(members, key=lambda member: member.stop - member.start)
            if not is_local and own is not largest:
                return {}
            return {name: (value, own.local_samples or 1) for name, value in self._evaluate_whole(model).items()}

        shares = [member.stop - member.start for member in members]
        index = members.index(own)
        start = sum(shares[:index])

        def is_selected(batch_index: int) -> bool:
            position = (batch_index * _GOLDEN_RATIO % 1) * sum(shares)
            return is_local or start <= position < start + shares[index]

        with isolated_evaluation(model), GroupView().applied():
            batches = evaluate_selected_batches(self._task, model, is_selected)
        part = {}
        for name, mean in average_batch_metrics(batches).items():
            count = sum(batch[name][1] for batch in batches if name in batch)
            part[name] = (mean, count)
        return part
