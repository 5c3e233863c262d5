"""Redistributes gradient residuals over a different number of workers, preserving their sum."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor


class LazyWorkerStates(Sequence[dict[str, Any]]):
    """The saved states of `count` workers, each read from disk by `read(rank)` on access."""

    def __init__(self, count: int, read: Callable[[int], dict[str, Any]]) -> None:
        self._ranks = range(count)
        self._read = read

    def __len__(self) -> int:
        return len(self._ranks)

    def __getitem__(self, rank: Any) -> Any:
        return self._read(self._ranks[rank])


def reshard_exchange_state(states: Sequence[dict[str, Any]], rank: int, num_workers: int) -> dict[str, Any]:
    """Return a `TaskWorker` state for `rank` after a change of world size, with gradient residuals redistributed.

    Args:
        states: Saved states of all workers in rank order; see `BucketExchange.state_dict`.
    """
    state = dict(states[0])
    if not state["hooks"]:  # a single worker exchanges nothing
        return state
    exchange_states = [saved["hooks"] for saved in states]
    local_state = None  # a new worker has none
    if rank < len(exchange_states):
        local_state = exchange_states[rank].get("local")
    residuals = reshard_residuals([saved["residuals"] for saved in exchange_states], rank, num_workers)
    state["hooks"] = {**state["hooks"], "residuals": residuals, "local": local_state}
    return state


def reshard_residuals(states: Sequence[Any], rank: int, num_workers: int) -> Any:
    """Return the gradient residuals that worker `rank` inherits after resizing to `num_workers`.

    Old worker `i` passes its residuals to worker `i % num_workers`, which preserves the sum over all workers. A worker
    that inherits nothing starts from zeros.

    Args:
        states: Each old worker's residuals: nested dicts and lists of tensors and numbers, all of the same structure.
    """
    inherited = [states[old_rank] for old_rank in range(rank, len(states), num_workers)]
    if not inherited:
        return _sum_nested([states[0]], factor=0)  # zeros of the same structure
    return _sum_nested(inherited)


def _sum_nested(states: Sequence[Any], factor: int = 1) -> Any:
    first = states[0]
    if isinstance(first, dict):
        sums = {}
        for key in first:
            sums[key] = _sum_nested([state[key] for state in states], factor)
        return sums
    if isinstance(first, list | tuple):
        return [_sum_nested(parts, factor) for parts in zip(*states, strict=True)]
    if isinstance(first, Tensor):
        return torch.stack(list(states)).sum(0) * factor
    return sum(states) * factor
