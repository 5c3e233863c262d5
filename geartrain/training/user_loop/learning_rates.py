"""Observes a learning-rate schedule that is written in the body of a loop, where no recipe can describe it."""

from __future__ import annotations

from statistics import fmean

from torch.optim import Optimizer

from geartrain.common.job_record import LearningRates

_MAX_STEPS = 16  # the job's record holds the reports of all nodes


class LearningRateLog:
    """The learning rates since the last commit. Of a long round, it keeps evenly spaced steps and the last one.

    Attributes:
        may_differ: See `LearningRates`.
    """

    def __init__(self) -> None:
        self.may_differ = False
        self._rates: dict[int, dict[int, float]] = {}  # by step and optimizer
        self._stride = 1

    def add(self, step: int, index: int, rate: float) -> None:
        """Note the learning rate of the optimizer `index` in a step of the job."""
        if len(self._rates) >= _MAX_STEPS:
            self._stride *= 2  # powers of two, so that nodes with different strides have steps in common
        self._rates = {kept: rates for kept, rates in self._rates.items() if kept % self._stride == 0 or kept == step}
        self._rates.setdefault(step, {})[index] = rate

    def clear(self) -> None:
        """Begin the next round."""
        self._rates = {}
        self._stride = 1

    def report(self) -> LearningRates:
        """Return them for the node's `Report`."""
        values = [(step, index, rate) for step, rates in self._rates.items() for index, rate in rates.items()]
        return LearningRates(values=tuple(values), may_differ=self.may_differ)


def mean_learning_rate(optimizer: Optimizer) -> float:
    """Return the mean over the parameter groups. One without a learning rate counts as 0."""
    return fmean(float(group.get("lr") or 0.0) for group in optimizer.param_groups)
