"""TernGrad: stochastically rounds gradients to -1, 0 or 1 times the tensor's largest magnitude."""

from __future__ import annotations

from dataclasses import dataclass

from geartrain.comm.exchange_options import CodecOption
from geartrain.core.strategy import Paper
from geartrain.strategies.compressed.preset import DDPPreset


@dataclass(frozen=True, kw_only=True)
class TernGrad(DDPPreset):
    """Quantizes gradients to three values.

        s   = max |x| per tensor,   t_j = sgn(x_j) Bernoulli(|x_j| / s)
        g  <- (max_i s_i) sum_i t_i      codec=terngrad_shared: one all-reduce of bytes, for up to 127 workers
        g  <- sum_i s_i t_i              codec=terngrad: 2 bits per value, one all-gather

    The quantizer is unbiased.

    Differs from the paper: no clipping at 2.5 standard deviations; workers exchange gradients without a server.

    Costs, per worker and step, for n values in T tensors: with a shared s, 2 (W - 1)/W (n + T element_size) bytes in 4
    (W - 1) messages per bucket with a ring; with each worker's own, (W - 1) (n/4 + T element_size) bytes in W - 1
    messages. No state is stored between steps. W is the number of workers.

    Use `codec=terngrad` with up to 8 workers; with more, the shared s sends less. Its variance is higher than that of
    `qsgd` with 4 bits. Only the search for the shared s is hidden behind backward, because encoding needs its result.

    Example:
        >>> str(TernGrad(codec="terngrad"))
        'terngrad:codec=terngrad'
    """

    name = "terngrad"
    summary = "quantization to three values: -s, 0 or s"
    paper = Paper(
        title="TernGrad: Ternary Gradients to Reduce Communication in Distributed Deep Learning",
        authors="Wei Wen and others",
        year=2017,
        venue="arXiv 1705.07878",
        section="from memory",
    )

    codec: CodecOption | object = "terngrad_shared"
