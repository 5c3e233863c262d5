"""Authenticates the pickles that `all_gather_object` and similar collectives send."""

from __future__ import annotations

import hmac
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.distributed import distributed_c10d

from geartrain.common.errors import RunError

_HMAC_BYTES = 32


@contextmanager
def signed_object_collectives(key: bytes) -> Iterator[None]:
    """Append an HMAC to each pickled object, and raise `RunError` instead of unpickling one without it.

    Gloo and NCCL do not authenticate peers, and PyTorch's checkpointing and pipelining send pickles through them. All
    ranks must use the same `key`.
    """
    c10d: Any = distributed_c10d
    serialize = c10d._object_to_tensor
    deserialize = c10d._tensor_to_object

    def sign(*args: Any, **kwargs: Any) -> tuple[Tensor, Tensor]:
        data, size = serialize(*args, **kwargs)
        tag = hmac.digest(key, data.cpu().numpy().tobytes(), "sha256")
        return torch.cat([data, data.new_tensor(list(tag))]), size + _HMAC_BYTES

    def verify(tensor: Tensor, size: Any, *args: Any, **kwargs: Any) -> Any:
        signed = tensor.cpu().numpy().tobytes()[: int(size)]
        data = signed[:-_HMAC_BYTES]
        tag = signed[-_HMAC_BYTES:]
        if not hmac.compare_digest(tag, hmac.digest(key, data, "sha256")):
            raise RunError(
                "an object from another rank has no valid signature, so it was not unpickled.\n"
                "  all ranks must make the same calls, and all machines need the same GEARTRAIN_SECRET"
            )
        return deserialize(tensor, len(data), *args, **kwargs)

    c10d._object_to_tensor = sign
    c10d._tensor_to_object = verify
    try:
        yield
    finally:
        c10d._object_to_tensor = serialize
        c10d._tensor_to_object = deserialize
