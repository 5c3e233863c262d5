"""The key-value store of a fixed job. Rank 0 holds it, and the others send it their calls over a channel.

A message is a line of JSON, followed by the bytes of the values. A call names the tag on which its answer comes back.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any, Literal

import torch.distributed as dist
from pydantic import Field, NonNegativeInt

from geartrain.common.job_record import Message
from geartrain.common.torch_compat import Store, make_local_store
from geartrain.network.channel import Channel
from geartrain.runtime.launch.owned_keys import may_write_key

MAX_MESSAGE_BYTES = 2**24

_CALL_TAG = 0
_MAX_OPEN_CALLS = 256  # of one rank
_DEFAULT_TIMEOUT = timedelta(days=365)  # the launcher notices lost machines


class _StoreCall(Message):
    """A call of the store's method. The first `split` bytes of the values are what `compare_set` expects."""

    method: Literal["set", "get", "add", "compare_set", "delete_key", "num_keys", "check", "wait"]
    tag: int = Field(gt=_CALL_TAG, le=_MAX_OPEN_CALLS)
    keys: list[str]
    number: int = 0
    split: NonNegativeInt = 0
    seconds: float = Field(default=0.0, ge=0, le=1e9)


class _StoreAnswer(Message):
    number: int = 0
    error: str | None = None


def serve_store(channel: Channel) -> Store:
    """Return a new store, and answer the other ranks' calls of it until the channel closes. Call on rank 0."""
    store: Store = make_local_store()
    store.set_timeout(_DEFAULT_TIMEOUT)
    for peer in range(1, channel.size):
        threading.Thread(target=_serve_rank, args=(store, channel, peer), name="store", daemon=True).start()
    return store


def _serve_rank(store: Store, channel: Channel, peer: int) -> None:
    slots = threading.Semaphore(_MAX_OPEN_CALLS)

    def answer(call: _StoreCall, values: bytes) -> None:
        try:
            result = _execute(store, call, values, peer)
            header, data = (_StoreAnswer(), result) if isinstance(result, bytes) else (_StoreAnswer(number=result), b"")
        except (RuntimeError, ValueError, TypeError) as error:
            header, data = _StoreAnswer(error=str(error)), b""
        channel.send(peer, call.tag, header.encode() + b"\n" + data)
        slots.release()

    with suppress(RuntimeError):  # the channel has closed
        while True:
            header, _, values = bytes(channel.receive(peer, _CALL_TAG, MAX_MESSAGE_BYTES).result()).partition(b"\n")
            try:
                call = _StoreCall.model_validate_json(header)
            except ValueError:
                channel.abort(f"rank {peer} has sent an invalid call of the store")
                return
            slots.acquire()
            if call.method in ("get", "wait") and not store.check(call.keys):
                threading.Thread(target=answer, args=(call, values), name="store wait", daemon=True).start()
            else:
                answer(call, values)


def _execute(store: Any, call: _StoreCall, values: bytes, rank: int) -> Any:
    """Return the call's bytes or number."""
    if call.method in ("get", "wait"):
        store.wait(call.keys, timedelta(seconds=call.seconds))
    if call.method == "wait":
        return 0
    if call.method == "check":
        return int(store.check(call.keys))
    if call.method == "num_keys":
        return store.num_keys()
    (key,) = call.keys
    if call.method == "get":
        return store.get(key)
    if not may_write_key(rank, key):
        raise ValueError(f"rank {rank} may not change the key {key!r}")
    if call.method == "add":
        return store.add(key, call.number)
    if call.method == "delete_key":
        return int(store.delete_key(key))
    if call.method == "compare_set":
        return store.compare_set(key, values[: call.split], values[call.split :])
    store.set(key, values)
    return 0


class RemoteStore(Store):
    """The store as another rank sees it. Any thread may call it, also while others wait.

    Keep a reference to it: a `PrefixStore` keeps only its C++ half alive.
    """

    timeout: timedelta  # of the base class, whose stubs lack it

    def __init__(self, channel: Channel) -> None:
        super().__init__()
        self.set_timeout(_DEFAULT_TIMEOUT)
        self._channel = channel
        self._free_tags: list[int] = []  # a channel counts the messages of every tag that it has seen
        self._new_tags = itertools.count(_CALL_TAG + 1)

    def clone(self) -> RemoteStore:
        return self

    def set(self, key: str, value: str | bytes) -> None:
        self._call("set", [key], _as_bytes(value))

    def get(self, key: str) -> bytes:
        return self._call("get", [key], seconds=self.timeout.total_seconds())[1]

    def add(self, key: str, value: int) -> int:
        return self._call("add", [key], number=value)[0]

    def compare_set(self, key: str, expected_value: str | bytes, desired_value: str | bytes) -> bytes:
        expected = _as_bytes(expected_value)
        return self._call("compare_set", [key], expected + _as_bytes(desired_value), split=len(expected))[1]

    def delete_key(self, key: str) -> bool:
        return bool(self._call("delete_key", [key])[0])

    def num_keys(self) -> int:
        return self._call("num_keys", [])[0]

    def check(self, keys: Sequence[str]) -> bool:
        return bool(self._call("check", keys)[0])

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        self._call("wait", keys, seconds=min(timeout or self.timeout, _DEFAULT_TIMEOUT).total_seconds())

    # PyTorch's C++ side looks for these two under its own names.
    deleteKey = delete_key
    getNumKeys = num_keys

    def _call(self, method: str, keys: Sequence[str], values: bytes = b"", **fields: float) -> tuple[int, bytes]:
        try:
            tag = self._free_tags.pop()
        except IndexError:
            tag = next(self._new_tags)
        call = _StoreCall.model_validate({"method": method, "tag": tag, "keys": list(keys), **fields})
        self._channel.send(0, _CALL_TAG, call.encode() + b"\n" + values)
        header, _, data = bytes(self._channel.receive(0, tag, MAX_MESSAGE_BYTES).result()).partition(b"\n")
        self._free_tags.append(tag)
        answer = _StoreAnswer.model_validate_json(header)
        if answer.error is not None:
            raise dist.DistStoreError(answer.error)
        return answer.number, data


def _as_bytes(value: str | bytes) -> bytes:
    return value.encode() if isinstance(value, str) else value
