"""Lets a process load a task's model once: the checks before a training read it, and the worker then takes it over.

Loading a pretrained model can take minutes, above all if it is quantized. Outside of `keep_initial_model`, every call
builds a new one.
"""

from __future__ import annotations

import io
import pickle
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

import torch
from torch import nn

from geartrain.core.task.definition import Task, has_same_model

PRETRAINED_MARK = "has_only_pretrained_weights"
"""A built-in task sets this attribute of a module if all frozen weights of the model come from files."""


@dataclass
class _Slot:
    """Holds at most one model, so that the process never needs memory for two."""

    seed: int
    is_open: bool = True
    task: Task | None = None
    model: nn.Module | None = None


_slot: ContextVar[_Slot | None] = ContextVar("initial model", default=None)


@contextmanager
def keep_initial_model(seed: int) -> Iterator[None]:
    """Keep the model of `seed` from its first use until the block ends. A nested block takes over the outer one's.

    Use it only where this machine must have room for the whole model anyway.
    """
    slot = _slot.get()
    if slot is None or not slot.is_open or slot.seed != seed:
        slot = _Slot(seed)
    token = _slot.set(slot)
    try:
        yield
    finally:
        stop_keeping_initial_model()
        _slot.reset(token)


def stop_keeping_initial_model() -> None:
    """Free the model before the end of the block, because no worker of this process will take it."""
    if (slot := _slot.get()) is not None:
        slot.is_open = False
        slot.model = None


def kept_seed() -> int | None:
    """Return the seed whose model is being kept, or None if none is."""
    slot = _slot.get()
    return slot.seed if slot is not None and slot.is_open else None


def has_initial_model() -> bool:
    """Return whether a model is being kept right now."""
    slot = _slot.get()
    return slot is not None and slot.model is not None


def initial_model(task: Task, seed: int) -> nn.Module:
    """Return the untrained model. A worker may train it later, so the caller must leave it as it is."""
    slot = _slot.get()
    if slot is None or kept_seed() != seed:
        return task.build_model(seed)
    if slot.model is None or slot.task is None or not has_same_model(slot.task, task):
        slot.model = None
        with torch.inference_mode(False), torch.enable_grad():  # as in a worker
            slot.model = task.build_model(seed)
        slot.task = task
    return slot.model


def copyable_initial_model(task: Task) -> nn.Module | None:
    """Return the kept model of `task`, if there is one and a deep copy would share nothing with it."""
    slot = _slot.get()
    if slot is None or slot.model is None or slot.task is None or not has_same_model(slot.task, task):
        return None
    # `deepcopy` shares a closure, which may refer to the original's layers. Pickle rejects one.
    try:
        _StructurePickler(io.BytesIO()).dump(slot.model)
    except Exception:
        return None
    return slot.model


class _StructurePickler(pickle.Pickler):
    def persistent_id(self, value: object) -> int | None:
        return 0 if isinstance(value, torch.Tensor) else None


def take_initial_model(task: Task, seed: int) -> nn.Module:
    """Return an untrained model that belongs to the caller."""
    model = initial_model(task, seed)
    free_initial_model()
    return model


def free_initial_model() -> None:
    """Make room for another model. The next call of `initial_model` builds it again."""
    if (slot := _slot.get()) is not None:
        slot.model = None
