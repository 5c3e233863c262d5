"""The result of a bucket's exchange as it was encoded, for a node that took no part in the round and replays it."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from geartrain.comm.codecs.base import BucketSpec, Codec, Payload, unpad_tensors
from geartrain.comm.exchange.base import EncodedSum, Reduction

_DTYPES = {str(value): value for value in vars(torch).values() if isinstance(value, torch.dtype)}


def export_result(reduction: Reduction) -> dict[str, Any]:
    """Return the result of a finished reduction, as plain values and new tensors on the CPU."""
    codec = reduction.codec
    result = reduction.result
    options = _describe_options(codec)
    if result is None or options is None or _sent_bytes(result) >= reduction.flat.nbytes:
        return export_values(reduction.flat)
    return {
        "codec": [type(codec).__qualname__, options],
        "shapes": reduction.spec.shapes,
        "dtype": str(reduction.spec.dtype),
        "is_padded": result.spec is not reduction.spec,
        "decoded_shapes": result.spec.shapes,
        "decoded_dtype": str(result.dtype),
        "payloads": [[_copies(payload.sent), _copies(payload.shared)] for payload in result.payloads],
    }


def export_values(flat: Tensor) -> dict[str, Any]:
    """Like `export_result`, for values that were not encoded."""
    return {"values": flat.detach().to("cpu", copy=True)}


def decode_results(results: Sequence[dict[str, Any]], like: Sequence[Tensor]) -> Iterator[Tensor]:
    """Yield the values of consecutive buckets as new tensors, with the shapes and on the devices of `like`.

    Only one bucket is decoded at a time. It may end in the middle of a tensor.

    Raises:
        ValueError: If the buckets have too few values, or name an unknown codec.
    """
    remaining = iter(results)
    bucket = torch.empty(0, device="cpu")
    for tensor in like:
        parts = []
        missing = tensor.numel()
        while missing:
            if not len(bucket):
                result = next(remaining, None)
                if result is None:
                    raise ValueError("the round has fewer values than its tensors")
                bucket = _decode(result, tensor.device)
            parts.append(bucket[:missing])
            bucket = bucket[missing:]
            missing -= len(parts[-1])
        yield torch.cat(parts).view(tensor.shape) if parts else torch.empty_like(tensor)


def _decode(result: dict[str, Any], device: torch.device) -> Tensor:
    if "values" in result:
        values: Tensor = result["values"].to(device)
        return values
    codec = _create_codec(*result["codec"])
    spec = BucketSpec(result["shapes"], _DTYPES[result["dtype"]], device)
    decoded_spec = dataclasses.replace(spec, shapes=result["decoded_shapes"])
    total = torch.empty(decoded_spec.numel, dtype=_DTYPES[result["decoded_dtype"]], device=device)
    for index, (sent, shared) in enumerate(result["payloads"]):
        payload = Payload(tuple(part.to(device) for part in sent), tuple(part.to(device) for part in shared))
        if index == 0:
            codec.decode(payload, decoded_spec, total)
        else:
            codec.add(payload, decoded_spec, total)
    if not result["is_padded"]:
        flat = total.to(spec.dtype)
    else:
        flat = torch.empty(spec.numel, dtype=spec.dtype, device=device)
        unpad_tensors(total, spec, codec.tensor_multiple, flat)
    codec.finalize(flat)
    return flat


def _sent_bytes(result: EncodedSum) -> int:
    return sum(tensor.nbytes for payload in result.payloads for tensor in (*payload.sent, *payload.shared))


def _copies(tensors: Sequence[Tensor]) -> list[Tensor]:
    return [tensor.to("cpu", copy=True) for tensor in tensors]


def _describe_options(codec: Codec) -> dict[str, Any] | None:
    """Return the arguments that create `codec`, or None if they are not plain values."""
    if not dataclasses.is_dataclass(codec):
        return None
    options = {}
    for field in dataclasses.fields(codec):
        value = getattr(codec, field.name)
        if isinstance(value, torch.dtype):
            value = str(value)
        if not isinstance(value, int | float | str | None):
            return None
        if field.init:
            options[field.name] = value
    return options


def _create_codec(name: str, options: dict[str, Any]) -> Codec:
    """The codec travels with the result, because `auto` may change it between two rounds."""
    classes: list[type[Codec]] = Codec.__subclasses__()
    while classes:
        candidate = classes.pop()
        if candidate.__qualname__ == name:
            return candidate(**{key: _DTYPES.get(value, value) for key, value in options.items()})
        classes.extend(candidate.__subclasses__())
    raise ValueError(f"this node has no codec {name}")
