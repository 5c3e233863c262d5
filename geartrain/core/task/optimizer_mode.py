"""Optimizers with `train()` and `eval()`, such as the schedule-free ones (Defazio et al., arXiv 2405.15682).

They compute gradients at one set of weights, and `eval()` replaces those with the set that should be evaluated. Here
they stay in training mode, and `eval()` is applied to copies. So training does not depend on when it is evaluated.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from geartrain.common.compute_accounting import untimed


def has_eval_mode(optimizer: object) -> bool:
    """Return whether `optimizer` has the methods `train` and `eval`."""
    return callable(getattr(optimizer, "train", None)) and callable(getattr(optimizer, "eval", None))


def enter_train_mode(optimizer: Any) -> None:
    """Call `optimizer.train()` if it has an evaluation mode, in which it may have been created."""
    if has_eval_mode(optimizer):
        optimizer.train()


@torch.no_grad()
def eval_mode_weights(optimizer: Any) -> dict[Tensor, Tensor]:
    """Return the values that `optimizer.eval()` would give to its parameters, which keep theirs bit for bit."""
    if not has_eval_mode(optimizer):
        return {}
    originals = {}
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            if parameter.requires_grad or optimizer.state.get(parameter):
                originals[parameter] = parameter.data
    with untimed():
        try:
            for parameter, original in originals.items():
                parameter.data = original.clone()
            optimizer.eval()
            weights = {parameter: parameter.data.clone() for parameter in originals}
            optimizer.train()
        finally:
            for parameter, original in originals.items():
                parameter.data = original
    return weights
