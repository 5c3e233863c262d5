"""One worker's losses, and the check that training has not diverged."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass
from typing import Any

from geartrain.checkpoint.manager import CheckpointManager
from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import NonFiniteLossError
from geartrain.core.context import Context
from geartrain.core.deferred_read import DeferredRead
from geartrain.core.gradients.backward import first_element
from geartrain.core.strategy import (
    Strategy,
)
from geartrain.core.worker import StepResult, Worker
from geartrain.trainer.loop.reporting import StepReporter


@dataclass(frozen=True)
class _UncheckedStep:
    """A step whose loss the host has not looked at. `flag` is not finite if another worker's loss was not."""

    step: int
    loss: DeferredRead | float | None
    flag: DeferredRead | float


class LossHistory:
    """Records each step's loss. On a GPU it can be checked a step later, so that the host need not wait for it.

    Attributes:
        losses, samples, nonfinite_step: See `WorkerResult`.
    """

    def __init__(
        self,
        ctx: Context,
        strategy: Strategy,
        worker: Worker,
        reporter: StepReporter,
        checkpoint_manager: CheckpointManager | None,
    ) -> None:
        self._ctx = ctx
        self._strategy = strategy
        self._worker = worker
        self._reporter = reporter
        self._checkpoint_manager = checkpoint_manager
        self._nonfinite_flag_param = worker.nonfinite_flag_param
        self._unchecked_steps: deque[_UncheckedStep] = deque()
        self.losses: list[float | None] = []
        self.samples = 0
        self.nonfinite_step: int | None = None

    def add(self, step: int, result: StepResult) -> None:
        """Queue the result of `step` for `check`."""
        self.samples += result.samples
        loss = result.deferred_loss or result.loss
        self._unchecked_steps.append(_UncheckedStep(step, loss, self._read_nonfinite_flag()))

    def _read_nonfinite_flag(self) -> DeferredRead | float:
        if self._ctx.uses_meta_tensors or self._ctx.node_role.rejects_nonfinite_updates:
            return 0.0
        with untimed():
            flag = first_element(self._nonfinite_flag_param.detach())
            return DeferredRead(flag) if self._worker.defers_reads and flag.is_cuda else flag.item()

    def check(self, leave: int = 0) -> bool:
        """Record the losses of all steps but the last `leave`, and return whether those of all workers were finite.

        Raises:
            NonFiniteLossError: If this worker's was not. The others learn of that from their weights.
        """
        rank = self._ctx.rank
        while len(self._unchecked_steps) > leave and self.nonfinite_step is None:
            unchecked = self._unchecked_steps.popleft()
            loss = None if unchecked.loss is None else float(unchecked.loss)
            self.losses.append(loss)
            if loss is not None and not math.isfinite(loss):
                if self._worker.defers_reads:
                    self._worker.apply_pending_updates()  # the others may still need its part of the exchange
                advice = self._checkpoint_manager.rescue_advice() if self._checkpoint_manager else ""
                raise NonFiniteLossError(
                    f"the loss of worker {rank} became {loss} in step {unchecked.step} ({self._strategy}).\n"
                    f"  lower the learning rate, check the samples of that step, or try another seed{advice}",
                    rank=rank,
                    step=unchecked.step,
                )
            if not math.isfinite(float(unchecked.flag)):
                self.nonfinite_step = unchecked.step
                self._reporter.abandon()
        return self.nonfinite_step is None

    def state_dict(self) -> dict[str, Any]:
        return {"losses": self.losses, "samples": self.samples}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.losses = [None if loss is None else float(loss) for loss in state["losses"]]
        self.samples = int(state["samples"])
