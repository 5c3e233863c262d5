"""Finds a sampler whose order no other node can know, because it depends on what the main node's script draws.

A job fixes an epoch's order when the epoch begins. A plain loader does not: if its sampler draws random numbers as it
goes, an evaluation or a callback that uses the same generator changes the batches that follow.
"""

from __future__ import annotations

import io
import itertools
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import nn

from geartrain.attach.data.batch_source import BatchSource
from geartrain.attach.data.dataset_probe import call_in_worker, examine_dataset
from geartrain.common.errors import StrategyError
from geartrain.core.task.own_generators import (
    OwnGenerator,
    find_generators,
    fork_generators,
    global_generators,
    script_generators,
)
from geartrain.pool.environment import may_train_alone

_MAX_BATCHES = 100_000
_MAX_SECONDS = 1.0  # after the first batch
_TIMEOUT = 20.0
_DROPOUTS = (nn.Dropout, nn.Dropout1d, nn.Dropout2d, nn.Dropout3d, nn.AlphaDropout)


def check_order_can_be_shared(source: BatchSource, model: nn.Module) -> None:
    """Raise `StrategyError` for such a sampler or one that cannot be tested, if the script may train alone.

    A script with dropout or augmentation passes. Its nodes draw their own noise, and another shuffle is more of that.
    """
    if source.is_stream or source.has_usual_sampler or not may_train_alone():
        return
    if any(isinstance(layer, _DROPOUTS) and layer.p > 0 for layer in model.modules()):
        return
    loader = source.loader
    try:
        # A pass may change the sampler and its dataset, and a spawned process would run the script again.
        rows = call_in_worker(_first_rows_if_disturbed, source, timeout=_TIMEOUT, context="fork")
    except Exception as error:  # for example, it uses a GPU
        raise StrategyError(
            "the sampler fails or hangs in a forked process, so its order cannot be tested.\n"
            "  let it draw on the CPU, or use one of PyTorch's samplers"
        ) from error
    if rows and not examine_dataset(partial(_is_augmented, rows, loader.collate_fn), source.dataset, loader):
        raise StrategyError(
            "the sampler draws random numbers within an epoch, from a generator that other code can use too.\n"
            "  draw all of an epoch's batches before the first, or create a generator inside the sampler"
        )


def _first_rows_if_disturbed(source: BatchSource) -> list[Any]:
    """Return the first batch if the later ones draw from a generator that the script can reach without the sampler."""
    sys.stdout = sys.stderr = io.StringIO()  # the sampler may print
    shared = [*_all_global_generators(), *script_generators(source.loader, without=source.samplers)]
    batches = iter(source.samplers[0])
    first = list(next(batches, ()))
    before = _checksums(shared)
    deadline = time.monotonic() + _MAX_SECONDS
    for _ in itertools.islice(batches, _MAX_BATCHES):
        if time.monotonic() > deadline:
            break
    return first if _checksums(shared) != before else []


def _is_augmented(rows: Sequence[Any], collate: Callable[[list[Any]], Any], dataset: Any) -> bool:
    generators = [*_all_global_generators(), *find_generators([dataset, collate])]
    with fork_generators(generators, seed=0):
        before = _checksums(generators)
        collate([dataset[row] for row in rows])
        return _checksums(generators) != before


def _all_global_generators() -> list[OwnGenerator]:
    return [OwnGenerator(torch.default_generator), *global_generators()]


def _checksums(generators: Sequence[OwnGenerator]) -> list[int]:
    return [each.checksum() for each in generators]
