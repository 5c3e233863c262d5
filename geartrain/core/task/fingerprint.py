"""Checksums of samples, with which a resumed run notices that its data has changed."""

from __future__ import annotations

import itertools
import zlib
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from geartrain.core.model.checksum import tensor_checksum
from geartrain.core.task.batch import Batch

CHANGED_DATA_NOTE = (
    "train_data has changed since the checkpoint: the same position now gives other samples. "
    "The run continued at that position, so it may skip or repeat data"
)

_MAX_SAMPLES = 32
_NUM_REREADS = 16  # a field that is augmented only now and then may look constant in a few reads


def fingerprint(samples: Sequence[Any]) -> list[int]:
    """Return one checksum per field, such as the image and the label, of the first samples or collated batches."""
    checksums: list[int] = []
    for sample in samples[:_MAX_SAMPLES]:
        if isinstance(sample, tuple):  # a tuple of plain values would be one leaf
            sample = dict(enumerate(sample))
        for field, leaf in enumerate(Batch(sample, 1).leaves()):
            if field == len(checksums):
                checksums.append(0)
            checksums[field] = zlib.crc32(_content(leaf), checksums[field])
    return checksums


def _content(leaf: Any) -> bytes:
    if isinstance(leaf, Tensor):
        if leaf.layout == torch.strided and not (leaf.is_meta or leaf.is_nested or leaf.is_quantized):
            return tensor_checksum(leaf).encode()
    elif isinstance(leaf, np.ndarray | np.generic):
        if not leaf.dtype.hasobject:
            return leaf.tobytes()
    elif isinstance(leaf, str | bytes | int | float | list | tuple):  # lists hold plain values here
        return ascii(leaf).encode()
    return b""  # the bytes of other objects may contain addresses


def has_changed(saved: list[int], current: list[int], reread: Callable[[], list[int]]) -> bool:
    """Return whether two fingerprints differ in a field that is not random.

    Args:
        reread: Reads samples again and returns their fingerprint. A field that varies between calls is augmented with
            a generator that geartrain does not seed. Called only if the fingerprints differ.
    """
    suspects = _differing_fields(saved, current)
    if not suspects:
        return False
    first = reread()
    for _ in range(_NUM_REREADS):
        other = reread()
        suspects -= _differing_fields(first, other)
        if not suspects or len(other) != len(first):  # with a random number of fields, none can be matched
            return False
    return True


def _differing_fields(first: list[int], second: list[int]) -> set[int]:
    pairs = itertools.zip_longest(first, second)
    return {field for field, (one, other) in enumerate(pairs) if one != other}
