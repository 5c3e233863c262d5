"""What it costs to copy parts of parameters into flat tensors and out of them, as `fully_shard` does it.

On shapes all ranks make the same copies again and again. Each is looked at once, and charged from then on.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any

import torch
import torch.distributed.fsdp  # which defines `torch.ops.fsdp`
from torch import Tensor

from geartrain.common.torch_compat import DispatchMode
from geartrain.perf.capture.accounting import OpCostSequence, uncharged
from geartrain.perf.capture.op_cost import ZERO_COST, estimate_op_cost
from geartrain.perf.compute.compute import OpCost

Sizes = tuple[int, ...]


@lru_cache(maxsize=4096)
def into_gather(sizes: Sizes, size: int, kept: torch.dtype, travels: torch.dtype) -> OpCostSequence:
    """A worker's parts of a unit, of so many elements each, cast if they travel in another type, and put into the
    tensor that gathers those of `size` workers.
    """

    def run() -> None:
        numel = sum(sizes)
        parts = [_empty(count, dtype=kept) for count in sizes]
        if travels != kept:
            parts = [_empty(numel, dtype=kept).to(travels)]
        whole = _empty(size * numel, dtype=travels)
        torch.ops.fsdp.all_gather_copy_in(parts, whole, [part.numel() for part in parts], numel, 0)

    return _seen(run)


@lru_cache(maxsize=4096)
def out_of_gather(sizes: Sizes, size: int, dtype: torch.dtype) -> OpCostSequence:
    """Whole parameters, out of what was gathered."""

    def run() -> None:
        whole, out = _empty(size, sum(sizes), dtype=dtype), [_empty(size, count, dtype=dtype) for count in sizes]
        torch.ops.fsdp.split_with_sizes_copy(whole, list(sizes), dim=1, out=out)

    return _seen(run)


@lru_cache(maxsize=4096)
def into_sum(shapes: tuple[Sizes, ...], numel: int, size: int, dtype: torch.dtype) -> OpCostSequence:
    """Gradients of these shapes, into the tensor of which each of `size` workers gets `numel` elements."""

    def run() -> None:
        gradients, whole = [_empty(*shape, dtype=dtype) for shape in shapes], _empty(size, numel, dtype=dtype)
        torch.ops.fsdp.chunk_cat(gradients, dim=0, num_chunks=size, out=whole)

    return _seen(run)


def _empty(*shape: int, dtype: torch.dtype) -> Tensor:
    return torch.empty(shape, dtype=dtype, device="meta")


def _seen(run: Callable[[], None]) -> OpCostSequence:
    with uncharged(), torch.no_grad(), _CopyOpRecorder() as operations:
        run()
    return OpCostSequence(tuple(operations.op_costs))


class _CopyOpRecorder(DispatchMode):
    """Takes down the work of what runs inside."""

    def __init__(self) -> None:
        super().__init__()
        self.works = list[OpCost]()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        work = estimate_op_cost(func, args, kwargs, result)
        if work is not ZERO_COST:
            self.works.append(work)
        return result
