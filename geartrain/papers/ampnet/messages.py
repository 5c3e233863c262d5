"""Sends activations and gradients between ranks that do not know their order or shapes in advance (AMPNet)."""

from __future__ import annotations

import json
import math
from collections import Counter, defaultdict
from enum import IntEnum
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.comm.collectives.p2p import post_send, wait_all
from geartrain.common.compute_accounting import untimed
from geartrain.core.strategy_api import Context
from geartrain.papers.ampnet.call_graph import unsuitable_model_error

_HEADER_TAG = 1
_BODY_TAG = 2
_SEQUENCE_TYPES = {"tuple": tuple, "list": list, "Size": torch.Size}


class MessageKind(IntEnum):
    """Whether a message holds activations, holds their gradients, starts a micro-batch or reports its end on a rank.

    The report of the rank that computed the loss holds that loss.
    """

    FORWARD = 0
    BACKWARD = 1
    FINISHED = 2
    START = 3


class DataflowMessage(NamedTuple):
    """Activations or gradients passed between two traced calls of a micro-batch, with indices `source` and `target`."""

    kind: int
    microbatch: int
    source: int = 0
    target: int = 0
    payload: Any = None


def serialize_nested_tensors(value: Any, tensor_bytes: list[Tensor]) -> Any:
    """Return a JSON description of a nested value, and append the bytes of its tensors to `tensor_bytes`."""
    if value is None or isinstance(value, int | float | str):
        return value
    if isinstance(value, Tensor) and value.layout == torch.strided:
        flat = value.detach().flatten().to("cpu", copy=True, memory_format=torch.contiguous_format)
        tensor_bytes.append(flat.view(torch.uint8))
        return ["tensor", str(value.dtype).removeprefix("torch."), value.requires_grad, *value.shape]
    if type(value) in _SEQUENCE_TYPES.values():
        items = [serialize_nested_tensors(item, tensor_bytes) for item in value]
        return [type(value).__name__, *items]
    if type(value) is dict:
        items = [serialize_nested_tensors(item, tensor_bytes) for item in value.items()]
        return ["dict", *items]
    raise unsuitable_model_error(f"a {type(value).__name__} would cross ranks; pass dense tensors, tuples or dicts")


class _NestedTensorDeserializer:
    """Rebuilds a value from the JSON description and the tensor bytes that `serialize_nested_tensors` produced."""

    def __init__(self, tensor_bytes: Tensor, device: torch.device) -> None:
        self._unread = tensor_bytes
        self._device = device

    def decode(self, description: Any) -> Any:
        if not isinstance(description, list):
            return description
        type_name, *items = description
        if type_name == "tensor":
            dtype_name, requires_grad, *shape = items
            return self._read_tensor(getattr(torch, dtype_name), shape).requires_grad_(requires_grad)
        values = [self.decode(item) for item in items]
        if type_name == "dict":
            return dict(values)
        return _SEQUENCE_TYPES[type_name](values)

    def _read_tensor(self, dtype: torch.dtype, shape: list[int]) -> Tensor:
        size = math.prod(shape) * dtype.itemsize
        data = self._unread[:size]
        self._unread = self._unread[size:]
        # The slice may start at any byte, and a view as a wider dtype needs the alignment of a fresh copy.
        return data.to(self._device, copy=True).view(dtype).view(shape)


class MessageTransport:
    """Sends messages without blocking, and queues those that arrive in `inbox`. Create it on all workers together."""

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        # A group of its own keeps the background receives apart from the collectives of the main thread.
        self._group = ctx.group(range(ctx.num_workers)) or ctx.workers
        self._sends: dict[int, list[dist.Work]] = defaultdict(list)  # by micro-batch
        self._expected_counts = ctx.queue()
        self.inbox = ctx.queue()
        if ctx.num_workers > 1:
            ctx.spawn(self._receive_forever, "ampnet-receiver", daemon=True)

    @untimed()
    def send(self, rank: int, message: DataflowMessage) -> None:
        """Start sending a header with the message's micro-batch and size, and then the message."""
        tensor_bytes: list[Tensor] = []
        description = serialize_nested_tensors(
            (message.kind, message.source, message.target, message.payload), tensor_bytes
        )
        text = json.dumps(description, separators=(",", ":"))
        text_bytes = torch.frombuffer(bytearray(text, "ascii"), dtype=torch.uint8)
        body = torch.cat([text_bytes, *tensor_bytes])
        header = torch.tensor([message.microbatch, len(text), len(body)])
        self._sends[message.microbatch] += post_send(header, rank, self._group, _HEADER_TAG)
        self._sends[message.microbatch] += post_send(body, rank, self._group, _BODY_TAG)

    def wait_for_sends(self, microbatch: int) -> None:
        """Block until the messages of a micro-batch have been sent."""
        wait_all(self._sends.pop(microbatch, []))

    def start_receiving(self, microbatch: int, num_messages: int) -> None:
        """Receive a micro-batch's messages in the background. A surplus receive could not be cancelled."""
        if num_messages:
            self._expected_counts.put((microbatch, num_messages))

    @untimed()
    def _receive_forever(self) -> None:
        # Messages of later micro-batches arrive in between, even before this rank has loaded their batch.
        num_received = Counter[int]()
        while True:
            microbatch, num_messages = self._expected_counts.get()
            while num_received[microbatch] < num_messages:
                message = self._receive_message()
                num_received[message.microbatch] += 1
                self.inbox.put(message)
            del num_received[microbatch]

    def _receive_message(self) -> DataflowMessage:
        header = torch.empty(3, dtype=torch.int64)
        source = self._ctx.recv_any(header, self._group, _HEADER_TAG)
        microbatch, text_size, body_size = header.tolist()
        body = torch.empty(body_size, dtype=torch.uint8)
        dist.recv(body, group=self._group, group_src=source, tag=_BODY_TAG)
        description = json.loads(bytes(body[:text_size].tolist()))
        deserializer = _NestedTensorDeserializer(body[text_size:], self._ctx.device)
        kind, *fields = deserializer.decode(description)
        return DataflowMessage(kind, microbatch, *fields)
