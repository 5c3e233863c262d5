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
    if exchange := state["hooks"]:
        exchange_states = [saved["hooks"] for saved in states]
        rng_state = exchange_states[rank].get("local") if rank < len(exchange_states) else None
        residuals = reshard_residuals([saved["residuals"] for saved in exchange_states], rank, num_workers)
        state["hooks"] = {**exchange, "residuals": residuals, "local": rng_state}
    return state


def reshard_residuals(states: Sequence[Any], rank: int, num_workers: int) -> Any:
    """Return the gradient residuals that worker `rank` inherits after resizing to `num_workers`.

    Old worker `i` passes its residuals to worker `i % num_workers`, which preserves the sum over all workers. A worker
    that inherits nothing starts from zeros.

    Args:
        states: Each old worker's residuals: nested dicts and lists of tensors and numbers, all of the same structure.
    """
    inherited = [states[old_rank] for old_rank in range(rank, len(states), num_workers)]
    return _sum_nested(inherited) if inherited else _sum_nested([states[0]], factor=0)


def _sum_nested(states: Sequence[Any], factor: int = 1) -> Any:
    first = states[0]
    if isinstance(first, dict):
        return {key: _sum_nested([state[key] for state in states], factor) for key in first}
    if isinstance(first, list | tuple):
        return [_sum_nested(parts, factor) for parts in zip(*states, strict=True)]
    return torch.stack(list(states)).sum(0) * factor if isinstance(first, Tensor) else sum(states) * factor
