"""Replaces the choice of `auto`, so that tests do not depend on what it would measure."""

from functools import partial
from unittest import mock

import geartrain as gt
from geartrain.auto.adaptive import AdaptiveHooks
from geartrain.auto.review import AdaptationLimits
from geartrain.auto.single_machine import SingleMachine
from geartrain.trainer.run.backend import Resolution


def choosing_ranks(ranks, strategy="ddp", **fields):
    """Return a context in which `auto` chooses `strategy` on the workers `ranks`."""
    resolution = Resolution(strategy=gt.strategies.parse(strategy), active_ranks=ranks, **fields)
    return mock.patch("geartrain.simulator.runs.backend.load_entry_point", return_value=lambda request: resolution)


class _FreeRestartHooks(AdaptiveHooks):
    def _restart_seconds(self, review):
        return 0.0


def restarting_on(rank, **fields):
    """Return a context in which `auto` starts with `ddp`, and finds after 16 of 20 steps that `rank` is faster."""
    fields = {"step_seconds": 1e-9, "sample_seconds": 1.0, **fields}
    machine = SingleMachine(name="fast", workers=(rank,), strategy="ddp", **fields)
    limits = AdaptationLimits(steps=20, follows_hardware=False)
    create = partial(_FreeRestartHooks, chooser="auto", first=gt.DDP(), limits=limits, single_machine=machine)
    return choosing_ranks(None, create_adapter=create)
