"""Runs the encoder in chunks, for training and for evaluation, so that its memory does not grow with the catalog."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from geartrain.core.model.side_effects import preserved_buffers
from geartrain.core.strategy_api import Context, Task
from geartrain.core.task.rng import fork_rng, get_global_rng_state, set_global_rng_state
from geartrain.papers.gear_training.cached_gear.tables import EncodingTable, IntArray
from geartrain.papers.gear_training.item_encoder import chunk_size_of, find_item_ids


@dataclass(frozen=True)
class _DueChunk:
    """Items that await their gradients: with their `output` and its graph, or the `rng_state` to recompute it."""

    ids: IntArray
    output: Tensor | None = None
    rng_state: dict[str, Any] | None = None


class EncoderPasses:
    """The forward and backward passes of an encoder worker.

    In a step, the first `chunk_size` due items keep their autograd graph. The others are encoded again during
    `backward`, one chunk at a time, with the same dropout and augmentation.
    """

    def __init__(self, ctx: Context, task: Task, encoder: nn.Module) -> None:
        self._ctx = ctx
        self._task = task
        self._encoder = encoder
        self._forward = encoder.forward
        self._chunk_size = chunk_size_of(encoder)
        self._due: list[_DueChunk] = []

    def encode(self, ids: IntArray) -> list[Tensor]:
        """Return the encodings of items that are not backpropagated, by chunk."""
        return [self._run(chunk, keep_graph=False) for chunk in _split(ids, self._chunk_size)]

    def encode_due(self, ids: IntArray) -> list[Tensor]:
        """Return the detached encodings by chunk, and remember the items for `backward`."""
        room = max(0, self._chunk_size - sum(len(chunk.ids) for chunk in self._due))
        encodings = []
        if room > 0 and len(ids) > 0:
            output = self._run(ids[:room], keep_graph=True)
            self._due.append(_DueChunk(ids[:room], output=output))
            encodings.append(output.detach())
        for chunk in _split(ids[room:], self._chunk_size):
            self._due.append(_DueChunk(chunk, rng_state=get_global_rng_state()))
            encodings.append(self._run(chunk, keep_graph=False))
        return encodings

    def backward(self, gradients: Tensor) -> None:
        """Backpropagate a row of `gradients` for each item that `encode_due` got in this step."""
        parts = gradients.split([len(chunk.ids) for chunk in self._due])
        outputs = [chunk.output for chunk in self._due if chunk.output is not None]
        for output, part in zip(outputs, parts, strict=False):
            _backpropagate(output, part)
        if len(outputs) == len(self._due):
            return
        with fork_rng(), preserved_buffers(self._encoder):
            for chunk, part in zip(self._due, parts, strict=True):
                if chunk.rng_state is not None:
                    set_global_rng_state(chunk.rng_state)
                    _backpropagate(self._run(chunk.ids, keep_graph=True), part)

    def end_step(self) -> None:
        self._due.clear()

    def _run(self, ids: IntArray, *, keep_graph: bool) -> Tensor:
        device = self._ctx.device
        with self._ctx.trace.span("encode"), torch.set_grad_enabled(keep_graph), self._task.autocast_context(device):
            encodings: Tensor = self._forward(torch.tensor(ids, device=device))
            return encodings.contiguous()  # a view of the first token would keep all tokens allocated


class EvaluationCache:
    """Stands in for an encoder whose weights do not change, and encodes each item once.

    Args:
        known: Encodings of the same weights, which were computed with the autocast dtype `known_autocast`.
    """

    def __init__(
        self, encoder: nn.Module, device: torch.device, known: EncodingTable, known_autocast: torch.dtype | None
    ) -> None:
        self._encoder = encoder
        self._forward = encoder.forward
        self._device = device
        self._known = known
        self._known_autocast = known_autocast
        self._tables: dict[torch.dtype | None, EncodingTable] = {}  # by autocast dtype

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        ids = find_item_ids(args, kwargs)
        if ids is None or ids.numel() == 0 or self._encoder.training or torch.is_grad_enabled():
            return self._forward(*args, **kwargs)
        autocast = None
        if torch.is_autocast_enabled(self._device.type):
            autocast = torch.get_autocast_dtype(self._device.type)
        table = self._tables.setdefault(autocast, EncodingTable())

        items = ids.flatten().long().cpu().numpy()
        missing = np.unique(items[~table.contains(items)])
        if autocast == self._known_autocast:
            is_known = self._known.contains(missing)
            if is_known.any():
                table.write(missing[is_known], self._known.read(missing[is_known]))
            missing = missing[~is_known]
        for chunk in _split(missing, chunk_size_of(self._encoder)):
            table.write(chunk, self._forward(torch.tensor(chunk, device=self._device)))
        encodings = table.read(items).to(self._device)
        return encodings.view(ids.shape + encodings.shape[1:])

    def clear(self) -> None:
        """Forget the encodings. Call before the weights change."""
        self._tables.clear()


def _split(ids: IntArray, size: int) -> list[IntArray]:
    return [ids[start : start + size] for start in range(0, len(ids), size)]


def _backpropagate(output: Tensor, gradient: Tensor) -> None:
    if output.requires_grad:  # the items of a chunk may pass through frozen layers only
        output.backward(gradient.to(output.dtype))
