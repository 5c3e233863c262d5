"""Reads a user's loader for a test, without changing what it gives in training."""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch.utils.data import DataLoader, get_worker_info

from geartrain.attach.data.batch_source import BatchSource
from geartrain.core.task.own_generators import find_generators, fork_generators, seed_generators
from geartrain.core.task.rng import fork_rng, seed_rng
from geartrain.core.task.verification.constant_draws import constant_draws
from geartrain.core.task.verification.noise import USUAL_CONSTANT, ConstantNoise

Batches = Sequence[Sequence[Any]]
"""For each micro-batch, the indices of its samples, or for a stream the samples themselves."""


def load_seeded(source: BatchSource, batches: Batches, seed: int) -> list[Any]:
    """Return the collated batches. Whatever they draw depends only on `seed`."""
    if source.is_stream:
        return collate(source, batches, seed, has_constant_noise=False)
    return _load(source, batches, source.loader.collate_fn, seed)


def load_samples(source: BatchSource, batches: Batches, seed: int) -> Batches:
    """Return the samples before collation, so that a whole and its parts have the same augmentations."""
    return batches if source.is_stream else _load(source, batches, list, seed)


def collate(
    source: BatchSource, samples: Batches, seed: int, *, has_constant_noise: bool, constant: float = USUAL_CONSTANT
) -> list[Any]:
    """Collate copies of the samples, since many collators change theirs."""
    batches = []
    own = find_generators([source.loader.collate_fn])
    for batch in copy.deepcopy(samples):
        with fork_rng(seed), fork_generators(own, seed), ExitStack() as stack:
            if has_constant_noise:
                stack.enter_context(constant_draws(own, constant))
                stack.enter_context(ConstantNoise(constant=constant))
            batches.append(source.loader.collate_fn(list(batch)))
    return batches


def _load(source: BatchSource, batches: Batches, collate_fn: Callable[[Any], Any], seed: int) -> list[Any]:
    loader = source.loader
    # A dataset that expects worker processes may open a file on first use, which later ones must not inherit.
    has_worker = loader.num_workers > 0
    own_loader = DataLoader(
        source.dataset,
        batch_sampler=[list(batch) for batch in batches],
        collate_fn=collate_fn,
        num_workers=int(has_worker),
        worker_init_fn=partial(_start_worker, loader.worker_init_fn, collate_fn, seed),
        timeout=loader.timeout,
        multiprocessing_context=loader.multiprocessing_context,
        generator=torch.Generator().manual_seed(seed),
    )
    with fork_rng(seed), fork_generators(find_generators([source.dataset, collate_fn]), seed):
        return list(own_loader)


def _start_worker(worker_init_fn: Callable[[int], None] | None, collate_fn: Any, seed: int, worker: int) -> None:
    """The process that loads may be a worker on one node, and the script's own on another."""
    if worker_init_fn is not None:
        worker_init_fn(worker)
    seed_rng(seed)
    seed_generators(find_generators([getattr(get_worker_info(), "dataset", None), collate_fn]), seed)
