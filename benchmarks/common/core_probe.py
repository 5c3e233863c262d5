"""Follows the speed of some cores. A virtual one can lose half of it while another guest uses its hardware."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Sequence
from statistics import harmonic_mean

import numpy as np

_INTERVAL_SECONDS = 0.1
_SIZE = 48  # small enough that no library starts threads
_PRODUCTS = 4
_MATRICES = 32


class CoreProbe:
    """Times a fixed computation on each core, which takes about 1 % of it. Use it in a `with` block."""

    def __init__(self, cores: Sequence[int]) -> None:
        self._samples: dict[int, list[float]] = {core: [] for core in cores}
        self._is_over = threading.Event()
        self._threads = [threading.Thread(target=self._follow, args=[core]) for core in cores]

    def __enter__(self) -> CoreProbe:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        for thread in self._threads:
            thread.join()

    @property
    def seconds(self) -> tuple[float, ...]:
        """Each core's time at its mean speed."""
        return tuple(map(harmonic_mean, self._samples.values()))

    def _follow(self, core: int) -> None:
        os.sched_setaffinity(0, {core})  # only this thread
        matrices = np.ones((_MATRICES, _SIZE, _SIZE), np.float32)
        product = np.empty_like(matrices)
        while not self._is_over.wait(_INTERVAL_SECONDS):
            np.matmul(matrices, matrices, out=product)  # fills the cache
            begin = time.thread_time()
            for _ in range(_PRODUCTS):
                np.matmul(matrices, matrices, out=product)
            self._samples[core].append(time.thread_time() - begin)
