"""Sends a nested state as JSON and the bytes of its tensors. Nothing that is received is unpickled.

The JSON lists the tensors by checksum, and the receiver asks only for those that it does not have, so frozen weights
do not travel.
"""

from __future__ import annotations

import math
import os
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from typing import Any

import numpy as np
import torch
from torch import Tensor

from geartrain.common.errors import ConfigurationError
from geartrain.common.typed_json import dump_tagged_json, load_tagged_json
from geartrain.core.model.checksum import tensor_checksum
from geartrain.core.model.local_shards import local_tensor
from geartrain.elastic.channel import Channel

_TAG = 0
_MAX_TEXT_BYTES = 2**28
_MAX_BYTES_IN_FLIGHT = 2**26  # bounds the copies of a GPU's tensors in CPU memory
_DTYPES = {str(value): value for value in vars(torch).values() if isinstance(value, torch.dtype)}


def check_state(state: Mapping[str, Any]) -> None:
    """Raise `ConfigurationError` if `send_state` would."""
    _dump_state(state, lambda tensor: {})


def send_state(channel: Channel, peers: Sequence[int], state: Mapping[str, Any]) -> None:
    """Send `state` to each of `peers`. Of a DTensor, they get the local shard.

    Raises:
        RuntimeError: If a peer is lost.
        ConfigurationError: If the state holds anything but tensors and plain values.
    """
    tensors: dict[str, Tensor] = {}

    def describe(value: Tensor) -> dict[str, Any]:
        tensor = local_tensor(value)
        checksum = tensor_checksum(tensor)
        tensors[checksum] = tensor
        channel.note_work()
        return {"$tensor": [checksum, str(tensor.dtype), list(tensor.shape)]}

    structure = _dump_state(state, describe)
    for peer in peers:
        channel.send(peer, _TAG, structure)
    for peer in peers:
        try:
            wanted = [tensors[checksum] for checksum in load_tagged_json(_receive_text(channel, peer))]
        except (ValueError, KeyError, TypeError) as error:
            raise RuntimeError(f"a peer has sent an invalid request: {error}") from error
        _send_tensors(channel, peer, wanted)


def receive_state(channel: Channel, peer: int, known: Iterable[Tensor]) -> dict[str, Any]:
    """Return the state that `peer` sends, with new tensors on the CPU. Raises `RuntimeError` if that fails.

    Args:
        known: Tensors that may be part of the state, and are then copied instead of sent.
    """
    structure = _receive_text(channel, peer)
    tensors = {}
    for tensor in map(local_tensor, known):
        tensors[tensor_checksum(tensor)] = tensor
        channel.note_work()
    missing: dict[str, tuple[torch.dtype, list[int]]] = {}

    def note_if_missing(entry: list[Any]) -> None:
        checksum, dtype, shape = entry
        if checksum not in tensors:
            missing[checksum] = (_DTYPES[dtype], shape)

    try:
        load_tagged_json(structure, {"$tensor": note_if_missing, "$array": lambda _: None})
        sizes = {checksum: math.prod(shape) * dtype.itemsize for checksum, (dtype, shape) in missing.items()}
        if sum(sizes.values()) > os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"):
            raise ValueError(f"its {sum(sizes.values())} bytes exceed the memory of this machine")
        messages = {checksum: channel.receive(peer, _TAG, size, exact=True) for checksum, size in sizes.items()}
        channel.send(peer, _TAG, dump_tagged_json(list(missing), dict))
        for checksum, (dtype, shape) in missing.items():
            data = messages[checksum].result()
            flat = torch.frombuffer(data, dtype=dtype) if data else torch.empty(0, dtype=dtype, device="cpu")
            tensors[checksum] = flat.view(shape)
        unused = set(missing)

        def take(entry: list[Any]) -> Tensor:
            # Equal tensors, such as an optimizer's step counts, must not share memory.
            checksum = entry[0]
            tensor = tensors[checksum].detach().to("cpu", copy=checksum not in unused)
            unused.discard(checksum)
            return tensor

        return dict(load_tagged_json(structure, {"$tensor": take, "$array": lambda tensor: tensor.numpy()[()]}))
    except (ValueError, KeyError, TypeError) as error:
        raise RuntimeError(f"a peer has sent an invalid state: {error}") from error


def _dump_state(state: Mapping[str, Any], describe: Callable[[Tensor], dict[str, Any]]) -> bytes:
    def encode(value: Any) -> dict[str, Any]:
        if isinstance(value, np.ndarray | np.generic):
            return {"$array": torch.from_numpy(np.array(value))}
        if not isinstance(value, Tensor):
            raise ConfigurationError(
                f"the state for a node that joins holds {value!r:.80}, which is not plain data\n"
                "  let state_dict() return tensors, numbers, strings, and lists and dictionaries of them"
            )
        return describe(value)

    return dump_tagged_json(state, encode)


def _send_tensors(channel: Channel, peer: int, tensors: Sequence[Tensor]) -> None:
    in_flight = deque[tuple[Future[None], int]]()
    bytes_in_flight = 0
    for tensor in tensors:
        copy = torch.empty(tensor.numel(), dtype=tensor.dtype, device="cpu")
        copy.view(tensor.shape).copy_(tensor.detach())
        in_flight.append((channel.send(peer, _TAG, copy.view(torch.uint8).numpy().data), copy.nbytes))
        bytes_in_flight += copy.nbytes
        while bytes_in_flight > _MAX_BYTES_IN_FLIGHT:
            future, size = in_flight.popleft()
            future.result()
            bytes_in_flight -= size
    for future, _ in in_flight:
        future.result()


def _receive_text(channel: Channel, peer: int) -> bytes:
    return bytes(channel.receive(peer, _TAG, _MAX_TEXT_BYTES).result())
