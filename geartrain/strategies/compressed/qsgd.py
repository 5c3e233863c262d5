"""QSGD: stochastically rounds each gradient value to one of a few fractions of its block's norm."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from geartrain.comm.exchange_options import CodecOption, ExchangeName
from geartrain.core.options.fields import Range
from geartrain.core.strategy import Paper
from geartrain.strategies.compressed.preset import DDPPreset


@dataclass(frozen=True, kw_only=True)
class QSGD(DDPPreset):
    """Quantizes gradients to a few bits per value.

        Q(x_i) = ||x|| sgn(x_i) xi_i / s,   r_i = s |x_i| / ||x||
        xi_i   = floor(r_i) + 1 with probability r_i - floor(r_i), else floor(r_i)
        g     <- sum_i Q(weight_i * g_i),   one all-gather

    Here g_i is the gradient of worker i, and weight_i its fraction of the global batch.

    The quantizer is unbiased. For a block of d values its variance is at most min(d/s^2, sqrt(d)/s) ||x||^2.

    Differs from the paper: levels are packed with a fixed bit width, without entropy coding.

    Costs, per worker and step, for n values: (W - 1) (n (1 + ceil(log2(s + 1)))/8 + n/block_size * element_size) bytes
    in W - 1 messages per bucket, and decoding W payloads. No state is stored between steps. W is the number of workers.

    Use it with few workers on a slow network, if gradients must be unbiased. 4 bits are an eighth of fp32, but
    gathering sends W/2 times as much as a ring all-reduce of the same data. `exchange=all_to_all` avoids that, but
    rounds twice.

    Example:
        >>> str(QSGD(levels=1))
        'qsgd:levels=1'
    """

    name = "qsgd"
    summary = "quantization: rounds gradient values at random to a few levels"
    paper = Paper(
        title="QSGD: Communication-Efficient SGD via Gradient Quantization and Encoding",
        authors="Dan Alistarh, Demjan Grubic, Jerry Li, Ryota Tomioka, Milan Vojnovic",
        year=2017,
        venue="arXiv 1610.02132",
        section="from memory",
    )

    codec: CodecOption | object = "qsgd"
    levels: Annotated[int, Range(1, 127)] | None = 7
    exchange: ExchangeName = "all_gather"
