"""Keeps the workers of an elastic job from drawing the same noise, although they all run one seeded script.

The main node's first worker keeps the script's numbers. On the others, a generator branches off once a step draws from
it. One that the script uses only between its steps, as for a split or a permutation, must stay the same on all.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor

from geartrain.attach.data.batch_source import BatchSource
from geartrain.attach.data.position import reseed
from geartrain.attach.progress import Progress
from geartrain.core.task.own_generators import OwnGenerator, find_generators, script_generators


class NodeNoise:
    """Create it once this worker's global generators differ from all others'."""

    def __init__(self, progress: Progress) -> None:
        self._progress = progress
        self._salt = zlib.crc32(torch.get_rng_state().numpy().tobytes())
        self._unused: list[OwnGenerator] = []
        self._on_trial: list[tuple[OwnGenerator, Tensor, int]] = []  # with its shared state, and its new checksum

    def begin_epoch(self, source: BatchSource | None) -> None:
        """Call before its first step. The script may have created or seeded generators since the last one."""
        self.end_step()
        reseed(self._salt, self._progress.step)
        if source is None:
            self._unused = script_generators(self._progress.model)
        else:
            start, collate_fn = source.loader.worker_init_fn, source.loader.collate_fn
            source.make_worker_start = lambda seed: partial(_start_salted_worker, start, collate_fn, self._salt ^ seed)
            found = script_generators(self._progress.model, source.dataset, source.loader.collate_fn)
            self._unused = [each for each in found if not source.needs_in_common(each)]
        if self._progress.plan.batch is None:  # the loop chooses its own samples, perhaps between the steps
            while self._unused:
                self._unused.pop().branch(self._salt)

    def begin_step(self) -> None:
        """Call before the step's data is loaded."""
        while self._unused:
            generator = self._unused.pop()
            shared = generator.get_state()
            generator.branch(self._salt)
            self._on_trial.append((generator, shared, generator.checksum()))

    def end_step(self) -> None:
        """Give back their states to the generators from which the step has not drawn."""
        while self._on_trial:
            generator, shared, checksum = self._on_trial.pop()
            if generator.checksum() == checksum:
                generator.set_state(shared)
                self._unused.append(generator)


def _start_salted_worker(start: Callable[[int], None] | None, collate_fn: Any, salt: int, worker: int) -> None:
    """Many a `worker_init_fn` seeds by the worker's number, which every node has."""
    if start is not None:
        start(worker)
    reseed(salt, worker)
    for generator in find_generators([getattr(torch.utils.data.get_worker_info(), "dataset", None), collate_fn]):
        generator.branch(salt + worker)
