"""What a script's own sampler or stream carries from one epoch to the next, such as a list that it shuffles in place.

A node that joins has not run the earlier epochs, so it gets the numbers that have changed in them.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from geartrain.common.typed_json import dump_tagged_json, load_tagged_json

_MAX_NUMBERS = 2_000_000  # in an attribute. More are the data itself, which is too costly to copy in every epoch

_Copies = dict[tuple[int, str], bytes]  # as JSON, by owner and attribute


class SamplerState:
    """Follows the attributes of `owners` that hold only numbers, except for `dataset`."""

    def __init__(self, owners: Sequence[Any], dataset: Any) -> None:
        self._owners = owners
        self._dataset = dataset
        self._initial = self._copy()
        self._epoch: int | None = None
        self._changed: _Copies = {}  # when that epoch began
        self._is_received = False

    def _copy(self) -> _Copies:
        return {
            (index, name): dump_tagged_json(value, _encode)
            for index, owner in enumerate(self._owners)
            for name, value in getattr(owner, "__dict__", {}).items()
            if value is not self._dataset and _count_indices(value) <= _MAX_NUMBERS
        }

    def _changes(self) -> _Copies:
        return {key: copy for key, copy in self._copy().items() if copy != self._initial.get(key)}

    def _apply(self, copies: _Copies) -> None:
        current = self._copy()
        for (index, name), copy in copies.items():
            if copy == current.get((index, name)):
                continue
            value = load_tagged_json(copy, _DECODERS)
            old = getattr(self._owners[index], name, None)
            if isinstance(old, dict) and isinstance(value, dict):  # a `defaultdict` stays one
                old.clear()
                old.update(value)
            else:
                setattr(self._owners[index], name, value)

    def rewind(self) -> None:
        """Give the owners the state that they had at first."""
        self._apply(self._initial)

    def begin_epoch(self, epoch: int) -> None:
        """Call before the owners are read. If the main node has begun `epoch`, they get the state that it had then."""
        if self._is_received and epoch == self._epoch:
            self._apply(self._initial | self._changed)
        else:
            self._epoch, self._changed, self._is_received = epoch, self._changes(), False

    def state_dict(self, epoch: int) -> dict[str, Any]:
        """Return what another node needs to read `epoch`, which is the job's."""
        has_begun = epoch == self._epoch
        text = dump_tagged_json(self._changed if has_begun else self._changes(), _encode)
        return {"epoch": epoch if has_begun else None, "values": torch.frombuffer(bytearray(text), dtype=torch.uint8)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of `state_dict`."""
        self._changed = load_tagged_json(state["values"].cpu().numpy().tobytes())
        self._epoch, self._is_received = state["epoch"], True
        if self._epoch is None:  # the script's code for the start of the epoch follows
            self._apply(self._changed)


def _count_indices(value: Any, depth: int = 4) -> float:
    """Return infinity if `value` holds anything else, or too many. Arrays of floats may be the data itself."""
    if isinstance(value, Tensor):
        return value.numel() if value.dtype in (torch.int32, torch.int64) and value.is_cpu else math.inf
    if isinstance(value, np.ndarray | np.generic):
        return value.size if value.dtype.kind == "i" else math.inf
    if isinstance(value, dict) and all(isinstance(key, str | int | np.integer) for key in value):
        value = list(value.values())
    if not isinstance(value, list | tuple) or depth == 0:
        return 1 if isinstance(value, int | float) else math.inf
    count = 0.0
    for item in value:
        count += 1 if type(item) is int else _count_indices(item, depth - 1)
        if count > _MAX_NUMBERS:
            return math.inf
    return count


def _encode(value: Any) -> dict[str, Any]:
    if isinstance(value, Tensor):
        return {"$tensor": value.tolist()}
    return {"$array" if isinstance(value, np.ndarray) else "$integer": value.tolist()}


_DECODERS: dict[str, Any] = {
    "$tensor": lambda values: torch.tensor(values, dtype=torch.int64, device="cpu"),
    "$array": lambda values: np.array(values, np.int64),
    "$integer": np.int64,
}
