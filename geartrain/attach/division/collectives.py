"""Finds out whether a script's own collectives allow a test, in which some workers have other batches than usual."""

from __future__ import annotations

import enum
import inspect
import math
import traceback
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.overrides import TorchFunctionMode

from geartrain.attach.dispatcher import LoopObserver
from geartrain.attach.division.loss_terms import loss_terms
from geartrain.common.torch_compat import tree_leaves
from geartrain.common.torch_compat.autograd_dispatch import next_autograd_sequence_nr


class Communication(enum.IntEnum):
    """What a step does with `torch.distributed`. The largest value of all workers counts."""

    HARMLESS = 0  # such as nothing, or adding up a loss to log it
    GATHERS_SAMPLES = 1  # which needs equally many on all workers
    BEFORE_LOSS = 2  # so the loss may depend on the other workers' batches
    SHARES_DENOMINATOR = 3  # the loss divides by a count of all workers, as DETR's does


class CollectiveWatch(TorchFunctionMode, LoopObserver):
    """Sees the collectives of the calling thread in one step, whose batches have `num_samples`."""

    def __init__(self, num_workers: int, num_samples: int) -> None:
        super().__init__()
        self._num_workers = num_workers
        self._num_samples = num_samples
        self._first_node: int | None = None  # the number of the autograd node that follows the first collective
        self._counts: list[Tensor] = []
        self._has_loss = False
        self.found = Communication.HARMLESS

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if getattr(function, "__module__", None) == dist.all_reduce.__module__ and not _is_ours():
            self._note(function, [value for value in tree_leaves(args) if isinstance(value, Tensor)])
        return function(*args, **kwargs)

    def _note(self, function: Any, tensors: list[Tensor]) -> None:
        if self._first_node is None:
            self._first_node = next_autograd_sequence_nr()
        if function in (dist.all_reduce, dist.reduce, dist.broadcast):
            self._counts += [tensor for tensor in tensors if tensor.numel() == 1]
            return
        # Pickled objects travel as bytes, and may have any length.
        sizes = [len(tensor) for tensor in tensors if tensor.dim() > 0 and tensor.dtype != torch.uint8]
        if sizes and min(sizes) % self._num_samples == 0:
            self.found = max(self.found, Communication.GATHERS_SAMPLES)

    def on_loss(self, loss: Tensor) -> None:
        is_first, self._has_loss = not self._has_loss, True  # a later one may follow the logging of the first
        if not is_first or self._first_node in (None, next_autograd_sequence_nr()):
            return
        shared = [count.item() / divisor for count in self._counts for divisor in (1, self._num_workers)]
        # An equal denominator of a built-in mean would be chance.
        divisors = [term.denominator for term in loss_terms(loss) if term.node.name().startswith("DivBackward")]
        is_shared = any(math.isclose(divisor, count, rel_tol=1e-5) for divisor in divisors for count in shared)
        self.found = Communication.SHARES_DENOMINATOR if is_shared else Communication.BEFORE_LOSS


def _is_ours() -> bool:
    """Whether geartrain has called the running collective. A strategy may do that anywhere in the step."""
    modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(inspect.currentframe()))
    packages = (module.partition(".")[0] for module in modules if module != __name__)
    return next((package for package in packages if package != "torch"), None) == "geartrain"
