"""Sends a nested state as JSON and the bytes of its tensors. Nothing that is received is unpickled.

The JSON lists the tensors by checksum, and the receiver asks only for those that it does not have, so frozen weights
do not travel.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from geartrain.common.errors import ConfigurationError
from geartrain.common.typed_json import dump_tagged_json, load_tagged_json
from geartrain.runtime.elastic.group import STATE_TAG
from geartrain.runtime.elastic.links import Links, from_message, to_message
from geartrain.training.checksum import tensor_checksum
from geartrain.training.core.local_shards import local_tensor

_DTYPES = {str(value): value for value in vars(torch).values() if isinstance(value, torch.dtype)}


def check_state(state: Mapping[str, Any]) -> None:
    """Raise `ConfigurationError` if `send_state` would."""
    _dump_state(state, lambda tensor: {})


def send_state(links: Links, peers: Sequence[int], state: Mapping[str, Any]) -> None:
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
        return {"$tensor": [checksum, str(tensor.dtype), list(tensor.shape)]}

    structure = _text_message(_dump_state(state, describe))
    for peer in peers:
        links.send(peer, STATE_TAG, structure)
    for peer in peers:
        try:
            wanted = [tensors[checksum] for checksum in load_tagged_json(_receive_text(links, peer))]
        except (ValueError, KeyError, TypeError) as error:
            raise RuntimeError(f"a peer has sent an invalid request: {error}") from error
        for tensor in wanted:
            links.send(peer, STATE_TAG, to_message(tensor)).result()  # one copy of a GPU's tensor at a time
    for peer in peers:
        _receive_text(links, peer)  # the kernel may still be sending, and the caller may close the links


def receive_state(links: Links, peer: int, known: Iterable[Tensor]) -> dict[str, Any]:
    """Return the state that `peer` sends, with new tensors on the CPU. Raises `RuntimeError` if that fails.

    Args:
        known: Tensors that may be part of the state, and are then copied instead of sent.
    """
    structure = _receive_text(links, peer)
    tensors = {tensor_checksum(tensor): tensor for tensor in map(local_tensor, known)}
    missing: dict[str, tuple[torch.dtype, list[int]]] = {}

    def note_if_missing(entry: list[Any]) -> None:
        checksum, dtype, shape = entry
        if checksum not in tensors:
            missing[checksum] = (_DTYPES[dtype], shape)

    try:
        load_tagged_json(structure, {"$tensor": note_if_missing, "$array": lambda _: None})
        links.send(peer, STATE_TAG, _text_message(dump_tagged_json(list(missing), dict)))
        for checksum, (dtype, shape) in missing.items():
            tensors[checksum] = from_message(links.receive(peer, STATE_TAG).result(), dtype, shape)
        links.send(peer, STATE_TAG, _text_message(b"received")).result()
        unused = set(missing)

        def take(entry: list[Any]) -> Tensor:
            # Equal tensors, such as an optimizer's step counts, must not share memory.
            checksum = entry[0]
            tensor = tensors[checksum].detach().to("cpu", copy=checksum not in unused)
            unused.discard(checksum)
            return tensor

        return dict(load_tagged_json(structure, {"$tensor": take, "$array": lambda tensor: tensor.numpy()[()]}))
    except (ValueError, TypeError) as error:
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


def _text_message(text: bytes) -> Tensor:
    return torch.frombuffer(bytearray(text), dtype=torch.uint8)


def _receive_text(links: Links, peer: int) -> bytes:
    return links.receive(peer, STATE_TAG).result().numpy().tobytes()
