"""The boundary between a user's loop and our hooks."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from types import TracebackType
from typing import Any

from torch import Tensor
from torch.optim import Optimizer


class Shield:
    """Each hook runs `with` it, unless it is down. This one lets all errors pass; see `Fallback` for the other.

    Attributes:
        is_down: Whether an error has ended the sharing, so that hooks must leave the loop as it is.
        is_void: Whether they must do so only until `settle`; see `VoidIteration`.
        is_extra: Whether that is for an iteration that only a test has asked for.
    """

    is_down = False
    is_void = False
    is_extra = False

    def __enter__(self) -> None:
        return

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        return None

    def around_passes(self) -> AbstractContextManager[None]:
        """Return the context for forward and backward passes that the caller can repeat if memory runs out."""
        return nullcontext()

    def check(self) -> None:
        """Raise if the job cannot go on with other nodes. It is cheap."""

    def refuse_after_exchange(self, error: Exception) -> None:
        """Raise `error`, or end the sharing for it once the gradients of the running backward pass are final."""
        raise error

    def on_loss(self, loss: Tensor) -> None:
        """Called before each backward pass while it is down."""

    def on_items(self, count: float) -> None:
        """Called in place of `AttachedJob.set_loss_denominator` while the iteration is void."""

    def on_gradient(self) -> None:
        """Called for each gradient while it is down."""

    def before_update(self, optimizer: Optimizer, closure: Callable[[], Any] | None) -> Callable[[], Any] | None:
        """Called right before an optimizer's own `step`. Return the closure for it."""
        return closure

    def after_update(self, optimizer: Optimizer) -> None:
        """Called right after that."""

    def settle(self, *, can_repeat: bool = True) -> bool:
        """Leave the job if an error asks for that, and return whether the open step must be computed from its start.

        Never call it within a forward or a backward pass.
        """
        return False
