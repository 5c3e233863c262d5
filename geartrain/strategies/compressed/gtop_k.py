"""gTop-k: of all workers' largest numbers only the k largest of their sum are applied, the same on all workers."""

from __future__ import annotations

from dataclasses import dataclass

from geartrain.distributed.compression import top_k
from geartrain.distributed.exchange.gtopk_tree import GTopKTree
from geartrain.distributed.exchange.recipe import Feedback, Parts, Recipe
from geartrain.strategies import papers
from geartrain.strategies.data_parallel.synchronous import Synchronous
from geartrain.training.authoring import Equivalence, Needs, Share, Size


@dataclass(frozen=True, kw_only=True)
class GTopK(Recipe):
    """Sparse gradients whose traffic does not grow with the workers but by their logarithm.

        u_i  = weight_i * g_i + e_i,   S_i = places of the k largest |u_i|,   e_i <- u_i with S_i zeroed
        tree: in round d = 1, 2, 4, ... pairs of workers merge their k (value, place) pairs: values at common places are
              added, and the k largest of the union go on; worker 0 broadcasts its k pairs, places S
        g   <- those values
        e_i <- e_i + u_i on S_i without S

    so that sum_i e_i + g = sum_i u_i, but for numbers cut inside the tree whose place survives through another branch:
    they are in S, so nobody takes them back.

    Differs from the paper: any number of workers; places travel as whole numbers, not as floats; k is counted per
    bucket.

    Args:
        density: share of the elements that is sent and applied, in (0, 1]; 0.001 in the authors' code, 0.01 here.
        feedback: as for `top_k`.
        bucket_size: largest size of a bucket of gradients; none: one bucket.
        overlap: send a bucket during backward, merging included.

    Costs, per worker and step, for P = k (element + 4) bytes per bucket: at most P up and P log2 W down the tree. The
    same memory as `top_k`.

        T = 2 ceil(log2 W) (alpha + P/B) + ceil(log2 W) merges

    exact for a power of two on links alike; otherwise rounds overlap, and it is above what a step takes.

    Use it instead of `top_k` with many workers. Each step applies k values instead of up to W k, so a step makes less
    progress.

    Example:
        >>> str(GTopK(density=0.001))
        'gtop_k:density=0.001'
    """

    name = "gtop_k"
    paper = papers.GTOP_K
    effect = "lossy"
    needs = Needs(lanes=True, attachable=True)

    density: Share = 0.01
    feedback: Feedback = "error_feedback"
    bucket_size: Size | None = 25 * 2**20
    overlap: bool = True

    @property
    def parts(self) -> Parts:
        """What it is made of."""
        return Parts(
            codec=top_k.TopK(density=self.density),
            exchange=GTopKTree(),
            feedback=self.feedback,
            bucket_size=self.bucket_size,
            overlap=self.overlap,
        )

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (
            Equivalence(GTopK(density=1.0), "equals", Synchronous()),
            Equivalence(GTopK(density=1.0, feedback="none", bucket_size=64, overlap=False), "equals", Synchronous()),
        )
