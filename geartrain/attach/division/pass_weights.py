"""Weights the workers' parts of each backward pass by the denominators of their losses, such as their tokens."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

from torch import Tensor

from geartrain.attach.data.work_split import Microbatch
from geartrain.attach.dispatcher import LoopObserver
from geartrain.attach.division.loss_terms import loss_terms, part_factors, scaled, weigh_terms
from geartrain.attach.progress import Progress
from geartrain.core.task.verification.recorder import gradient_accumulator

_MAX_TERMS = 128  # DETR has three for each layer of its decoder


class PassWeights(LoopObserver):
    """Corrects the gradients of one step, which the job weights by samples, until `close`.

    The workers exchange their denominators once in each pass that reaches a trained parameter. So a backward pass
    through another model, which only one of them may run, sends nothing.

    Args:
        exchanges: Whether they do. It must be equal on all workers. In any case, a worker without samples adds zeros,
            even if its gradients are not finite.
        by_terms: Whether each term counts by its own denominator, instead of the whole loss by that of its first.

    Attributes:
        items_per_sample: For this worker's passes, if their losses show that.
    """

    def __init__(
        self, progress: Progress, microbatches: Sequence[Microbatch], *, exchanges: bool, by_terms: bool
    ) -> None:
        self._workers = progress.workers
        self._microbatches = microbatches
        self._exchanges = exchanges
        self._max_terms = _MAX_TERMS if by_terms and exchanges else 1
        self._denominators: list[float] = []
        self._factor: float | None = None  # of the running pass
        self._has_equal_terms = False  # on all workers, in that pass
        self._term_hooks = ExitStack()
        self._num_passes = 0  # since the gradients were last synchronized
        self.items_per_sample: set[float] = set()
        # Unlike a tensor's hook, that of its node follows a `StepRecorder`'s. PyTorch keeps no such node alive.
        self._nodes = {gradient_accumulator(parameter) for parameter in progress.dispatcher.parameters}
        self._handles = [node.register_prehook(self._scale) for node in self._nodes]

    def on_loss(self, loss: Tensor) -> None:
        terms = loss_terms(loss)[: self._max_terms]
        self._denominators = [term.denominator for term in terms]
        if self._max_terms == 1 or not self._reaches_parameter(loss):
            return
        factors = self._next_factors()
        if factors is None or not self._has_equal_terms:
            self._factor = self._whole_factor(factors)
        else:
            self._factor = 1.0
            weigh_terms(terms, factors[: len(terms)], self._term_hooks)

    def _reaches_parameter(self, loss: Tensor) -> bool:
        pending: list[Any] = [loss.grad_fn]
        visited = {None}
        while pending:
            node = pending.pop()
            if node in self._nodes:
                return True
            if node not in visited:
                visited.add(node)
                pending += [child for child, _ in node.next_functions]
        return False

    def _scale(self, gradients: Sequence[Tensor | None]) -> Any:
        if self._factor is None:
            self._factor = self._whole_factor(self._next_factors())
        return None if self._factor == 1 else (scaled(gradients[0], self._factor),)

    @staticmethod
    def _whole_factor(factors: list[float] | None) -> float:
        return 0.0 if factors is None else factors[0]

    def _next_factors(self) -> list[float] | None:
        """Return the factor of each term of the next pass, or None if this worker has no samples in it."""
        microbatch = self._microbatches[self._num_passes % len(self._microbatches)]
        self._num_passes += 1
        samples = microbatch.num_counted
        denominators, self._denominators = self._denominators, []
        if samples and denominators:
            self.items_per_sample.add(denominators[0] / len(microbatch.samples))
        if not self._exchanges:
            return [1.0] if samples else None
        own = [count * samples / len(microbatch.samples) for count in denominators]  # some may be repeated
        # A loop may replace the loss of a part without items by one that has no denominator.
        padded = own + [0.0] * (self._max_terms - len(own))
        rows = self._workers.all_gather_each([samples, len(own) if samples else 0, *padded])
        # If a part lacks a term, nothing tells which one, and only the first can be matched.
        self._has_equal_terms = len({row[1] for row in rows} - {0}) <= 1
        if not samples:
            return None
        return part_factors([row[2:] for row in rows], [row[0] for row in rows], self._workers.ctx.rank)

    def after_gradients(self) -> None:
        self._factor = None
        self._denominators = []
        self._term_hooks.close()

    def before_sync(self) -> None:
        # The others wait for a worker that has left out a pass, as when its part has no labels.
        while self._num_passes < len(self._microbatches):
            self._next_factors()
        self._num_passes = 0

    def close(self) -> None:
        """Leave all further gradients as they are."""
        self._term_hooks.close()
        while self._handles:
            self._handles.pop().remove()
