"""Compresses the gradients that workers push to parameter servers. The new weights come back uncompressed."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from geartrain.comm.codecs.base import BucketSpec, CodecState, Payload, pack_bytes, unpack_bytes
from geartrain.comm.codecs.error_feedback import ErrorFeedback
from geartrain.comm.exchange.parts import ExchangeParts
from geartrain.common.compute_accounting import untimed


def chunk_spec(chunk: Tensor) -> BucketSpec:
    """Describe a chunk as one tensor, since it may begin and end inside of parameters."""
    return BucketSpec(((chunk.numel(),),), chunk.dtype, chunk.device)


class PushEncoder:
    """Encodes one chunk on a worker. A message includes the payload's shared tensors, which a server does not have.

    Attributes:
        feedback: The chunk's residual, or None.
    """

    def __init__(self, parts: ExchangeParts, spec: BucketSpec, rng: torch.Generator) -> None:
        self._codec = parts.codec
        self._spec = spec
        self._state = CodecState(rng, rng)
        self._codec.init_state(spec, self._state)
        self.feedback = ErrorFeedback(spec) if parts.error_feedback else None

    @torch.no_grad()
    def encode(self, gradient: Tensor) -> Tensor:
        """Return the message, as bytes."""
        values = gradient if self.feedback is None else self.feedback.add(gradient)
        payload = self._codec.encode(values, self._spec, self._state)
        message = pack_bytes([*payload.sent, *payload.shared])
        if message.untyped_storage() is values.untyped_storage():
            message = message.clone()  # The residual is about to change.
        if self.feedback is not None:
            self.feedback.subtract(self._codec, payload)
        return message


class PushDecoder:
    """Receives and decodes one chunk on a server.

    Attributes:
        messages: A receive buffer for each worker.
    """

    def __init__(self, parts: ExchangeParts, spec: BucketSpec, num_workers: int) -> None:
        self._codec = parts.codec
        self._spec = spec
        with untimed():  # Only the layout of a payload is needed.
            generator = torch.Generator("cpu" if spec.device.type == "meta" else spec.device)
            state = CodecState(generator, generator)
            self._codec.init_state(spec, state)
            payload = self._codec.encode(torch.zeros(spec.numel, dtype=spec.dtype, device=spec.device), spec, state)
        self._num_sent = len(payload.sent)
        self._like = [torch.empty_like(tensor, device="meta") for tensor in (*payload.sent, *payload.shared)]
        nbytes = sum(tensor.nbytes for tensor in self._like)
        self.messages = [torch.empty(nbytes, dtype=torch.uint8, device=spec.device) for _ in range(num_workers)]

    def decode(self, gradients: Sequence[Tensor]) -> None:
        """Write each worker's gradient into `gradients`."""
        for message, gradient in zip(self.messages, gradients, strict=True):
            tensors = unpack_bytes(message, self._like)
            self._codec.decode(Payload(tensors[: self._num_sent], tensors[self._num_sent :]), self._spec, gradient)

    def finalize(self, total: Tensor) -> None:
        """See `Codec.finalize`."""
        self._codec.finalize(total)
