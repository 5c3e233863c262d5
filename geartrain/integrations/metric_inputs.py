"""Keeps the inputs of a metric whose state is too large for a step's round, or cannot be added to another node's."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import safetensors.torch
import torch
from torch import Tensor

from geartrain.common.typed_json import dump_tagged_json, load_tagged_json

UpdateCall = tuple[tuple[Any, ...], dict[str, Any]]

_CALLS_KEY = "calls"


class MetricInputs:
    """The calls of `update` that the main node has yet to repeat."""

    def __init__(self) -> None:
        self._calls: list[bytes] = []
        self._tensors: dict[str, Tensor] = {}

    def __bool__(self) -> bool:
        return bool(self._calls)

    def add(self, name: str, call: UpdateCall) -> None:
        """Keep a call of the metric `name`. Raises `TypeError` unless its arguments are tensors and plain data."""
        self._calls.append(dump_tagged_json([name, *call], self._encode))

    def _encode(self, value: Any) -> dict[str, Any]:
        if not isinstance(value, Tensor):
            raise TypeError(f"a {type(value).__name__} cannot be sent")
        key = str(len(self._tensors))
        self._tensors[key] = value.detach().to("cpu", copy=True).contiguous()
        return {"$tensor": key}

    def take(self) -> Tensor:
        """Return the bytes of all calls since the last time."""
        calls = _as_tensor(b"[" + b",".join(self._calls) + b"]")
        packed = _as_tensor(safetensors.torch.save({**self._tensors, _CALLS_KEY: calls}))
        self._calls, self._tensors = [], {}
        return packed


def repeat_calls(packed: Tensor, metrics: Mapping[str, Any]) -> None:
    """Update `metrics` with the result of another worker's `MetricInputs.take`."""
    for name, args, options in _unpack(packed, next(iter(metrics.values())).device):
        metrics[name].update(*args, **options)


def _unpack(packed: Tensor, device: torch.device) -> Iterator[Any]:
    tensors = safetensors.torch.load(packed.numpy().tobytes())
    yield from load_tagged_json(tensors[_CALLS_KEY].numpy().tobytes(), {"$tensor": lambda key: tensors[key].to(device)})


def _as_tensor(data: bytes) -> Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)
