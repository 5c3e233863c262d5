"""What the training loop knows of a job whose exchange may change while it runs, as under `auto`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Protocol


@dataclass(frozen=True, kw_only=True)
class StrategyChange:
    """A change of the exchange of an elastic job under `auto`.

    Attributes:
        step: The number of steps that were complete.
        strategy: The strategy from then on.
        effect: Its `Strategy.effect`.
        reason: What was measured, as text for the user.
    """

    step: int
    strategy: str
    effect: str
    reason: str

    def __str__(self) -> str:
        return f"after step {self.step}, {self.reason}; continuing with {self.strategy}"


class CurrentStrategy(Protocol):
    """The members of `Strategy` that checkpoints and workers read after a change. `str` gives its text form."""

    @property
    def name(self) -> str: ...

    @property
    def has_layout_independent_state(self) -> bool: ...


class ExchangeAdapter(Protocol):
    """Replaces the exchange of one worker's step hooks when that is needed. See also `AttachableAdapter`."""

    @property
    def chooser(self) -> str:
        """See `JobSpec.chooser`."""

    @property
    def strategy(self) -> CurrentStrategy:
        """The current strategy. The state of the hooks belongs to it, so a checkpoint names it."""

    @property
    def is_sharding_invariant(self) -> bool:
        """Whether the result of the current strategy is independent of how the model is sharded."""

    @property
    def changes(self) -> Sequence[StrategyChange]:
        """The changes that this worker has seen, including those before it resumed."""

    def adapter_state_dict(self) -> dict[str, Any]:
        """Return what a checkpoint needs besides the state of the hooks."""

    def load_adapter_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `adapter_state_dict`."""
