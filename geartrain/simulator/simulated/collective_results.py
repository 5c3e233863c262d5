"""Computes the results of a collective once all ranks have entered it. Timing is modeled elsewhere.

Tensors are summed in rank order and an average divides the sum, so two ranks match gloo bitwise. With more ranks, gloo
sums in the order of its algorithm and the last bits differ. As in a C++ backend, writes do not bump the tensor's
version counter, so autograd behaves as it does with gloo.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from geartrain.common.torch_compat import CollectiveCall, without_dispatch_modes

_REDUCE_FNS: dict[str, Callable[[Tensor, Tensor], Any]] = {
    "sum": lambda total, x: total.add_(x),
    "avg": lambda total, x: total.add_(x),
    "product": lambda total, x: total.mul_(x),
    "min": lambda total, x: torch.minimum(total, x, out=total),
    "max": lambda total, x: torch.maximum(total, x, out=total),
    "band": lambda total, x: total.bitwise_and_(x),
    "bor": lambda total, x: total.bitwise_or_(x),
    "bxor": lambda total, x: total.bitwise_xor_(x),
}
SUPPORTED_REDUCE_OPS = frozenset(_REDUCE_FNS)
"""Names of the supported reductions, which are the same as gloo's."""


def write_collective_outputs(calls: Sequence[CollectiveCall]) -> None:
    """Write the outputs of one collective. `calls` must be in group-rank order."""
    compute_outputs = _OUTPUT_FN_BY_COLLECTIVE.get(calls[0].kind)
    if compute_outputs is None or all(map(_uses_meta_tensors, calls)):
        return
    with torch.no_grad(), without_dispatch_modes():
        for position in range(len(calls[0].items)):
            for call, sources in zip(calls, compute_outputs(calls, position), strict=True):
                if sources:
                    for output, source in zip(call.items[position].outputs, sources, strict=True):
                        copy_data(output, source)


def _uses_meta_tensors(call: CollectiveCall) -> bool:
    """Return whether a call uses meta tensors. Only first inputs are checked, to avoid quadratic cost."""
    return all(tensor.is_meta for item in call.items for tensor in item.inputs[:1])


def copy_data(target: Tensor, source: Tensor) -> None:
    """Write `source` into `target`, or into the beginning of it where it has more elements."""
    if target.is_meta or source.is_meta or source.numel() == 0:
        return
    if target.is_sparse:  # `data` of a sparse tensor would not share its values
        target.copy_(source)
        return
    target = target.data
    source = source.data
    if source.shape == target.shape:
        target.copy_(source)
    elif source.numel() == target.numel():
        target.copy_(source.reshape(target.shape))
    else:  # a message may be shorter than the buffer that it is received into
        target.view(-1)[: source.numel()].copy_(source.reshape(-1))


def reduce_tensors(tensors: Sequence[Tensor], name: str) -> Tensor:
    """Reduce `tensors` in order with the named reduction, into a new tensor."""
    combine = _REDUCE_FNS[name]
    first = tensors[0]
    if first.is_meta:
        return first
    total = first.data.clone()
    for tensor in tensors[1:]:
        combine(total, tensor.data)
    if name == "avg":
        total.div_(len(tensors), rounding_mode=None if total.is_floating_point() or total.is_complex() else "trunc")
    return total


# Each function below returns every rank's output tensors for one item of a collective. Ranks without outputs get an
# empty tuple.


def _reduce_inputs(calls: Sequence[CollectiveCall], position: int, shard: int = 0) -> Tensor:
    tensors = [call.items[position].inputs[shard] for call in calls]
    return reduce_tensors(tensors, calls[0].op)


def _outputs_for_root_only(
    calls: Sequence[CollectiveCall], rank: int, sources: Sequence[Tensor]
) -> list[Sequence[Tensor]]:
    return [sources if group_rank == rank else () for group_rank in range(len(calls))]


def _all_reduce(calls: Sequence[CollectiveCall], position: int) -> list[Sequence[Tensor]]:
    return [(_reduce_inputs(calls, position),)] * len(calls)


def _broadcast(calls: Sequence[CollectiveCall], position: int) -> list[Sequence[Tensor]]:
    root = calls[0].root
    tensor = calls[root].items[position].inputs[0]
    return [() if group_rank == root else (tensor,) for group_rank in range(len(calls))]


def _reduce(calls: Sequence[CollectiveCall], position: int) -> list[Sequence[Tensor]]:
    return _outputs_for_root_only(calls, calls[0].root, (_reduce_inputs(calls, position),))


def _all_gather(calls: Sequence[CollectiveCall], position: int) -> list[Sequence[Tensor]]:
    return [[call.items[position].inputs[0] for call in calls]] * len(calls)


def _gather(calls: Sequence[CollectiveCall], position: int) -> list[Sequence[Tensor]]:
    return _outputs_for_root_only(calls, calls[0].root, [call.items[position].inputs[0] for call in calls])


def _scatter(calls: Sequence[CollectiveCall], position: int) -> list[Sequence[Tensor]]:
    return [(tensor,) for tensor in calls[calls[0].root].items[position].inputs]


def _reduce_scatter(calls: Sequence[CollectiveCall], position: int) -> list[Sequence[Tensor]]:
    return [(_reduce_inputs(calls, position, shard),) for shard in range(len(calls))]


def _all_to_all(calls: Sequence[CollectiveCall], position: int) -> list[Sequence[Tensor]]:
    return [[call.items[position].inputs[receiver] for call in calls] for receiver in range(len(calls))]


_OUTPUT_FN_BY_COLLECTIVE: dict[str, Callable[[Sequence[CollectiveCall], int], list[Sequence[Tensor]]]] = {
    "all_reduce": _all_reduce,
    "broadcast": _broadcast,
    "reduce": _reduce,
    "all_gather": _all_gather,
    "gather": _gather,
    "scatter": _scatter,
    "reduce_scatter": _reduce_scatter,
    "all_to_all": _all_to_all,
}
