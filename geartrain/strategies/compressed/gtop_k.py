"""gTop-k: merges the workers' top-k gradients and applies only the k largest values of the sum."""

from __future__ import annotations

from dataclasses import dataclass

from geartrain.comm.exchange_options import CodecOption, ExchangeName
from geartrain.core.options.fields import Proportion
from geartrain.core.strategy import Paper
from geartrain.strategies.compressed.preset import DDPPreset


@dataclass(frozen=True, kw_only=True)
class GTopK(DDPPreset):
    """Sparsifies gradients so that traffic grows only logarithmically with the number of workers.

        u_i  = weight_i * g_i + e_i,   S_i = indices of the k largest |u_i|,   e_i <- u_i with S_i zeroed
        tree: in round d = 1, 2, 4, ... pairs of workers merge their k (value, index) pairs: values at common indices
              are added, and the k largest of the union are kept; worker 0 broadcasts its k pairs, with indices S
        g   <- those values
        e_i <- e_i + u_i on S_i without S

    Here g_i is the gradient of worker i, weight_i its fraction of the global batch, and e_i its error-feedback
    residual.

    Thus sum_i e_i + g = sum_i u_i, except for values that are dropped inside the tree while their index survives
    through another branch. Their index is in S, so no worker restores them.

    Differs from the paper: any number of workers is supported; indices are sent as integers instead of floats; k is
    counted per bucket. The authors' code sends a density of 0.001.

    Costs, per worker and step, for P = k (element_size + 4) bytes per bucket: at most P up and P log2 W down the tree.
    The same memory as `top_k`.

        T = 2 ceil(log2 W) (alpha + P/B) + ceil(log2 W) merges

    The formula is exact if W is a power of two and all links are identical. Otherwise rounds overlap, and it
    overestimates the time.

    Here W is the number of workers, alpha the latency of a message, and B the link bandwidth.

    Use it instead of `top_k` with many workers. Each step applies k values instead of up to W k, so a step makes less
    progress.

    Example:
        >>> str(GTopK(density=0.001))
        'gtop_k:density=0.001'
    """

    name = "gtop_k"
    summary = "sends only the largest values of the summed gradient, merged pairwise in a tree"
    paper = Paper(
        title="A Distributed Synchronous SGD Algorithm with Global Top-k Sparsification for Low Bandwidth Networks",
        authors="Shaohuai Shi and others",
        year=2019,
        venue="arXiv 1901.04359",
        section="from memory, and from the code of the survey arXiv 2005.13247",
    )

    codec: CodecOption | object = "top_k"
    density: Proportion | None = 0.01
    exchange: ExchangeName = "gtopk_tree"
