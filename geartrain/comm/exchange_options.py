"""The options that say how workers combine their gradients, or their changes in weights. They need no PyTorch."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal, get_args

from geartrain.core.options.fields import Count, OptionGroup, Proportion, Range, UserClass, changed_options
from geartrain.core.services import ServicePlacement
from geartrain.core.strategy import Roles

if TYPE_CHECKING:
    from geartrain.comm.exchange.parts import ExchangeParts

CodecName = Literal[
    "none",
    "fp16",
    "bf16",
    "int8",
    "int4",
    "int2",
    "top_k",
    "random_k",
    "low_rank",
    "qsgd",
    "terngrad",
    "terngrad_shared",
    "sign",
    "scaled_sign",
]
AllReduceAlgorithm = Literal["native", "ring", "halving_doubling", "recursive_doubling", "tree", "hierarchical"]
ExchangeName = Literal["auto", AllReduceAlgorithm, "all_to_all", "all_gather", "gtopk_tree", "server"]

CodecOption = Annotated[CodecName, UserClass("geartrain.comm.codecs.base:Codec")]
AggregatorOption = Annotated[Literal["mean", "median"], UserClass("geartrain.comm.exchange.aggregators:Aggregator")]

CODEC_SETTINGS = ("density", "levels", "block_size", "rank", "warm_start", "min_ratio")
"""The options that set the codec's field of the same name."""


@dataclass(frozen=True, kw_only=True)
class CodecOptions(OptionGroup):
    """What the workers send.

    Args:
        codec: "none"; "fp16", "bf16": rounded; "int8", "int4", "int2": rounded in blocks, each with its own scale;
            without error feedback, "int4" first rotates each block of gradients, as in EDEN, and keeps its length;
            "top_k": the largest values and their indices; "random_k": values at random indices that all workers share;
            "low_rank": two thin factors per matrix; "qsgd": stochastic rounding to levels of a norm; "terngrad":
            stochastic rounding to -s, 0 or s; "terngrad_shared": the same, with one s for all workers; "sign": signs
            only, as votes; "scaled_sign": signs and a mean magnitude; or your own `geartrain.Codec`.
        density: fraction of the elements that "top_k" and "random_k" send; none: 0.01.
        levels: number of levels of "qsgd"; none: 7, which takes 4 bits per value.
        block_size: number of values that share one scale; none: 256 for "int8", 128 for "int4" and "int2", 64 for
            rotated "int4", 512 for "qsgd".
        rank: number of columns of the factors of "low_rank"; none: 2.
        warm_start: "low_rank" starts from the last round's factor, otherwise from a random one; none: true.
        min_ratio: "low_rank" compresses a matrix only if it has more than this many times the elements of its factors;
            none: 2.
        error_feedback: add the compression error to the next round's values; none: only for "int2", "top_k",
            "low_rank" and "scaled_sign", which learn badly without it.
    """

    sends_gradients: ClassVar[bool] = True
    """Whether the values are gradients. Otherwise they are changes in weights."""

    codec: CodecOption | object = "none"
    density: Proportion | None = None
    levels: Annotated[int, Range(1, 127)] | None = None
    block_size: Count | None = None
    rank: Count | None = None
    warm_start: bool | None = None
    min_ratio: float | None = None
    error_feedback: bool | None = None

    @property
    def has_codec_options(self) -> bool:
        """Whether any of these options asks for something, which only PyTorch can check."""
        sets_codec = not set(changed_options(self)).isdisjoint(CODEC_SETTINGS)
        return self.codec != "none" or bool(self.error_feedback) or sets_codec

    def parts_with(self, exchange: str = "auto", aggregator: object = "mean") -> ExchangeParts:
        """Return the codec with that exchange and aggregator, or raise `IncompatibleComponents`. Imports PyTorch."""
        from geartrain.comm.exchange.parts import configured_codec, select_parts

        settings = {key: getattr(self, key) for key in CODEC_SETTINGS if getattr(self, key) is not None}
        # Plain rounding sets a block's small gradients to zero in every step, unless a residual collects them.
        rotates = self.sends_gradients and not self.error_feedback
        # A preset's own defaults do not stand in the way of another codec.
        codec = configured_codec(self.codec, settings, required=changed_options(self), rotates=rotates)
        return select_parts(
            codec, error_feedback=self.error_feedback, exchange=exchange, aggregator=aggregator, strategy=self
        )


@dataclass(frozen=True, kw_only=True)
class ExchangeOptions(CodecOptions, OptionGroup):
    """What the workers send, on which route, and how it is combined.

    Args:
        exchange: "auto": the first of "native", "all_to_all" and "all_gather" that fits the codec and the aggregator.
            "native": the backend's all-reduce. geartrain's own all-reduces are identical on every engine: "ring";
            "halving_doubling", "recursive_doubling" and "tree" for small buckets; "hierarchical" for nodes with several
            workers. "all_to_all": each worker sums one part in float32, and all gather the sums; "all_gather": every
            worker gets all payloads, so traffic grows with the workers; "gtopk_tree": the k largest values of the sum;
            "server": all upload to one more rank, which sends back the result, as in `fedavg`.
        aggregator: "mean", weighted by samples; "median" of each element; or your own `geartrain.Aggregator`.
    """

    exchange: ExchangeName = "auto"
    aggregator: AggregatorOption | object = "mean"

    @property
    def all_reduce_algorithm(self) -> str | None:
        """The algorithm if the values are only all-reduced as they are, which needs no other part. Otherwise None."""
        if self.codec != "none" or self.aggregator != "mean":
            return None
        if self.exchange == "auto":
            return "native"
        return self.exchange if self.exchange in get_args(AllReduceAlgorithm) else None

    @property
    def exchange_parts(self) -> ExchangeParts:
        """The codec, exchange and aggregator that the options select. This imports PyTorch."""
        return self.parts_with(self.exchange, self.aggregator)

    @property
    def is_lossless(self) -> bool:
        """Whether the result is the weighted mean, up to floating-point rounding."""
        return self.all_reduce_algorithm is not None or self.exchange_parts.is_lossless

    def exchange_roles(self, num_workers: int) -> Roles:
        """Check the options for this many workers, and return the server that they need, if any."""
        self.check_exchange(num_workers)
        if self.exchange == "server":
            return Roles((ServicePlacement("server", may_colocate=True),))
        return Roles()

    def check_exchange(self, num_workers: int = 1) -> None:
        """Raise `IncompatibleComponents` if the options have no meaning together, or for this many workers."""
        if self.all_reduce_algorithm is None or self.has_codec_options:
            self.exchange_parts.check_num_workers(num_workers)
