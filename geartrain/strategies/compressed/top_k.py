"""Top-k: each worker sends its k largest gradient values and their indices, and keeps the rest."""

from __future__ import annotations

from dataclasses import dataclass

from geartrain.comm.exchange_options import CodecOption
from geartrain.core.options.fields import Proportion
from geartrain.core.strategy import Paper
from geartrain.strategies.compressed.preset import DDPPreset


@dataclass(frozen=True, kw_only=True)
class TopK(DDPPreset):
    """Sends the largest gradient values and accumulates the others for later steps.

        u_i  = weight_i * g_i + e_i
        S_i  = indices of the k largest |u_i|,  k = max(1, floor(density * n))  per bucket
        g   <- sum_i u_i on S_i,                one all-gather of (values, indices)
        e_i <- u_i with S_i zeroed              so that  sent + new e = gradient + old e, bit for bit

    Here g_i is the gradient of worker i, weight_i its fraction of the global batch, and e_i its error-feedback
    residual.

    Differs from the paper: k is counted per bucket, not over the whole gradient, unless there is one bucket; gradients
    are weighted by their sample counts first, so nothing is divided by W; there is no density warm-up. The
    survey's code sends a density of 0.001.

    Costs, per worker and step: (W - 1) k (element_size + 4) bytes in W - 1 messages per bucket. With fp32 and density
    0.01, a payload is 2 % of the gradient size. A ring all-reduce sends 2 (W - 1)/W times the gradient size, so top-k
    sends W % as much. One copy of the gradients is stored, two with momentum correction. Selection reads each
    bucket several times.

        T = (W - 1) alpha + (W - 1) P/B,   P = k (element_size + 4)        by the cluster's all-gather

    Here W is the number of workers, alpha the latency of a message, and B the link bandwidth.

    Use it with few workers on a slow network: its traffic grows with W, which `gtop_k` avoids. With small layers or a
    fast network, selecting the values takes longer than it saves. If the optimizer has momentum, values that are sent
    late get no momentum; `momentum_correction` fixes that.

    Example:
        >>> str(TopK(density=0.001))
        'top_k:density=0.001'
    """

    name = "top_k"
    summary = "sends only the largest gradient values, the rest later (error feedback)"
    paper = Paper(
        title="A Quantitative Survey of Communication Optimizations in Distributed Deep Learning",
        authors="Shaohuai Shi, Zhenheng Tang, Xiaowen Chu, Chengjian Liu, Wei Wang, Bo Li",
        year=2021,
        venue="IEEE Network 35(3), arXiv 2005.13247",
        section="abstract, the authors' code and their table of results; momentum correction "
        "(arXiv 1712.01887) from memory",
    )

    codec: CodecOption | object = "top_k"
    density: Proportion | None = 0.01
