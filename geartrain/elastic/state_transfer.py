"""Sends a nested state as JSON and the bytes of its tensors. Nothing that is received is unpickled.

The JSON lists the tensors by checksum, and the receiver asks only for those that it does not have. So frozen and
pretrained weights do not travel. The training thread packs and unpacks a state, and any thread may transfer it.
"""

from __future__ import annotations

import math
import os
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch import Tensor

from geartrain.common.devices import is_single_threaded
from geartrain.common.errors import ConfigurationError
from geartrain.common.typed_json import dump_tagged_json, load_tagged_json
from geartrain.core.model.checksum import tensor_checksum
from geartrain.core.model.local_shards import local_tensor
from geartrain.network.channel import Channel

_TAG = 0
_MAX_TEXT_BYTES = 2**28
_MAX_BYTES_IN_FLIGHT = 2**26
_DTYPES = {str(value): value for value in vars(torch).values() if isinstance(value, torch.dtype)}

# A tensor travels in pieces. Small ones show the rate of a slow link early, and large ones cost less CPU time.
_PIECES_PER_STATE = 256
_MIN_PIECE_BYTES = 2**18
_MAX_PIECE_BYTES = 2**24


@dataclass
class PackedState:
    """A state in the form in which it travels.

    Attributes:
        structure: Its JSON.
        tensors: Its tensors, by checksum.
        received: The checksums of the tensors that have travelled. The others are the model's or the optimizer's.
        frozen: Those of the receiver's frozen parameters.
    """

    structure: bytes
    tensors: dict[str, Tensor]
    received: set[str] = field(default_factory=set)
    frozen: set[str] = field(default_factory=set)


@dataclass
class SendProgress:
    """How far a state has got. Another thread may read it.

    Attributes:
        sent_bytes, seconds: What has arrived, and the time that this took.
    """

    pending_bytes: int = 0
    sent_bytes: int = 0
    seconds: float = 0.0


def check_state(state: Mapping[str, Any]) -> None:
    """Raise `ConfigurationError` if `pack_state` would."""
    _dump_state(state, lambda tensor: {})


def pack_state(state: Mapping[str, Any], frozen: Iterable[Tensor] = ()) -> PackedState:
    """Return `state` for `send_state`, without copying its tensors. Of a DTensor, it has the local shard.

    Args:
        frozen: The model's frozen parameters.

    Raises:
        ConfigurationError: If the state holds anything but tensors and plain values.
    """
    frozen_addresses = {local_tensor(tensor).data_ptr() for tensor in frozen}
    packed = PackedState(b"", {})

    def describe(value: Tensor) -> dict[str, Any]:
        tensor = local_tensor(value)
        checksum = tensor_checksum(tensor)
        is_frozen = tensor.data_ptr() in frozen_addresses
        if checksum not in packed.tensors:
            if is_single_threaded(tensor.device):  # the sending thread cannot read it there
                tensor = tensor.to("cpu", memory_format=torch.contiguous_format)
            packed.tensors[checksum] = tensor
        return {"$tensor": [checksum, str(tensor.dtype), list(tensor.shape), is_frozen]}

    packed.structure = _dump_state(state, describe)
    return packed


def known_tensors(tensors: Iterable[Tensor], frozen: Iterable[Tensor]) -> PackedState:
    """Return a receiver's `tensors`, of which some are `frozen` parameters, for `receive_state`."""
    frozen_addresses = {local_tensor(tensor).data_ptr() for tensor in frozen}
    known = PackedState(b"", {})
    seen = set()
    for tensor in map(local_tensor, tensors):
        view = (tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape)
        if view in seen:
            continue
        seen.add(view)
        checksum = tensor_checksum(tensor)
        if checksum in known.tensors:  # one of the two may be overwritten
            known.frozen.discard(checksum)
        elif tensor.data_ptr() in frozen_addresses:
            known.frozen.add(checksum)
        known.tensors[checksum] = tensor
    return known


