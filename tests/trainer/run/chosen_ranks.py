"""Replaces the choice of `auto`, so that tests do not depend on what it would measure."""

from unittest import mock

import geartrain as gt
from geartrain.trainer.run.backend import Resolution


def choosing_ranks(ranks, strategy="ddp", **fields):
    """Return a context in which `auto` chooses `strategy` on the workers `ranks`."""
    resolution = Resolution(strategy=gt.strategies.parse(strategy), active_ranks=ranks, **fields)
    return mock.patch("geartrain.simulator.runs.backend.load_entry_point", return_value=lambda request: resolution)
