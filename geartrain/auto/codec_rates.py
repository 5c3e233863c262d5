"""Times the codecs of an elastic job on a sample of the size of a bucket, in a few hundredths of a second."""

from __future__ import annotations

import time

import torch

from geartrain.comm.codecs.base import BucketSpec, CodecState
from geartrain.comm.codecs.tolerance import BLOCK_SIZE, CODECS_BY_BITS
from geartrain.common.devices import synchronize

_MAX_VALUES = 2**20
_REPEATS = 2  # The first one warms up.


@torch.no_grad()
def time_codecs(num_values: int, device: torch.device) -> dict[int, float]:
    """Return `CodecRates.seconds_per_value` for gradients with `num_values` values."""
    count = min(num_values + -num_values % BLOCK_SIZE, _MAX_VALUES)
    values = torch.arange(count, dtype=torch.float32, device=device).sin_()  # It draws from no generator.
    spec = BucketSpec(((count,),), values.dtype, values.device)
    state = CodecState(torch.Generator(), torch.Generator())
    total = torch.empty_like(values)
    rates = {}
    for bits, codec in CODECS_BY_BITS.items():
        seconds = []
        for _ in range(_REPEATS):
            synchronize(device)
            begin = time.perf_counter()
            payload = codec.encode(values, spec, state)
            codec.decode(payload, spec, total)
            codec.add(payload, spec, total)
            synchronize(device)
            seconds.append(time.perf_counter() - begin)
        rates[bits] = min(seconds) / count
    return rates