def unpack_state(packed: PackedState) -> dict[str, Any]:
    """Return the state that was received. Its tensors are new ones on the CPU, except for frozen parameters."""
    unused = set(packed.received)

    def take(entry: list[Any]) -> Tensor:
        checksum, _, _, is_frozen = entry
        if is_frozen and checksum in packed.frozen:
            return packed.tensors[checksum]
        # Equal tensors, such as an optimizer's step counts, must not share memory.
        tensor = packed.tensors[checksum].to("cpu", copy=checksum not in unused)
        unused.discard(checksum)
        return tensor

    return dict(load_tagged_json(packed.structure, {"$tensor": take, "$array": lambda tensor: tensor.numpy()[()]}))


def send_state(channel: Channel, peer: int, state: PackedState, progress: SendProgress) -> None:
    """Send `state`. Raises `RuntimeError` if the peer is lost."""
    channel.send(peer, _TAG, state.structure)
    try:
        wanted = deque(state.tensors[checksum] for checksum in load_tagged_json(_receive_text(channel, peer)))
    except (ValueError, KeyError, TypeError) as error:
        raise RuntimeError(f"a peer has sent an invalid request: {error}") from error
    total_bytes = sum(tensor.nbytes for tensor in wanted)
    progress.pending_bytes = total_bytes
    begin = time.monotonic()
    in_flight = deque[tuple[Future[None], Tensor]]()

    def wait_for_oldest() -> None:
        future, piece = in_flight.popleft()
        future.result()
        progress.pending_bytes -= len(piece)
        progress.sent_bytes += len(piece)
        progress.seconds = time.monotonic() - begin

    queued_bytes = 0
    while wanted:
        for piece in _pieces(wanted.popleft().contiguous(), total_bytes):
            in_flight.append((channel.send(peer, _TAG, piece.cpu().numpy().data), piece))
            queued_bytes += len(piece)
            while queued_bytes - (total_bytes - progress.pending_bytes) > _MAX_BYTES_IN_FLIGHT:
                wait_for_oldest()
    while in_flight:
        wait_for_oldest()


def receive_state(channel: Channel, peer: int, known: PackedState) -> PackedState:
    """Return the state that `peer` sends. Raises `RuntimeError` if that fails.

    Args:
        known: Tensors that may be part of the state, and are then not sent; see `known_tensors`.
    """
    structure = _receive_text(channel, peer)
    missing: dict[str, tuple[torch.dtype, list[int]]] = {}

    def note_if_missing(entry: list[Any]) -> None:
        checksum, dtype, shape, _ = entry
        if checksum not in known.tensors:
            missing[checksum] = (_DTYPES[dtype], shape)

    try:
        dict(load_tagged_json(structure, {"$tensor": note_if_missing, "$array": lambda _: None}))
        total_bytes = sum(math.prod(shape) * dtype.itemsize for dtype, shape in missing.values())
        if total_bytes > os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"):
            raise ValueError(f"its {total_bytes} bytes exceed the memory of this machine")
        tensors = {key: torch.empty(shape, dtype=dtype, device="cpu") for key, (dtype, shape) in missing.items()}
    except (ValueError, KeyError, TypeError) as error:
        raise RuntimeError(f"a peer has sent an invalid state: {error}") from error
    messages = deque[tuple[Tensor, Future[memoryview]]]()
    for tensor in tensors.values():
        for piece in _pieces(tensor, total_bytes):
            messages.append((piece, channel.receive(peer, _TAG, len(piece), exact=True)))
    channel.send(peer, _TAG, dump_tagged_json(list(missing), dict))
    while messages:
        piece, message = messages.popleft()
        piece.numpy()[:] = np.asarray(message.result())
    return PackedState(structure, {**known.tensors, **tensors}, received=set(tensors), frozen=known.frozen)


def _pieces(tensor: Tensor, total_bytes: int) -> Iterator[Tensor]:
    """Yield views of the bytes of a contiguous tensor."""
    size = min(max(total_bytes // _PIECES_PER_STATE, _MIN_PIECE_BYTES), _MAX_PIECE_BYTES)
    data = tensor.resolve_conj().resolve_neg().as_strided((tensor.numel(),), (1,)).view(torch.uint8)
    for start in range(0, len(data), size):
        yield data[start : start + size]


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


def _receive_text(channel: Channel, peer: int) -> bytes:
    return bytes(channel.receive(peer, _TAG, _MAX_TEXT_BYTES).result())
