"""signSGD: one bit per number."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from geartrain.distributed.compression.sign import ScaledSign, Sign
from geartrain.distributed.exchange.gather_sum import GatherSum
from geartrain.distributed.exchange.recipe import Parts, Recipe
from geartrain.strategies import papers
from geartrain.training.authoring import Needs, Size


@dataclass(frozen=True, kw_only=True)
class SignSGD(Recipe):
    """Gradients as signs.

        kind=error_feedback:   u_i = weight_i * g_i + e_i,   c_i = (||u_i||_1 / n) sgn(u_i)  per tensor
                               g <- sum_i c_i,   e_i <- u_i - c_i
        kind=majority:         g <- sgn(sum_i sgn(g_i))      each worker has a vote, whatever its share of the samples

    Zero counts as positive; where votes are even, g is 0.

    Differs from the paper: votes are gathered by all workers, so that one bit goes up and W - 1 come down, where a
    server would send one down; no sign of the momentum (Signum).

    Args:
        kind: "error_feedback": signs with the mean size of each tensor; what they miss is added to the next gradient;
            "majority": signs only, each element follows the majority.
        bucket_size: largest size of a bucket of gradients; none: one bucket.
        overlap: send a bucket during backward.

    Costs, per worker and step, for n numbers in T tensors: (W - 1) (n/8 + T element) bytes in W - 1 messages per
    bucket, majority (W - 1) (n + 1)/8; decoding W payloads. Error feedback keeps one copy of the gradients.

    Use it with few workers on a very slow network. With "majority", every element changes by the learning rate in every
    step, so the rate must be far below that of plain SGD (as with Adam). With more than 32 workers, gathering signs
    sends as much as an all-reduce of fp32.

    Example:
        >>> str(SignSGD(kind="majority"))
        'sign_sgd:kind=majority'
    """

    name = "sign_sgd"
    paper = papers.SIGN_SGD
    effect = "lossy"
    needs = Needs(attachable=True)

    kind: Literal["error_feedback", "majority"] = "error_feedback"
    bucket_size: Size | None = 25 * 2**20
    overlap: bool = True

    @property
    def parts(self) -> Parts:
        """What it is made of."""
        votes = self.kind == "majority"
        return Parts(
            codec=Sign() if votes else ScaledSign(),
            exchange=GatherSum(),
            feedback="none" if votes else "error_feedback",
            bucket_size=self.bucket_size,
            overlap=self.overlap,
        )
