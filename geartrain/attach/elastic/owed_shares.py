"""The main node computes the shares that were lost in steps which the job has already left; see `lost_shares.py`.

    a commit         lists a lost piece of a recent step, whose global batch this node has kept
    the next step    begins with a void iteration on that piece, which leaves its gradients here
    its backward     adds them to this worker's own, so that they reach the job's mean with their original weight

So no pass is larger than usual, and the other nodes need not know.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, TypeVar

import torch
from torch import Tensor

from geartrain.attach.data.work_split import BatchShare
from geartrain.attach.dispatcher import LoopObserver
from geartrain.attach.elastic.void_iteration import VoidIteration
from geartrain.attach.progress import PastShare, Progress, StepWork
from geartrain.common.job_record import JobRecord
from geartrain.core.elastic import ElasticNode, Work
from geartrain.core.gradients.buckets import trainable_parameters

logger = logging.getLogger(__name__)

_KEPT_STEPS = 2  # with look-ahead, a step is committed during the next one

_Item = TypeVar("_Item")


@dataclass(frozen=True)
class _Computed:
    """A lost share whose gradients this worker has, and the samples that it has counted in them."""

    lost: PastShare
    num_samples: int


class OwedShares(LoopObserver):
    """Each worker of the main node has one."""

    def __init__(self, node: ElasticNode, progress: Progress) -> None:
        self._node = node
        self._progress = progress
        self._recent: dict[int, PastShare] = {}  # whole steps, by their number
        self._owed: list[PastShare] = []
        self._computed: list[_Computed] = []
        self._gradients: dict[Tensor, Tensor] = {}  # of those, times their weights in the job's loss
        self._sent: dict[int, list[PastShare]] = {}  # by the step that has carried them, until its commit

    @property
    def has_any(self) -> bool:
        """Whether some lost shares have yet to be computed."""
        return bool(self._owed)

    @property
    def is_settled(self) -> bool:
        """Whether all lost shares have been committed."""
        return not (self._owed or self._computed or self._sent)

    def remember(self, step: PastShare) -> None:
        """Keep the open step, whose share is the whole batch, until it has been committed."""
        self._recent = {
            number: each for number, each in self._recent.items() if 0 < step.number - number <= _KEPT_STEPS
        }
        self._recent[step.number] = step

    def on_commit(self, record: JobRecord) -> None:
        """Take over what the commit lacks."""
        own = record.main_report.share
        if own is None:
            return
        sent = self._sent.pop(own.step, [])
        if record.is_repeated or any(piece.start <= own.start < piece.stop for piece in record.lost):
            self._owed += sent
        for piece in record.lost:
            step = self._recent[piece.step]
            size = len(piece.positions)
            if (limit := self._progress.plan.max_share) is not None and not step.share.is_whole:
                size = limit * step.share.num_workers
            for start in piece.positions[::size]:
                share = replace(step.share, start=start, stop=min(start + size, piece.stop))
                self._owed.append(replace(step, share=share))

    def compute(self, load: Callable[[PastShare], tuple[StepWork, _Item]]) -> Iterator[_Item]:
        """Yield the item of each lost share, for which the caller runs the loop's body."""
        while self._owed:
            lost = self._owed.pop(0)
            work, item = load(lost)
            yield from self._run_iteration(_Computed(lost, work.num_samples), work, item)

    def _run_iteration(self, share: _Computed, work: StepWork, item: _Item) -> Iterator[_Item]:
        """If the script leaves its loop before it has run all passes, the share stays owed for the next one."""
        weight = sum(microbatch.weight for microbatch in work.microbatches)
        factor = weight / self._progress.dispatcher.scaling.loop_scale()
        gradients: dict[Tensor, Tensor] = {}
        num_passes = Counter[Tensor]()
        has_returned = False

        @torch.no_grad()
        def keep(parameter: Tensor) -> None:
            """Take each gradient away as soon as it exists, before the loop can clip it."""
            assert parameter.grad is not None, "backward has just reached it"
            num_passes[parameter] += 1
            if weight:
                _accumulate(gradients, parameter, parameter.grad * factor)
            parameter.grad.zero_()

        hooks = [each.register_post_accumulate_grad_hook(keep) for each in trainable_parameters(self._progress.model)]

        def end() -> bool:
            for hook in hooks:
                hook.remove()
            if has_returned or max(num_passes.values(), default=0) >= len(work.microbatches):
                self._computed.append(share)
                while gradients:
                    _accumulate(self._gradients, *gradients.popitem())
            else:
                self._owed.insert(0, share.lost)
            return False

        iteration = VoidIteration(self._progress, end)
        try:
            yield item
            has_returned = True
        finally:
            iteration.settle()

    @torch.no_grad()
    def before_gradients(self) -> None:
        step = self._progress.open_step
        if not self._computed or step is None:
            return
        own_weight = sum(microbatch.weight for microbatch in step.work.microbatches)
        if own_weight == 0 and self._gradients:  # the exchange would ignore them
            return
        while self._gradients:
            parameter, gradient = self._gradients.popitem()
            gradient.mul_(self._progress.dispatcher.scaling.loop_scale() / own_weight)
            parameter.grad = gradient if parameter.grad is None else parameter.grad.add_(gradient)
        self._node.count(Work(made_up_samples=sum(each.num_samples for each in self._computed)))
        self._sent[step.number] = [each.lost for each in self._computed]
        self._computed = []

    # --- state, and the end ---

    def _unsent(self) -> list[PastShare]:
        open_step = self._sent.get(self._progress.step, [])  # a job that resumes computes it again
        return [*self._owed, *(each.lost for each in self._computed), *open_step]

    def state_list(self) -> list[dict[str, Any]]:
        """Return what a checkpoint needs. It has the indices of samples, but never the samples of a stream."""
        return [asdict(lost) for lost in self._unsent() if _are_indices(lost.batches)]

    def load_state_list(self, state: Sequence[dict[str, Any]]) -> None:
        """Restore the result of `state_list`, perhaps on another number of workers."""
        ctx = self._progress.workers.ctx
        workers = {"worker": ctx.rank, "num_workers": ctx.num_workers}
        self._owed = [
            PastShare(number=each["number"], share=BatchShare(**each["share"] | workers), batches=each["batches"])
            for each in state
        ]

    def report_rest(self) -> None:
        """Call when the loop has ended. A script that leaves it by itself may have left no step for the last ones."""
        count = sum(lost.share.stop - lost.share.start for lost in self._unsent())
        if count and self._progress.workers.ctx.rank == 0:
            logger.warning("The loop has ended before it could make up for %d samples of another node", count)


def _accumulate(gradients: dict[Tensor, Tensor], parameter: Tensor, gradient: Tensor) -> None:
    gradients[parameter] = gradients[parameter].add_(gradient) if parameter in gradients else gradient


def _are_indices(batches: Sequence[Sequence[Any]]) -> bool:
    return all(type(sample) is int for batch in batches for sample in batch)
