"""Where a job is in its training data, and the random generators that decide the order of the samples."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from geartrain.core.task.rng import seed_rng

if TYPE_CHECKING:
    from geartrain.attach.data.drawn_epoch import DrawnEpoch
    from geartrain.attach.data.sampler_state import SamplerState


class LoaderPosition:
    """Where the job is in a sharded loader.

    Attributes:
        index: The completed steps of this epoch.
        order: The `SampleOrder` of this epoch. Empty before the first step, and a guess between two epochs.
        ordered_step: The job's step when `order` last became final.
        local_samples_read: This node's position in its own data.
        is_restored: Whether the position comes from a checkpoint or another node.
        sampler: In an elastic job, what a node that joins gets of the script's own sampler.
        drawn: The next epoch, if it was drawn ahead of its first step.
    """

    def __init__(self) -> None:
        self.epoch = 0
        self.index = 0
        self.order: list[Tensor] = []
        self.ordered_step = 0
        self.local_samples_read = 0
        self.is_restored = False
        self.sampler: SamplerState | None = None
        self.drawn: DrawnEpoch | None = None
        self._generators: Sequence[torch.Generator] = ()
        self._saved_generators: list[Tensor] = []

    def move_to(self, epoch: int, index: int) -> None:
        """Continue after `index` steps of `epoch`."""
        self.epoch = epoch
        self.index = index

    def start_next_epoch(self, order: list[Tensor]) -> None:
        """Move to the first step of the next epoch."""
        self.move_to(self.epoch + 1, 0)
        self.order = order

    def move_in_local_data(self, samples_read: int) -> None:
        """Continue this node's own data after that many samples."""
        self.local_samples_read = samples_read

    # --- the order of the samples ---

    def use_generators(self, generators: Sequence[torch.Generator]) -> None:
        """Follow the generators from which the loader draws its order."""
        self._generators = generators

    def generator_states(self) -> list[Tensor]:
        """Return the order that this worker would draw now."""
        return [generator.get_state() for generator in self._generators]

    def next_order(self) -> list[Tensor]:
        """Return this worker's order for an epoch that begins."""
        return self.generator_states() if self.drawn is None else self.drawn.order

    def restore_generators(self) -> None:
        """Give the generators the states that `load_own_state_dict` has got, which may precede `use_generators`."""
        for generator, state in zip(self._generators, self._saved_generators, strict=False):
            generator.set_state(state.cpu().clone())
        self._saved_generators = []

    def is_between_epochs(self, step: int) -> bool:
        """Return whether `step` begins an epoch whose order is not final yet."""
        return bool(self._generators) and self.index == 0 and step != self.ordered_step

    def settle_order(self, order: list[Tensor], step: int) -> None:
        """Make `order` final, at the job's `step`."""
        self.order = order
        self.ordered_step = step

    # --- state ---

    def shared_state_dict(self) -> dict[str, Any]:
        """Return the state that is equal on all workers."""
        return {"epoch": self.epoch, "index": self.index, "order": list(self.order)}

    def load_shared_state_dict(self, state: dict[str, Any], step: int) -> None:
        """Restore the result of `shared_state_dict`, which is from the job's `step`."""
        self.move_to(state["epoch"], state["index"])
        self.settle_order(list(state["order"]), step)
        self.is_restored = True

    def own_state_dict(self, step: int) -> dict[str, Any]:
        """Return what a checkpoint adds to the shared state, or replaces in it."""
        state: dict[str, Any] = {"local_samples_read": self.local_samples_read, "generators": self.generator_states()}
        if self.is_between_epochs(step) or self.drawn is not None:
            state["order"] = self.next_order()
        return state

    def load_own_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `own_state_dict`."""
        self.local_samples_read = state["local_samples_read"]
        self._saved_generators = state["generators"]


def reseed(salt: int, step: int) -> None:
    """Workers of a seeded script would otherwise draw the same noise, dropout masks and random batches."""
    seed_rng(zlib.crc32(torch.get_rng_state().numpy().tobytes() + f"{salt} {step}".encode()))
