"""The exponential moving average of the weights, for `Task(ema_decay=...)`.

The average is element-wise, so each worker keeps that of its own shards or pipeline stage, without communication.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.checkpoint.health import is_running_statistic
from geartrain.common.errors import StrategyError
from geartrain.core.context import Context
from geartrain.core.model.local_shards import local_tensor
from geartrain.core.strategy import Strategy
from geartrain.core.task.definition import Task
from geartrain.core.worker import Worker


class MovingAverage:
    """Maintains `Worker.averaged_weights`: the trained parameters and the running statistics of normalization layers.

    Like PyTorch's `AveragedModel`, it starts from the weights after the first step. Without a decay it does nothing.

    Raises:
        StrategyError: If the worker assembles the model for evaluation in a way of its own.
    """

    def __init__(self, ctx: Context, strategy: Strategy, task: Task, worker: Worker) -> None:
        self._ctx = ctx
        self._task = task
        self._worker = worker
        self._decay = task.ema_decay
        self._weights: dict[str, Tensor] = {}
        self._model: nn.Module | None = None
        if self._decay is None:
            return
        if not (worker.holds_whole_model or worker.evaluates_averaged_weights):
            raise StrategyError(f"{strategy.name} cannot evaluate a moving average; leave out ema_decay, or use ddp")
        worker.averaged_weights = self._weights

    def update(self) -> None:
        """Move the average toward the current weights. Call on all workers after each step."""
        if self._decay is None:
            return
        self._worker.apply_pending_updates()
        model = self._worker.model
        skipped = {name for name, p in model.named_parameters(remove_duplicate=False) if not p.requires_grad}
        skipped.update(
            name for name, _ in model.named_buffers(remove_duplicate=False) if not is_running_statistic(name)
        )
        for name, value in self._worker.model_state_dict().items():
            if name in self._weights:
                average = local_tensor(self._weights[name])
                average.lerp_(local_tensor(value).to(average), 1 - self._decay)
            elif name not in skipped and isinstance(value, Tensor) and not name.endswith("_extra_state"):
                # 16 bits would round the small updates away.
                self._weights[name] = value.detach().to(torch.promote_types(value.dtype, torch.float32), copy=True)

    def evaluation_model(self) -> AbstractContextManager[nn.Module]:
        """Like `Worker.evaluation_model`, with the averaged weights."""
        if not self._weights or self._worker.evaluates_averaged_weights:
            return self._worker.evaluation_model()
        # A second module, because a strategy may be reading or writing the weights of the first in the background.
        if self._model is None:
            self._model = self._task.build_model(self._ctx.seed)
        self._model.load_state_dict(self._worker.averaged_state_dict(), assign=True)
        return nullcontext(self._model.to(self._ctx.device))

    def warnings(self, steps: int) -> list[str]:
        """Return a warning if the average is still mostly its initial value after `steps` steps."""
        if self._decay is None or self._decay**steps < 0.5:
            return []
        return [
            f"with ema_decay={self._decay}, the weights of the first step make up {self._decay ** (steps - 1):.0%} of "
            "the final model; lower the decay, or train longer"
        ]

    def state_dict(self) -> dict[str, Any]:
        """Return the entries to add to the worker's state: the weights that whoever loads the model should get."""
        weights = self._weights or self._worker.eval_mode_weights()
        return {"ema": weights} if weights else {}

    def load(self, weights: Mapping[str, Tensor]) -> None:
        """Continue from a saved average."""
        if self._decay is not None:
            current = self._worker.model_state_dict()
            self._weights.update({name: value.to(current[name].device) for name, value in weights.items()})
