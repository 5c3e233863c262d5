"""Observes a learning-rate schedule that is written in the body of a loop, where no recipe can describe it."""

from __future__ import annotations

from collections import Counter, deque
from statistics import fmean

from torch.optim import Optimizer

from geartrain.common.job_record import LearningRates, is_same_learning_rate

_MAX_STEPS = 16  # the job's record holds the reports of all nodes
_MAX_HISTORY = 4096


class LearningRateLog:
    """The learning rates since the last commit. Of a long round, it keeps evenly spaced steps and the last one.

    Attributes:
        max_lag: See `LearningRates`.
    """

    def __init__(self) -> None:
        self.max_lag: int | None = 0
        self._history: dict[tuple[int, int], float] = {}  # by step and optimizer, also of earlier rounds
        self._unchecked = deque[tuple[int, int, float]](maxlen=_MAX_HISTORY)
        self._num_unexplained = Counter[int]()  # in a row, by optimizer
        self._mismatch: str | None = None
        self._rates: dict[int, dict[int, float]] = {}  # by step and optimizer
        self._stride = 1

    def add(self, step: int, index: int, rate: float) -> None:
        """Note the learning rate of the optimizer `index` in a step of the job."""
        if len(self._rates) >= _MAX_STEPS:
            self._stride *= 2  # powers of two, so that nodes with different strides have steps in common
        self._rates = {kept: rates for kept, rates in self._rates.items() if kept % self._stride == 0 or kept == step}
        self._rates.setdefault(step, {})[index] = rate
        self._history[step, index] = rate
        if len(self._history) > _MAX_HISTORY:
            del self._history[next(iter(self._history))]

    def note_skipped_step(self) -> None:
        """Count a step without an update."""
        if self.max_lag is not None:
            self.max_lag += 1

    def restart(self, max_lag: int | None) -> None:
        """Continue from the state of a checkpoint or another node."""
        self.max_lag = max_lag
        self._history.clear()
        self._unchecked.clear()

    def compare_with(self, other: LearningRates, name: str) -> None:
        """Compare the values of the node `name` with the range of this one's nearby steps, once it has taken those."""
        if self.max_lag is None or other.max_lag is None or not self._history:
            return
        lag = max(self.max_lag, other.max_lag)
        last_step, _ = next(reversed(self._history))
        self._unchecked.extend(other.values)
        while self._unchecked and self._unchecked[0][0] + lag <= last_step:
            step, index, rate = self._unchecked.popleft()
            if self._may_be_own(rate, index, range(step - lag, step + lag + 1)):
                self._num_unexplained[index] = 0
                continue
            self._num_unexplained[index] += 1
            if self._num_unexplained[index] > lag:  # a jump between epochs, which does not lag, explains that many
                own = self._history[step, index]
                self._mismatch = f"its learning rate in step {step + 1} was {own:.6g}, but {rate:.6g} on {name}"

    def _may_be_own(self, rate: float, index: int, steps: range) -> bool:
        if any((step, index) not in self._history for step in steps):
            return True
        rates = [self._history[step, index] for step in steps]
        nearest = min(max(rate, min(rates)), max(rates))
        return is_same_learning_rate(rate, nearest)

    def clear(self) -> None:
        """Begin the next round."""
        self._rates = {}
        self._stride = 1

    def report(self) -> LearningRates:
        """Return them for the node's `Report`."""
        values = [(step, index, rate) for step, rates in self._rates.items() for index, rate in rates.items()]
        return LearningRates(values=tuple(values), max_lag=self.max_lag, mismatch=self._mismatch)


def mean_learning_rate(optimizer: Optimizer) -> float:
    """Return the mean over the parameter groups. One without a learning rate counts as 0."""
    return fmean(float(group.get("lr") or 0.0) for group in optimizer.param_groups)
