"""What workers have left over, handed on to another number of workers: nothing is lost, and nothing counts twice."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor


def handed_on(states: Sequence[dict[str, Any]], rank: int, num_workers: int) -> dict[str, Any]:
    """The state of a worker that trains a task with an exchange of gradients, for another number of workers.

    Args:
        states: of all workers, in rank order; see `BucketExchange.state_dict`.
    """
    state = dict(states[0])
    if exchange := state["attachment"]:
        theirs = [one["attachment"] for one in states]
        own = theirs[rank].get("own") if rank < len(theirs) else None
        left = leftovers([one["left"] for one in theirs], rank, num_workers)
        state["attachment"] = {**exchange, "left": left, "own": own}
    return state


def leftovers(states: Sequence[Any], rank: int, num_workers: int) -> Any:
    """What worker `rank` of `num_workers` takes over of sums that each worker keeps for itself.

    Old worker i hands its own to worker i modulo the new number, so the sum over all workers stays what it was; a
    worker for whom none is left begins with zeros.

    Args:
        states: nested dicts and lists of tensors and numbers, alike on all workers.
    """
    mine = [states[old] for old in range(rank, len(states), num_workers)]
    return _sum(mine) if mine else _sum([states[0]], factor=0)


def _sum(states: Sequence[Any], factor: int = 1) -> Any:
    first = states[0]
    if isinstance(first, dict):
        return {key: _sum([state[key] for state in states], factor) for key in first}
    if isinstance(first, list | tuple):
        return [_sum(parts, factor) for parts in zip(*states, strict=True)]
    return torch.stack(list(states)).sum(0) * factor if isinstance(first, Tensor) else sum(states) * factor
