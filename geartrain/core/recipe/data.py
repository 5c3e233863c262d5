"""The data's part of the recipe fingerprint: its length, and a checksum of each field of some samples."""

from __future__ import annotations

import itertools
import os
import time
import zlib
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from geartrain.common.recipe import Observation, Recipe
from geartrain.common.torch_compat import RankView
from geartrain.core.recipe.model import is_plain_tensor, observe_tensors
from geartrain.core.recipe.probe import probing
from geartrain.core.task.batch import Batch
from geartrain.core.task.data_source import DataSource
from geartrain.core.task.rng import fork_rng

# A field that is augmented only now and then can be equal in all reads. It then almost certainly has its plain values.
_NUM_READS = 4
_MIN_READS = 2
_MAX_SECONDS = 0.3  # after which no further read begins, since the first step waits for them
_MAX_FIELDS = 8
_TOLERANCE = 0.02  # relative; image decoders and resampling differ between machines; chosen


def describe_length(name: str, source: DataSource) -> Recipe:
    """Describe the number of samples."""
    return {f"length of {name}": "unknown" if source.size is None else str(source.size)}


def describe_samples(name: str, source: DataSource, num_samples: int) -> Recipe:
    """Describe the first samples of a stream, or samples from all over a dataset, before they are collated."""
    if source.data is None or source.is_shard:
        return {}
    # Training reports a sample that cannot be read. A stream that cannot be copied must not be consumed.
    with probing(f"samples in {name}"), RankView(0, 1).applied():
        if source.is_stream:
            # One copy for all reads, so that a generator inside it advances and shows which fields are random.
            stream = source.copy_dataset()
            return describe_fields(name, lambda: list(itertools.islice(stream, num_samples)))
        return describe_fields(name, partial(_read_spread_samples, source.dataset, num_samples))
    return {}


def describe_fields(name: str, read: Callable[[], Sequence[Any]]) -> Recipe:
    """Describe each field, such as the image and the label, of the samples that `read` returns, unless it is random."""
    reads: list[list[Observation | None]] = []
    deadline = time.monotonic() + _MAX_SECONDS
    while len(reads) < _MIN_READS or (len(reads) < _NUM_READS and time.monotonic() < deadline):
        with fork_rng(0):
            reads.append(_observe_fields(read()))
    recipe: Recipe = {}
    for field, observations in enumerate(zip(*reads, strict=False)):
        if observations[0] is not None and len(set(observations)) == 1:
            recipe[f"checksum of {name}, field {field}"] = observations[0]
    return recipe


def _read_spread_samples(dataset: Any, num_samples: int) -> list[Any]:
    indices = [index * (len(dataset) - 1) // (num_samples - 1) for index in range(num_samples)]
    get_many = getattr(dataset, "__getitems__", None)
    if not get_many:
        return [dataset[index] for index in indices]
    samples = get_many(indices)
    return samples if isinstance(samples, list) else [samples]


def _observe_fields(samples: Sequence[Any]) -> list[Observation | None]:
    fields = defaultdict[int, list[Any]](list)
    for sample in samples:
        if isinstance(sample, tuple):  # a tuple of plain values would be one leaf
            sample = dict(enumerate(sample))
        for field, leaf in enumerate(Batch(sample, 1).leaves()[:_MAX_FIELDS]):
            fields[field].append(leaf)
    return [_observe_field(leaves) for leaves in fields.values()]


def _observe_field(leaves: Sequence[Any]) -> Observation | None:
    """Observe labels, tokens and text exactly, and real numbers and pixels up to rounding."""
    checksum = 0
    inexact = []
    for leaf in leaves:
        tensor = _as_tensor(leaf)
        if tensor is None:
            checksum = zlib.crc32(_portable_text(leaf).encode(), checksum)
        elif tensor.is_floating_point() or tensor.is_complex() or (tensor.dtype == torch.uint8 and tensor.dim() > 1):
            inexact.append(tensor.nan_to_num(0.0, 0.0, 0.0))
        else:
            checksum = zlib.crc32(tensor.cpu().long().numpy().tobytes(), checksum)
    if inexact:
        return observe_tensors(inexact, tolerance=_TOLERANCE)
    return Observation((checksum,))


def _as_tensor(leaf: Any) -> Tensor | None:
    if isinstance(leaf, Tensor):
        return leaf.detach() if is_plain_tensor(leaf) else None
    if isinstance(leaf, int | float | list | tuple) or hasattr(leaf, "__array_interface__"):
        with suppress(TypeError, ValueError):  # it holds text, or is ragged
            return torch.from_numpy(np.array(leaf))
    return None


def _portable_text(leaf: Any) -> str:
    if isinstance(leaf, list | tuple):
        return str([_portable_text(item) for item in leaf])
    if isinstance(leaf, os.PathLike) or (isinstance(leaf, str) and _is_path(leaf)):
        return ascii(os.path.basename(leaf))  # each node has its files in a folder of its own
    if isinstance(leaf, str | bytes | int | float):
        return ascii(leaf)
    return ""  # the text of other objects may contain addresses


def _is_path(text: str) -> bool:
    return os.sep in text and (len(text.split()) == 1 or os.path.exists(text))
