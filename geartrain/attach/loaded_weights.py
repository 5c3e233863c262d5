"""Tells a strategy when a user's loop has loaded other weights.

A loop can write weights in ways that fire no hook and change no version counter, so we compare a sample of their values
after one step and before the next. Weights that were put back meanwhile, as after evaluating a moving average, are
unchanged.

Clamping, masking or decaying the weights is part of training, and must not reset the strategy. Such an edit is small or
recurs: projecting onto a set that held the weights before a step moves them no further than that step did. So a change
is a load if it is larger than the last step, or rewrites most values, beyond what the previous change did.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence

import torch
from torch import Tensor

from geartrain.common.compute_accounting import untimed
from geartrain.core.hooks import StepHooks
from geartrain.core.model.local_shards import local_tensor

_VALUES_PER_PARAMETER = 1024  # at most
_LOADS_BEFORE_WARNING = 5


class LoadedWeights:
    """Decides when to call `StepHooks.on_weights_loaded`. That waits for the device once per step.

    Attributes:
        has_loaded_state: Whether the loop has restored the strategy's state since the last step.
    """

    def __init__(self, step_hooks: StepHooks, parameters: Sequence[Tensor]) -> None:
        self._step_hooks = step_hooks
        self._parameters = parameters
        self._is_enabled = False
        self._before_step = torch.empty(0)
        self._after_step: Tensor | None = None
        self._num_loads = 0
        self._last_distance = 0.0
        self._last_share = 1.0  # so that the first of recurring edits is not a load
        self.has_loaded_state = False

    def note_loaded_state(self) -> None:
        """Call when the strategy's state is restored, so that the weights that come with it do not reset it."""
        self.has_loaded_state = True

    def notify_strategy(self) -> None:
        """Call the hook if the weights were replaced since the last step. Call before each step, and at the end."""
        # Asked each time, because the hooks may have chosen a strategy meanwhile.
        self._is_enabled = self._step_hooks.needs_load_hook and not self._parameters[0].is_meta
        if self._is_enabled:
            with untimed():
                current = self._sample()
                if not self.has_loaded_state and self._is_load(current):
                    self._step_hooks.on_weights_loaded()
            self._before_step = current
        self.has_loaded_state = False

    def after_step(self) -> None:
        """Remember the weights as the step has left them."""
        if self._is_enabled:
            with untimed():
                self._after_step = self._sample()

    def _is_load(self, current: Tensor) -> bool:
        if self._after_step is None:  # any write may have initialized the weights before the first step
            return True
        update = (self._after_step - self._before_step).nan_to_num(0, 0, 0)
        change = (current - self._after_step).nan_to_num(torch.inf)  # a loop may roll back weights that are NaN
        change = change.masked_fill(current == self._after_step, 0)  # a weight may be infinite on purpose
        rewritten = change.logical_and(update).sum() / update.count_nonzero().clamp(min=1)
        step_size, distance, share = torch.stack([update.norm(), change.norm(), rewritten]).tolist()
        is_load: bool = distance > step_size + 2 * self._last_distance or share > 0.5 + self._last_share
        self._last_distance = distance
        self._last_share = share
        self._num_loads += is_load
        if is_load and self._num_loads == _LOADS_BEFORE_WARNING:
            warnings.warn(
                "the loop keeps replacing its weights between steps, and each time the strategy drops its outer "
                "momentum or delayed update; if that is part of your method, use ddp or local_sgd",
                RuntimeWarning,
                stacklevel=1,
            )
        return is_load

    @torch.no_grad()
    def _sample(self) -> Tensor:
        """Return evenly spaced values of each parameter, as one flat tensor."""
        device = self._parameters[0].device
        parts = []
        for parameter in self._parameters:
            values = local_tensor(parameter).reshape(-1)
            parts.append(values[:: 1 + len(values) // _VALUES_PER_PARAMETER].to(device))
        return torch.cat(parts).real.float()
