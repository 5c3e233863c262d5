"""Compressed: gradients through a codec and an exchange of one's choice, bucket by bucket, beside backward."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Annotated

from geartrain.common.errors import IncompatibleParts
from geartrain.distributed.compression.base import Codec
from geartrain.distributed.compression.qsgd import QSGD
from geartrain.distributed.compression.random_k import RandomK
from geartrain.distributed.compression.top_k import TopK
from geartrain.distributed.exchange.recipe import CODECS, EXCHANGES, CodecName, ExchangeName, Feedback, Parts, Recipe
from geartrain.strategies import papers
from geartrain.strategies.data_parallel.synchronous import Synchronous
from geartrain.training.authoring import Equivalence, Needs, Range, Share, Size


@dataclass(frozen=True, kw_only=True)
class Compressed(Recipe):
    """Gradients through any codec and exchange that fit.

        u_i  = weight_i * g_i (+ e_i)        e_i: what earlier steps left out, with error feedback
        g   <- exchange over the workers of codec(u_i)
        w   <- w - lr * g                    on every worker, with the task's optimizer

    Differs from the paper: buckets of one byte are WFBP, and one bucket without overlap is BSP with all-reduce; its
    tensor partition with priorities is not here, and its merge rule is `mg_wfbp`.

    Args:
        codec: "none"; "fp16", "bf16": rounded; "top_k": the largest values and their places; "random_k": values at
            random places, the same on all workers; "qsgd": random rounding to levels of a norm; "terngrad": random
            rounding to -s, 0 or s; "terngrad_shared": the same, with one s for all workers; "sign": signs only, as
            votes; "scaled_sign": signs and a mean size.
        density: share of the elements that "top_k" and "random_k" send, in (0, 1]; none: 0.01 for these codecs.
        levels: number of levels of "qsgd", 1 to 127; none: 7, which makes 4 bits.
        exchange: "all_reduce": the backend's sum; "gather_sum": every worker gets the data of all others and sums it;
            "gtopk_tree": the k largest values of all workers.
        error_feedback: add what the codec left out to the next gradient.
        momentum_correction: error feedback that applies the optimizer's momentum before the codec selects.
        bucket_size: largest size of a bucket of gradients; none: one bucket; 1B: one bucket per tensor (WFBP).
        overlap: send a bucket during backward.

    Costs, per worker and step, for a payload of P bytes on W workers, per bucket: all_reduce 2 P (W - 1)/W bytes by a
    ring; gather_sum P (W - 1); gtopk_tree P at most log2 W + 1 times. What is counted is what is sent: bits are packed,
    pairs have their places with them, and sums are as wide as they must be. Feedback keeps one copy of the gradients,
    momentum correction two. Encoding takes the device's time, in the middle of backward.

    Use it to compare codecs and exchanges, or if the network limits the step time. Do not use it if encoding takes
    longer than it saves: with many small tensors or a fast network. The traffic of gathering grows with W, that of
    all-reduce does not.

    Example:
        >>> str(Compressed(codec="top_k", exchange="gather_sum", error_feedback=True))
        'compressed:codec=top_k,exchange=gather_sum,error_feedback=true'
    """

    name = "compressed"
    paper = papers.COMM_SURVEY
    effect = "lossy"
    needs = Needs(lanes=True, attachable=True)

    codec: CodecName = "fp16"
    density: Share | None = None
    levels: Annotated[int, Range(1, 127)] | None = None
    exchange: ExchangeName = "all_reduce"
    error_feedback: bool = False
    momentum_correction: bool = False
    bucket_size: Size | None = 25 * 2**20
    overlap: bool = True

    def __post_init__(self) -> None:
        super().__post_init__()
        self._refuse_ignored()
        self.parts.check(self)

    def _refuse_ignored(self) -> None:
        for key, fitting in (("density", ("top_k", "random_k")), ("levels", ("qsgd",))):
            value = getattr(self, key)
            if value is not None and self.codec not in fitting:
                raise IncompatibleParts(
                    f"{key}={value} means nothing to codec={self.codec}.\n  fits:   codec={' or '.join(fitting)}"
                )
        if self.error_feedback and self.momentum_correction:
            raise IncompatibleParts(
                "momentum correction is error feedback already.\n"
                "  fits:   momentum_correction=true with error_feedback=false, or the other way round"
            )

    @property
    def parts(self) -> Parts:
        """The parts that the settings name."""
        feedback: Feedback = "error_feedback" if self.error_feedback else "none"
        return Parts(
            codec=self._codec(),
            exchange=EXCHANGES[self.exchange],
            feedback="momentum_correction" if self.momentum_correction else feedback,
            bucket_size=self.bucket_size,
            overlap=self.overlap,
        )

    def _codec(self) -> Codec:
        codec = CODECS[self.codec]
        if isinstance(codec, RandomK):
            codec = replace(codec, unbiased=not self.error_feedback)
        if isinstance(codec, RandomK | TopK) and self.density is not None:
            return replace(codec, density=self.density)
        if isinstance(codec, QSGD) and self.levels is not None:
            return replace(codec, levels=self.levels)
        return codec

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (
            Equivalence(Compressed(codec="none"), "equals", Synchronous()),
            Equivalence(Compressed(codec="none", exchange="gather_sum", bucket_size=64), "equals", Synchronous()),
            Equivalence(Compressed(codec="none", bucket_size=1), "equals", Synchronous(bucket_size=1)),
            Equivalence(Compressed(codec="random_k", density=1.0), "equals", Synchronous()),
            Equivalence(Compressed(codec="top_k", density=1.0, exchange="gather_sum"), "equals", Synchronous()),
        )
