"""What a collective does to the tensors of its ranks, once all have entered it. No time here.

Sums are taken in rank order, and an average divides the sum, so two ranks give gloo's result bit for bit; above two,
gloo adds in the order of its algorithm and the results differ in the last bits. Data is written without counting a new
version of the tensor, as a backend in C++ does, so autograd sees what it sees with gloo.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from geartrain.common.torch_compat import Call, without_dispatch

_COMBINE: dict[str, Callable[[Tensor, Tensor], Any]] = {
    "sum": lambda total, x: total.add_(x),
    "avg": lambda total, x: total.add_(x),
    "product": lambda total, x: total.mul_(x),
    "min": lambda total, x: torch.minimum(total, x, out=total),
    "max": lambda total, x: torch.maximum(total, x, out=total),
    "band": lambda total, x: total.bitwise_and_(x),
    "bor": lambda total, x: total.bitwise_or_(x),
    "bxor": lambda total, x: total.bitwise_xor_(x),
}
REDUCTIONS = frozenset(_COMBINE)
"""Names of the reductions that can be performed: gloo's."""


def perform(calls: Sequence[Call]) -> None:
    """Move the numbers of one collective; `calls` are in group-rank order."""
    find = _SOURCES.get(calls[0].kind)
    if find is None or all(map(_without_numbers, calls)):
        return
    with torch.no_grad(), without_dispatch():
        for position in range(len(calls[0].items)):
            for call, sources in zip(calls, find(calls, position), strict=True):
                if call.take is not None:
                    call.take(position, sources)
                elif sources:
                    for got, source in zip(call.items[position].gets, sources, strict=True):
                        copy(got, source)


def _without_numbers(call: Call) -> bool:
    """Whether a rank's tensors are shapes alone; those of a thousand ranks would take a million looks."""
    return call.take is None and all(tensor.is_meta for item in call.items for tensor in item.gives[:1])


def copy(target: Tensor, source: Tensor) -> None:
    """Write `source` into `target`, or into the beginning of it where it has more elements."""
    if target.is_meta or source.is_meta or source.numel() == 0:
        return
    if target.is_sparse:  # whose `data` would be another tensor with numbers of its own
        target.copy_(source)
        return
    target, source = target.data, source.data
    if source.shape == target.shape:
        target.copy_(source)
    elif source.numel() == target.numel():
        target.copy_(source.reshape(target.shape))
    else:  # a message may be shorter than the buffer that it is received into
        target.view(-1)[: source.numel()].copy_(source.reshape(-1))


def reduced(tensors: Sequence[Tensor], name: str, *, in_place: bool = False) -> Tensor:
    """The tensors combined in order by the reduction of this name: a new tensor, or the first one, written over."""
    combine = _COMBINE[name]
    first = tensors[0]
    if first.is_meta:
        return first
    in_place = in_place and not first.is_sparse  # whose numbers would lie elsewhere afterwards
    total = first.data if in_place else first.data.clone()
    for tensor in tensors[1:]:
        combine(total, tensor.data)
    if name == "avg":
        total.div_(len(tensors), rounding_mode=None if total.is_floating_point() or total.is_complex() else "trunc")
    return first if in_place else total


# Each of these says, for one item of a collective, what every rank gets into its `gets`; nothing for ranks that get
# nothing.


def _combined(calls: Sequence[Call], position: int, share: int = 0) -> Tensor:
    tensors = [call.items[position].gives[share] for call in calls]
    return reduced(tensors, calls[0].op, in_place=calls[0].take is not None)


def _only(calls: Sequence[Call], rank: int, sources: Sequence[Tensor]) -> list[Sequence[Tensor]]:
    return [sources if group_rank == rank else () for group_rank in range(len(calls))]


def _all_reduce(calls: Sequence[Call], position: int) -> list[Sequence[Tensor]]:
    return [(_combined(calls, position),)] * len(calls)


def _broadcast(calls: Sequence[Call], position: int) -> list[Sequence[Tensor]]:
    root = calls[0].root
    given = calls[root].items[position].gives[0]
    return [() if group_rank == root else (given,) for group_rank in range(len(calls))]


def _reduce(calls: Sequence[Call], position: int) -> list[Sequence[Tensor]]:
    return _only(calls, calls[0].root, (_combined(calls, position),))


def _all_gather(calls: Sequence[Call], position: int) -> list[Sequence[Tensor]]:
    return [[call.items[position].gives[0] for call in calls]] * len(calls)


def _gather(calls: Sequence[Call], position: int) -> list[Sequence[Tensor]]:
    return _only(calls, calls[0].root, [call.items[position].gives[0] for call in calls])


def _scatter(calls: Sequence[Call], position: int) -> list[Sequence[Tensor]]:
    return [(given,) for given in calls[calls[0].root].items[position].gives]


def _reduce_scatter(calls: Sequence[Call], position: int) -> list[Sequence[Tensor]]:
    return [(_combined(calls, position, share),) for share in range(len(calls))]


def _all_to_all(calls: Sequence[Call], position: int) -> list[Sequence[Tensor]]:
    return [[call.items[position].gives[receiver] for call in calls] for receiver in range(len(calls))]


_SOURCES: dict[str, Callable[[Sequence[Call], int], list[Sequence[Tensor]]]] = {
    "all_reduce": _all_reduce,
    "broadcast": _broadcast,
    "reduce": _reduce,
    "all_gather": _all_gather,
    "gather": _gather,
    "scatter": _scatter,
    "reduce_scatter": _reduce_scatter,
    "all_to_all": _all_to_all,
}
