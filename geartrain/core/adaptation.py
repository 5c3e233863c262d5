"""What the training loop knows of a job whose exchange may change while it runs, as under `auto`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from geartrain.core.context import Context
    from geartrain.core.hooks import StepHooks, TrainingLoop
    from geartrain.core.results.forecast import Forecast
    from geartrain.core.strategy import Strategy


@dataclass(frozen=True, kw_only=True)
class StrategyChange:
    """A decision of `auto` during a run.

    Attributes:
        step: The number of steps that were complete.
        strategy: The strategy from then on. It is the previous one if only nodes were put on standby.
        effect: Its `Strategy.effect`.
        reason: What was measured, as text for the user.
        baseline, quality: The comparison with the best single machine and the expected cost in quality, as text.
    """

    step: int
    strategy: str
    effect: str
    reason: str
    baseline: str = ""
    quality: str = ""

    def __str__(self) -> str:
        return f"after step {self.step}, {self.reason}; continuing with {self.strategy}"


class ExchangeAdapter(Protocol):
    """Creates one worker's step hooks in place of the strategy, and replaces their exchange when that is needed."""

    @property
    def chooser(self) -> str:
        """See `JobSpec.chooser`."""

    @property
    def strategy(self) -> Strategy:
        """The current strategy. The state of the hooks belongs to it, so a checkpoint names it."""

    @property
    def changes(self) -> Sequence[StrategyChange]:
        """The job's changes so far, including those before this worker joined or resumed."""

    @property
    def forecast(self) -> Forecast | None:
        """The latest figures for the current strategy, or None if it has been neither predicted nor timed."""

    def attach(self, ctx: Context, loop: TrainingLoop) -> StepHooks:
        """See `Strategy.attach`. The hooks call `loop.on_hooks_changed` after each change."""

    def adapter_state_dict(self) -> dict[str, Any]:
        """Return what a checkpoint needs besides the state of the hooks."""

    def load_adapter_state_dict(self, state: dict[str, Any] | None, step: int) -> None:
        """Continue after `step` steps. `state` is None if the checkpoint is from a run without an adapter."""


class AdapterFactory(Protocol):
    """Creates a worker's adapter. It must be picklable."""

    def __call__(self, ctx: Context) -> ExchangeAdapter: ...
