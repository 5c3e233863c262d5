"""Reads a user's loader for a test, without changing what it gives in training."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch.utils.data import DataLoader, get_worker_info

from geartrain.attach.data.batch_source import BatchSource
from geartrain.attach.data.samples import copy_samples, sample_transport
from geartrain.common.torch_compat.loop_calls import stop_persistent_workers
from geartrain.core.task.own_generators import find_generators, fork_generators, seed_generators
from geartrain.core.task.rng import fork_rng, seed_rng
from geartrain.core.task.verification.constant_draws import constant_draws
from geartrain.core.task.verification.noise import USUAL_CONSTANT, ConstantNoise

Batches = Sequence[Sequence[Any]]
"""For each micro-batch, the indices of its samples, or for a stream the samples themselves."""


def load_seeded(source: BatchSource, batches: Batches, seed: int) -> list[Any]:
    """Return the collated batches. Whatever they draw depends only on `seed`."""
    return load_repeatedly(source, batches, seed, 1)[0]


def load_repeatedly(source: BatchSource, batches: Batches, seed: int, count: int) -> list[list[Any]]:
    """Return `count` results of `load_seeded`, which a loader with worker processes loads at the same time."""
    if source.is_stream:
        return [collate(source, batches, seed, has_constant_noise=False) for _ in range(count)]
    with ExitStack() as stack:
        takes = [stack.enter_context(_loading(source, batches, source.loader.collate_fn, seed)) for _ in range(count)]
        return [take(len(batches)) for take in takes]


@contextmanager
def reading_samples(
    source: BatchSource, steps: Iterable[Batches], seed: int, *, max_workers: int = 1
) -> Iterator[Iterator[Batches]]:
    """Give each step's samples before collation, so that a whole and its parts have the same augmentations.

    A loader with worker processes begins at once, and stays ahead.
    """
    if source.is_stream:
        yield iter(steps)
        return
    steps, ahead = itertools.tee(steps)
    pack, unpack = sample_transport(source.loader)
    with _loading(source, itertools.chain.from_iterable(ahead), pack, seed, max_workers) as take:
        yield ([unpack(each) for each in take(len(step))] for step in steps)


def collate(
    source: BatchSource, samples: Batches, seed: int, *, has_constant_noise: bool, constant: float = USUAL_CONSTANT
) -> list[Any]:
    """Collate copies of the samples, since many collators change theirs."""
    batches = []
    own = find_generators([source.loader.collate_fn])
    for batch in copy_samples(samples):
        with fork_rng(seed), fork_generators(own, seed), ExitStack() as stack:
            if has_constant_noise:
                stack.enter_context(constant_draws(own, constant))
                stack.enter_context(ConstantNoise(constant=constant))
            batches.append(source.loader.collate_fn(list(batch)))
    return batches


@contextmanager
def _loading(
    source: BatchSource,
    batches: Iterable[Sequence[Any]],
    collate_fn: Callable[[Any], Any],
    seed: int,
    max_workers: int = 1,
) -> Iterator[Callable[[int], list[Any]]]:
    """Give a function that returns so many of the next batches. Only one worker draws the same on every node."""
    loader = source.loader
    # A dataset that expects worker processes may open a file on first use, which later ones must not inherit.
    num_workers = min(loader.num_workers, max_workers)
    own_loader = DataLoader(
        source.dataset,
        batch_sampler=map(list, batches),
        collate_fn=collate_fn,
        num_workers=num_workers,
        persistent_workers=num_workers > 0,  # so that they can be stopped early
        worker_init_fn=partial(_start_worker, loader.worker_init_fn, collate_fn, seed),
        timeout=loader.timeout,
        multiprocessing_context=loader.multiprocessing_context,
        generator=torch.Generator().manual_seed(seed),
    )
    generators = find_generators([source.dataset, collate_fn])

    def take(count: int) -> list[Any]:
        with fork_rng(seed), fork_generators(generators, seed):
            return list(itertools.islice(loaded, count))

    try:
        loaded = iter(own_loader)
        yield take
    finally:
        stop_persistent_workers(own_loader)


def _start_worker(worker_init_fn: Callable[[int], None] | None, collate_fn: Any, seed: int, worker: int) -> None:
    """The process that loads may be a worker on one node, and the script's own on another."""
    if worker_init_fn is not None:
        worker_init_fn(worker)
    seed_rng(seed)
    seed_generators(find_generators([getattr(get_worker_info(), "dataset", None), collate_fn]), seed)
