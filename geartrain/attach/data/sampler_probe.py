"""Finds a sampler whose order no other node can know, because it depends on when the main node evaluates.

Every pass over a `DataLoader` draws a seed. If the training's sampler draws from the same generator as it goes, an
evaluation within an epoch changes the batches that follow.
"""

from __future__ import annotations

import io
import itertools
import logging
import sys
import time

import torch
from torch import nn

from geartrain.attach.data.batch_source import BatchSource
from geartrain.attach.data.dataset_probe import call_in_worker
from geartrain.common.errors import StrategyError
from geartrain.pool.environment import may_train_alone

logger = logging.getLogger(__name__)

_MAX_BATCHES = 100_000
_MAX_SECONDS = 1.0  # after the first batch
_TIMEOUT = 20.0
_DROPOUTS = (nn.Dropout, nn.Dropout1d, nn.Dropout2d, nn.Dropout3d, nn.AlphaDropout)


def check_order_can_be_shared(source: BatchSource, model: nn.Module) -> None:
    """Raise `StrategyError` for such a sampler, if the script may train alone. Call if it may evaluate in an epoch."""
    if source.is_stream or source.has_usual_sampler or not may_train_alone():
        return
    if any(isinstance(layer, _DROPOUTS) and layer.p > 0 for layer in model.modules()):
        return  # its masks differ between nodes, so that another shuffle is only more of that noise
    try:
        # A pass may change the sampler and its dataset, and a spawned process would run the script again.
        draws = call_in_worker(_draws_within_epoch, source, timeout=_TIMEOUT, context="fork")
    except Exception:  # for example, it uses a GPU
        logger.debug("The sampler cannot be read in a forked process", exc_info=True)
        return
    if draws:
        raise StrategyError(
            "the sampler draws random numbers within an epoch, from a generator that evaluations use too.\n"
            "  give it a torch.Generator of its own"
        )


def _draws_within_epoch(source: BatchSource) -> bool:
    sys.stdout = sys.stderr = io.StringIO()  # the sampler may print
    generators = {torch.default_generator, source.loader.generator or torch.default_generator}
    batches = iter(source.loader.batch_sampler)
    next(batches, None)
    states = {generator: generator.get_state() for generator in generators}
    deadline = time.monotonic() + _MAX_SECONDS
    for _ in itertools.islice(batches, _MAX_BATCHES):
        if time.monotonic() > deadline:
            break
    return not all(torch.equal(generator.get_state(), state) for generator, state in states.items())
