"""Runs model-parallel ranks as threads of one process, to verify a sharding before any worker starts."""

from __future__ import annotations

import threading  # noqa: TID251 (these threads take no part in a run, and end before it starts)
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, TypeVar

import torch
from torch import Tensor

from geartrain.strategies.model_parallel.layer_sharding.autograd_collectives import ModelParallelGroup

T = TypeVar("T")


def run_ranks_as_threads(size: int, device: torch.device, run: Callable[[ModelParallelGroup], T]) -> list[T]:
    """Return `run(group)` for each of `size` ranks, which start from the caller's RNG state.

    Raises:
        Exception: The error of a failing rank, or `RuntimeError` if the ranks issue different collectives.
    """
    barrier = threading.Barrier(size)
    run_lock = threading.Lock()
    messages = [None] * size
    groups = [_ThreadedModelParallelGroup(rank, barrier, run_lock, messages, device) for rank in range(size)]
    with ThreadPoolExecutor(size) as pool:
        futures = [pool.submit(group.run, run) for group in groups]
    # A failing rank breaks the barrier for the others. Report its error, not theirs.
    for future in futures:
        error = future.exception()
        if error and not isinstance(error, threading.BrokenBarrierError):
            raise error
    return [future.result() for future in futures]


class _ThreadedModelParallelGroup(ModelParallelGroup):
    """Model-parallel group whose ranks are threads. They run one at a time, so each can have its own RNG state."""

    def __init__(
        self, rank: int, barrier: threading.Barrier, run_lock: threading.Lock, messages: list[Any], device: torch.device
    ) -> None:
        super().__init__(rank, barrier.parties)
        self._barrier = barrier
        self._run_lock = run_lock
        self._messages = messages
        self._generators = [torch.default_generator]
        if device.type == "cuda":
            self._generators.append(torch.cuda.default_generators[device.index or 0])
        self._states = [generator.get_state() for generator in self._generators]

    def run(self, run: Callable[[ModelParallelGroup], T]) -> T:
        self._acquire_run_lock()
        try:
            # On a GPU, all ranks would otherwise share one autograd thread and block it in the first collective.
            with torch.autograd.set_multithreading_enabled(False):
                result = run(self)
            self._all_gather_object("exit", None)  # a rank that is still in a collective fails instead of hanging
            return result
        except BaseException:
            self._barrier.abort()
            raise
        finally:
            self._run_lock.release()

    def _acquire_run_lock(self) -> None:
        self._run_lock.acquire()
        for generator, state in zip(self._generators, self._states, strict=True):
            generator.set_state(state)

    @contextmanager
    def _run_lock_released(self) -> Iterator[None]:
        self._states = [generator.get_state() for generator in self._generators]
        self._run_lock.release()
        try:
            yield
        finally:
            self._acquire_run_lock()

    def _all_gather_object(self, collective: object, value: T) -> list[T]:
        with self._run_lock_released():
            self._messages[self.rank] = collective, value
            self._barrier.wait()
            messages = list(self._messages)
            self._barrier.wait()  # no rank may write its next message before all have read this one
        if any(other != collective for other, _ in messages):
            raise RuntimeError("the ranks issue different collectives")
        return [item for _, item in messages]

    def all_reduce(self, tensor: Tensor) -> Tensor:
        return torch.stack(self._all_gather_object(("all_reduce", tensor.shape), tensor.clone())).sum(0)

    def all_gather(self, tensor: Tensor, dim: int) -> Tensor:
        return torch.cat(self._all_gather_object(("all_gather", tensor.shape), tensor.clone()), dim)

    def reduce_scatter(self, tensor: Tensor, dim: int) -> Tensor:
        return self.local_chunk(self.all_reduce(tensor), dim).clone()

    def all_to_all(self, tensor: Tensor, send: list[int], receive: list[int]) -> Tensor:
        sent_by_rank = self._all_gather_object("all_to_all", torch.split(tensor.clone(), send))
        return torch.cat([parts[self.rank] for parts in sent_by_rank])
