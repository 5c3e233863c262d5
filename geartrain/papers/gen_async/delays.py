"""The update of the authors' experiments, on one process: each worker's gradient has a fixed delay."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import cast

import torch
from torch import Tensor, nn


class DelayedWorkers(nn.Module):
    """Splits each training batch among workers. Worker j uses the weights of `delays[j]` forward passes ago.

    The gradients arrive at the current weights, which evaluation uses too.
    """

    def __init__(self, model: nn.Module, delays: Sequence[int]) -> None:
        super().__init__()
        self.model = model
        self.delays = delays
        self.history: deque[dict[str, Tensor]] = deque(maxlen=max(delays) + 1)

    def forward(self, inputs: Tensor) -> Tensor:
        if not self.training:
            return cast(Tensor, self.model(inputs))
        current = dict(self.model.named_parameters())
        self.history.appendleft({name: weight.detach().clone() for name, weight in current.items()})
        # Adding these zeros to old weights passes their gradients on.
        zeros = {name: weight - weight.detach() for name, weight in current.items()}
        outputs = []
        for delay, share in zip(self.delays, inputs.tensor_split(len(self.delays)), strict=True):
            old = self.history[min(delay, len(self.history) - 1)]
            weights = {name: old[name] + zeros[name] for name in current}
            outputs.append(torch.func.functional_call(self.model, weights, share))
        return torch.cat(outputs)
