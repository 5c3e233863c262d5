"""Detects replicas that drift apart between rounds, as on non-IID data. It needs no loss and no communication.

On IID data, a worker's steps differ from the progress of the model by noise, which points elsewhere each time. On its
own kind of data, a worker keeps moving in one direction, and each exchange takes that back. The measure is

    drift = <P a, P b> / (|a| |b|)

Here a and b are the sums of the worker's own steps in two intervals, and P removes the directions in which its weights
have really moved. A gap between the intervals keeps the optimizer's momentum from correlating them.

Simpler measures fail: the jump of the loss at a merge vanishes with streamed fragments, and the distance between
replicas can be lower for a ruined model than for a healthy one.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor
from torch.optim import Optimizer

from geartrain.common.compute_accounting import inspecting, untimed

DRIFT_LIMIT = 0.25
"""On five small models, IID data stayed below 0.18, and non-IID data that raised the loss by a tenth exceeded 0.3."""

_MAX_SAMPLED_TENSORS = 16
_SAMPLED_VALUES = 4096
_MIN_WINDOWS = 3
_MAX_WINDOWS = 5
_MIN_MOMENTUM = 0.9
_MAX_MOMENTUM = 0.999
_WINDOW_PER_MOMENTUM_STEP = 1.6


class DriftMonitor:
    """Follows a few thousand of one worker's weights. It waits for the device once in each window of steps.

    Args:
        period: The steps in which each weight is exchanged once. A window is a multiple of it, of 16 steps or more.

    Attributes:
        drift: The latest value, which is near 0 on IID data and at most 1. None before the end of the third window.
    """

    def __init__(self, parameters: Sequence[Tensor], optimizer: Optimizer, period: int) -> None:
        nonempty = [parameter for parameter in parameters if parameter.numel() and parameter.is_floating_point()]
        matrices = [parameter for parameter in nonempty if parameter.ndim > 1] or nonempty
        self._parameters = matrices[:: max(1, math.ceil(len(matrices) / _MAX_SAMPLED_TENSORS))]
        # An odd stride does not keep to a few columns of a matrix whose width is a power of two.
        self._stride = sum(parameter.numel() for parameter in self._parameters) // _SAMPLED_VALUES | 1
        min_window = round(_WINDOW_PER_MOMENTUM_STEP / (1 - _momentum(optimizer)))  # it must outlast the momentum
        self._window_steps = period * math.ceil(min_window / period)
        self.reset()

    def reset(self) -> None:
        """Forget all steps, because the weights were replaced."""
        self.drift: float | None = None
        self._num_steps = 0
        self._start: Tensor | None = None  # the weights at the start of the window
        self._correction: Tensor | None = None  # what the exchanges have added since then
        self._updates: deque[Tensor] = deque(maxlen=_MAX_WINDOWS)
        self._movements: deque[Tensor] = deque(maxlen=_MAX_WINDOWS)

    @contextmanager
    def exchanging(self) -> Iterator[None]:
        """Wrap whatever changes the weights besides the optimizer."""
        if self._start is None:
            yield
            return
        with inspecting():
            before = self._sample()
        yield
        if self._correction is not None:  # the block may have called `reset`
            with inspecting():
                self._correction += self._sample() - before

    def end_step(self) -> None:
        """Call after each step and its exchange."""
        is_window_end = self._num_steps % self._window_steps == 0
        self._num_steps += 1
        if not is_window_end or not self._parameters:
            return
        with untimed():
            weights = self._sample()
            if self._start is not None and self._correction is not None:
                movement, correction = torch.stack([weights - self._start, self._correction]).cpu()
                self._movements.append(movement)
                self._updates.append(movement - correction)
            self._start = weights
            self._correction = torch.zeros_like(weights)
            if len(self._updates) >= _MIN_WINDOWS:
                self.drift = _persistent_fraction(torch.stack(list(self._updates)), torch.stack(list(self._movements)))

    def _sample(self) -> Tensor:
        device = self._parameters[0].device
        parts = [parameter.detach().reshape(-1)[:: self._stride].to(device) for parameter in self._parameters]
        return torch.cat(parts).float()


def _momentum(optimizer: Optimizer) -> float:
    highest = _MIN_MOMENTUM
    for group in optimizer.param_groups:
        momentum = group["betas"][0] if group.get("betas") else group.get("momentum")
        if isinstance(momentum, float):
            highest = max(highest, momentum)
    return min(highest, _MAX_MOMENTUM)


def _persistent_fraction(updates: Tensor, movements: Tensor) -> float | None:
    """Return the drift, or None if the worker has not trained. Both tensors have the shape (windows, values)."""
    gap = len(updates) // 2
    sums = torch.stack([updates[:gap].sum(0), updates[gap + 1 :].sum(0)]).double()
    scale = float(sums.norm(dim=1).prod())
    if not 0 < scale < math.inf or not movements.isfinite().all():
        return None
    basis = torch.linalg.qr(movements.double().T).Q
    earlier, later = sums - sums @ basis @ basis.T
    products = earlier * later
    # Less two standard errors, because a few weights can agree by chance.
    return float(products.sum() - 2 * products.norm()) / scale
