"""PowerSGD: sends each gradient matrix as two low-rank factors, found by one power iteration."""

from __future__ import annotations

from dataclasses import dataclass

from geartrain.comm.exchange_options import CodecOption
from geartrain.core.options.fields import Count
from geartrain.core.strategy import Paper
from geartrain.strategies.compressed.preset import DDPPreset


@dataclass(frozen=True, kw_only=True)
class PowerSGD(DDPPreset):
    """Compresses gradients into low-rank factors that can be summed by all-reduce.

        M_i = weight_i * g_i + e_i                 flattened to n x m from dim 1; vectors are not compressed
        P   = sum_i M_i Q                          all-reduce; Q (m x r) is from the previous step (warm start)
        P   <- orthonormal columns of P
        Q   = sum_i M_i^T P                        all-reduce
        g   <- P Q^T,   e_i <- M_i - P P^T M_i     so that  g + sum_i e_i = sum_i M_i

    Here g_i is the gradient of worker i, weight_i its fraction of the global batch, and e_i its error-feedback
    residual.

    Differs from the paper: gradients are weighted first, so P and Q are sums; vectors are sent together with Q; columns
    are orthonormalized by QR, which also handles rank-deficient matrices; there are no uncompressed warm-up steps.

    Costs, per worker and step: 2 (W - 1)/W times 4 r (n + m) bytes per matrix (fp32, ring), plus the vectors, in two
    all-reduces per bucket. Error feedback stores one copy of the gradients. Each matrix takes four matmuls
    with r columns. W is the number of workers.

    Use it if all-reduce is too slow and the layers are large matrices: its traffic does not grow with W, unlike that of
    sparse methods. Models of vectors and small convolutions gain little. Without error feedback, long runs converge
    worse.

    Example:
        >>> str(PowerSGD(rank=4))
        'powersgd:rank=4'
    """

    name = "powersgd"
    summary = "low-rank compression: sends each gradient matrix as two thin factors"
    paper = Paper(
        title="PowerSGD: Practical Low-Rank Gradient Compression for Distributed Optimization",
        authors="Thijs Vogels, Sai Praneeth Karimireddy, Martin Jaggi",
        year=2019,
        venue="arXiv 1905.13727",
        section="from memory, and from the authors' code, epfml/powersgd",
    )

    codec: CodecOption | object = "low_rank"
    rank: Count | None = 2
