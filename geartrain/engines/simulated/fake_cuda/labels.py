"""Tensors in this machine's memory that PyTorch takes for an accelerator's: their label is changed, nothing else.

Two fields in the head of a tensor say where it lies and which kernels are its own: the device and a set of dispatch
keys. Both are copied to every view and to what autograd saves, so a label that is set once stays wherever the tensor
goes. Its storage stays an ordinary one of the CPU.

There is no function that changes the fields. Where they lie is found by comparing a tensor of the CPU with one of the
accelerator; a build of PyTorch where that does not work out is refused.
"""

from __future__ import annotations

import ctypes

import torch
from torch import Tensor

from geartrain.common.errors import ConfigurationError
from geartrain.engines.simulated.fake_cuda.backend import core

_TYPE = 20  # of the device "PrivateUse1", the one that is free for others
_CPU = 0xFF00  # type 0, index -1
_MOST_WORDS = 24  # before the end of a head

# All of the process's memory. Indexing takes a twentieth of a microsecond, an object for each place ten times that.
_words = (ctypes.c_uint64 * (1 << 59)).from_address(0)
_halves = (ctypes.c_uint16 * (1 << 61)).from_address(0)

_detach = core.TensorBase.detach


class Labels:
    """Changes tensors' devices. ConfigurationError when this build of PyTorch keeps the fields elsewhere."""

    def __init__(self) -> None:
        here, there = torch.empty(2, 3), core._acc.create_empty_tensor((2, 3), torch.float32)
        self._keys = _word_of_keys(here)
        self._flip = _keys(here) ^ _keys(there)
        self._device = _half_of_device(here, there, self._keys)
        self._check()

    def put(self, tensor: Tensor, index: int) -> Tensor:
        """Call a CPU tensor one of device `index`; returns it."""
        head = tensor._cdata
        _halves[(head >> 1) + self._device] = _TYPE | index << 8
        _words[(head >> 3) + self._keys] ^= self._flip
        return tensor

    def take(self, tensor: Tensor) -> Tensor:
        """Undo `put`."""
        head = tensor._cdata
        _halves[(head >> 1) + self._device] = _CPU
        _words[(head >> 3) + self._keys] ^= self._flip
        return tensor

    def host(self, tensor: Tensor) -> Tensor:
        """A CPU tensor of the same memory, without history."""
        alias: Tensor = _detach(tensor)
        head = alias._cdata
        _halves[(head >> 1) + self._device] = _CPU
        _words[(head >> 3) + self._keys] ^= self._flip
        return alias

    def _check(self) -> None:
        sample = torch.arange(6.0).view(2, 3)
        keys = _keys(sample)
        self.put(sample, 3)
        moved = sample.get_device() == 3 and _keys(sample) == keys ^ self._flip
        self.take(sample)
        if not (moved and sample.get_device() == -1 and _keys(sample) == keys and sample[1, 2] == 5.0):
            raise _unknown_build()


def _unknown_build() -> ConfigurationError:
    return ConfigurationError(
        f"GPUs cannot be simulated with this build of PyTorch, {torch.__version__}: it keeps a tensor's device in "
        "another place than the builds that were checked; use --no-fake-cuda and a script that runs on the CPU"
    )


def _keys(tensor: Tensor) -> int:
    return int(core._dispatch_keys(tensor).raw_repr())


def _word_of_keys(tensor: Tensor) -> int:
    """Which word of a head holds the dispatch keys."""
    head, keys = tensor._cdata >> 3, _keys(tensor)
    for word in range(_MOST_WORDS):
        if _words[head + word] == keys:
            return word
    raise _unknown_build()


def _half_of_device(here: Tensor, there: Tensor, end: int) -> int:
    """Which two bytes of a head hold type and index of the device."""
    heads = [tensor._cdata >> 1 for tensor in (here, there)]
    wanted = [_CPU, _TYPE]
    places = [place for place in range(4 * end) if [_halves[head + place] for head in heads] == wanted]
    if len(places) != 1:
        raise _unknown_build()
    return places[0]
