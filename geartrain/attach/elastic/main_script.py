"""What only the main node's script decides: its settings, the order of each epoch, and whether the training goes on."""

from __future__ import annotations

import base64
import math
import zlib
from dataclasses import astuple, dataclass
from typing import Any

import torch
from torch import Tensor

from geartrain.attach.data.batch_source import order_checksum
from geartrain.attach.progress import Progress
from geartrain.core.elastic import ElasticNode

_EVALUATION_KEY = "evaluation"
_STOP = "stop"


@dataclass(frozen=True)
class LoopEvaluation:
    """When a library evaluates within an epoch, after which it may stop early.

    Attributes:
        interval: In the library's batches, of which a step has `accumulation`, and an epoch `epoch_batches`.
    """

    interval: int
    restarts_each_epoch: bool
    accumulation: int = 1
    epoch_batches: int | None = None

    def is_due(self, step: int, epoch: int, index: int) -> bool:
        """Return whether the library may evaluate at this position, before the update of the next step."""
        count = index * self.accumulation
        if not self.restarts_each_epoch:
            count = step * self.accumulation if self.epoch_batches is None else epoch * self.epoch_batches + count
        return -count % self.interval < self.accumulation


class MainScript:
    """Tells the other nodes of those decisions on the main node, and follows them on the others.

    Attributes:
        settings: This script's own; see `JobSpec`.
        epoch_state: What only the main node's script computes for a new epoch. Its state is a small JSON value.
    """

    def __init__(self, node: ElasticNode, progress: Progress) -> None:
        self._node = node
        self._progress = progress
        self.settings: dict[str, Any] = {}
        self.epoch_state: Any = None

    def share_setting(self, name: str, value: Any) -> None:
        """See `StepProvider`."""
        self.settings[name] = value

    def follow_setting(self, name: str, own: Any) -> Any:
        """See `StepProvider`."""
        if self._node.is_main or self._node.record is None:
            return own
        return self._node.record.spec.settings.get(name, own)

    def set_evaluation(self, evaluation: LoopEvaluation) -> None:
        """Let the nodes meet after each such evaluation."""
        self.share_setting(_EVALUATION_KEY, list(astuple(evaluation)))

    def meet(self, *, is_stopping: bool) -> None:
        """After an epoch or an evaluation, learn whether the main node's script goes on, and in which order.

        A node that went ahead would be in the middle of a round at an early stop, and its local steps would be lost.
        """
        progress = self._progress
        record = self._node.record
        if record is None or progress.step >= (record.spec.steps or math.inf):
            return
        if not (progress.position.is_between_epochs(progress.step) or self._is_after_evaluation()):
            return
        decision = self._decide(is_stopping=is_stopping) if self._node.is_main else None
        progress.dispatcher.apply_last_mean()  # as the main node has for its evaluation
        state = self.epoch_state.state_dict() if self.epoch_state is not None and self._node.is_main else None
        decisions = self._node.all_gather([decision, state])
        if decisions is not None:
            decision, state = decisions[0]
        if self.epoch_state is not None and state is not None:
            self.epoch_state.load_state_dict(state)
        if decision == _STOP:
            progress.stop()
            return
        order = progress.position.order if decision is None else [_decode_generator(text) for text in decision]
        progress.position.settle_order(order, progress.step)

    def _is_after_evaluation(self) -> bool:
        step = self._progress.step
        position = self._progress.position
        evaluation = self.follow_setting(_EVALUATION_KEY, self.settings.get(_EVALUATION_KEY))
        if evaluation is None or step == position.ordered_step:
            return False
        return LoopEvaluation(*evaluation).is_due(step, position.epoch, position.index)

    def _decide(self, *, is_stopping: bool) -> str | list[str] | None:
        """Return `_STOP`, or the order of a new epoch unless the other nodes have guessed it."""
        if is_stopping:
            return _STOP
        position = self._progress.position
        if position.is_between_epochs(self._progress.step):
            order = position.next_order()
            if order_checksum(order) != order_checksum(position.order):
                return [_encode_generator(state) for state in order]
        return None


def _encode_generator(state: Tensor) -> str:
    return base64.b64encode(zlib.compress(state.numpy().tobytes())).decode()


def _decode_generator(text: str) -> Tensor:
    return torch.frombuffer(bytearray(zlib.decompress(base64.b64decode(text))), dtype=torch.uint8)
