"""Gives a user's loop `grad=None` for the parameters that no worker has used, as it would have alone.

Their reduced gradients are negative zeros; see `is_gradient_unused`. So this needs no message, and it reads a gradient
only if this worker has contributed nothing to it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from torch import nn

from geartrain.core.gradients.buckets import is_gradient_unused


def drop_unused_gradients(candidates: Iterable[nn.Parameter], parameters: Sequence[nn.Parameter]) -> None:
    """Set the gradients of those `candidates` that no worker used to None.

    If that holds for all `parameters`, no worker has contributed. They then stay, since a scaler needs a gradient.
    """
    unused = {each for each in candidates if each.grad is not None and is_gradient_unused(each.grad)}
    if any(each.grad is not None and each not in unused for each in parameters):
        for parameter in unused:
            parameter.grad = None
