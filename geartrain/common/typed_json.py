"""JSON that preserves Python's basic types, for saved state that must not be pickled.

Values that JSON lacks are written as an object with one tag, e.g. `{"$tuple": [1, 2]}` or `{"$float": "nan"}`.
"""

from __future__ import annotations

import json
import math
from base64 import b64decode, b64encode
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

DecodersByTag = Mapping[str, Callable[[Any], Any]]

_BUILTIN_DECODERS: DecodersByTag = {
    "$tuple": tuple,
    "$set": set,
    "$frozenset": frozenset,
    "$dict": dict,
    "$deque": lambda arguments: deque(*arguments),
    "$float": float,
    "$bytes": b64decode,
}


def dump_tagged_json(value: Any, default: Callable[[Any], dict[str, Any]]) -> bytes:
    """Serialize `value`. `default` converts an object of any other type to a dict, or raises an error."""
    return json.dumps(_encode_with_type_tags(value, default), separators=(",", ":"), allow_nan=False).encode()


def load_tagged_json(data: bytes, decoders: DecodersByTag | None = None) -> Any:
    """Parse the output of `dump_tagged_json`. Raises `ValueError` if it is invalid.

    Args:
        decoders: A function for each tag that the writer's `default` used.
    """
    known = {**_BUILTIN_DECODERS, **(decoders or {})}

    def decode(fields: dict[str, Any]) -> Any:
        tag = next(iter(fields), "")
        if not tag.startswith("$"):
            return fields
        if tag not in known:
            raise ValueError(f"unknown tag {tag!r}")
        return known[tag](fields[tag])

    try:
        return json.loads(data, object_hook=decode)
    except (TypeError, LookupError, OverflowError, RecursionError) as error:
        raise ValueError(f"{type(error).__name__}: {error}") from error


def _encode_with_type_tags(value: Any, default: Callable[[Any], dict[str, Any]]) -> Any:
    if value is None or isinstance(value, str | int):
        return value
    if isinstance(value, float):
        return value if math.isfinite(value) else {"$float": str(value)}
    if isinstance(value, list | tuple | set | frozenset | deque):
        return _encode_collection_with_type_tag(value, [_encode_with_type_tags(item, default) for item in value])
    if isinstance(value, bytes):
        return {"$bytes": b64encode(value).decode()}
    if not isinstance(value, Mapping):
        value = default(value)
    elif not all(isinstance(key, str) and not key.startswith("$") for key in value):
        value = {"$dict": [list(pair) for pair in value.items()]}
    return {key: _encode_with_type_tags(item, default) for key, item in value.items()}


def _encode_collection_with_type_tag(collection: Any, items: list[Any]) -> Any:
    if isinstance(collection, deque):
        return {"$deque": [items, collection.maxlen]}
    for kind in (tuple, set, frozenset):
        if isinstance(collection, kind):
            return {f"${kind.__name__}": items}
    return items
