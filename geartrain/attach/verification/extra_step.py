"""An iteration of a user's loop that only a test asks for. The main node's script never sees one."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace

from torch import Tensor
from torch.optim import Optimizer

from geartrain.attach.elastic.void_iteration import VoidIteration
from geartrain.attach.progress import Progress
from geartrain.core.optim.group_options import optimizer_options
from geartrain.core.task.own_generators import script_generators
from geartrain.core.task.verification.rehearsal import Conditions, StepOutcome, WatchedStep


class ExtraStep(VoidIteration):
    """Watches the loop's body from now on, until `settle`.

    Attributes:
        outcome: Set by `settle`.
        values: See `StepOutcome`.
        pass_options: The optimizers' options at each backward pass, as text.
        on_pass: Called before each backward pass.
        on_end: Called before the attached objects get their states back.
    """

    is_extra = True

    def __init__(self, progress: Progress, conditions: Conditions, seed: int) -> None:
        self._dispatcher = progress.dispatcher
        self._ends_with_update = conditions is Conditions.PORTABLE
        self._loss_scale = 1.0
        self._num_items: float | None = None
        self.outcome = StepOutcome(summary=None)
        self.values = defaultdict[str, float](float)
        self.pass_options: list[str] = []
        self.on_pass: Callable[[], None] = lambda: None
        self.on_end: Callable[[], None] = lambda: None
        own = script_generators(progress.model)
        self._watch = WatchedStep(progress.model, self._dispatcher.parameters, conditions, seed=seed, generators=own)
        super().__init__(progress, self._end)

    def on_loss(self, loss: Tensor) -> None:
        self._loss_scale = self._dispatcher.scaling.loop_scale()
        self._watch.recorder.observe(loss)
        self._watch.note_pass()
        self.pass_options.append(repr([optimizer_options(each) for each in self._dispatcher.optimizers]))
        self.on_pass()

    def on_items(self, count: float) -> None:
        self._num_items = count

    def after_update(self, optimizer: Optimizer) -> None:
        # On the main node, any later pass has other weights, like that of a GAN's generator.
        if self._ends_with_update:
            self._watch.recorder.close()

    def settle(self, *, can_repeat: bool = True) -> bool:
        if self._dispatcher.shield is self:
            self.on_end()
        return super().settle(can_repeat=can_repeat)

    def _end(self) -> bool:
        outcome = self._watch.end(loss_scale=self._loss_scale)
        self.outcome = replace(outcome, weight=self._num_items, values=dict(self.values))
        self._dispatcher.backward.scale_gradients(1.0)
        return True  # a loop over `job.steps` that contains the loader's has yet to take its step
