"""The codecs, exchanges and aggregators by name. Which of them go together follows from what each declares."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, fields, is_dataclass, replace
from typing import Any, Protocol

import torch

from geartrain.comm.codecs.base import Codec
from geartrain.comm.codecs.blockwise import BlockwiseInt, BlockwiseInt2
from geartrain.comm.codecs.dense import Cast, Dense
from geartrain.comm.codecs.low_rank import LowRank
from geartrain.comm.codecs.qsgd import QSGDCodec
from geartrain.comm.codecs.random_k import RandomK
from geartrain.comm.codecs.rotated import RotatedInt4
from geartrain.comm.codecs.sign import ScaledSign, Sign
from geartrain.comm.codecs.terngrad import SharedTernGradCodec, TernGradCodec
from geartrain.comm.codecs.top_k import TopKCodec
from geartrain.comm.collectives.registry import ALL_REDUCES
from geartrain.comm.exchange.aggregators import Aggregator, Median
from geartrain.comm.exchange.all_gather import AllGather
from geartrain.comm.exchange.all_reduce import AllReduce
from geartrain.comm.exchange.all_to_all import AllToAll
from geartrain.comm.exchange.base import Exchange
from geartrain.comm.exchange.gtop_k import GTopKTree
from geartrain.comm.exchange.server import Server
from geartrain.common.errors import IncompatibleComponents
from geartrain.core.options.user_part import UserPart

CODECS: dict[str, Codec] = {
    "none": Dense(),
    "fp16": Cast(dtype=torch.float16),
    "bf16": Cast(dtype=torch.bfloat16),
    "int8": BlockwiseInt(bits=8, block_size=256),
    "int4": RotatedInt4(block_size=64),
    "int2": BlockwiseInt2(block_size=128),
    "top_k": TopKCodec(),
    "random_k": RandomK(),
    "low_rank": LowRank(),
    "qsgd": QSGDCodec(),
    "terngrad": TernGradCodec(),
    "terngrad_shared": SharedTernGradCodec(),
    "sign": Sign(),
    "scaled_sign": ScaledSign(),
}
"""The codecs with their default settings."""

UNROTATED_INT4 = BlockwiseInt(bits=4, block_size=128)
"""What "int4" means for changes in weights, and with error feedback."""

EXCHANGES: dict[str, Exchange] = {
    **{algorithm: AllReduce(algorithm) for algorithm in ALL_REDUCES},
    "all_to_all": AllToAll(),
    "all_gather": AllGather(),
    "gtopk_tree": GTopKTree(),
    "server": Server(),
}
"""The exchanges. "auto" takes the first that has no objection."""

AGGREGATORS: dict[str, Aggregator | None] = {"mean": None, "median": Median()}
"""The mean needs no aggregator, because exchanges can compute it in transit."""


@dataclass(frozen=True, kw_only=True)
class ExchangeParts:
    """Parts that work together."""

    codec: Codec
    exchange: Exchange
    aggregator: Aggregator | None = None
    error_feedback: bool = False

    @property
    def is_lossless(self) -> bool:
        return self.codec.is_lossless and self.exchange.is_lossless and self.aggregator is None

    @property
    def marks_unused(self) -> bool:
        """Whether the result shows which parameters no worker has used; see `is_gradient_unused`."""
        is_plain_sum = self.aggregator is None and not self.error_feedback and not self.exchange.uses_server
        return self.exchange.marks_unused or (self.codec.keeps_negative_zero and is_plain_sum)

    @property
    def all_reduce_algorithm(self) -> str | None:
        """The algorithm if the values are all-reduced in place, without a codec. Otherwise None."""
        if type(self.codec) is Dense and type(self.exchange) is AllReduce:
            return self.exchange.algorithm
        return None

    @property
    def has_two_phases(self) -> bool:
        return self.exchange.has_two_phases or self.codec.statistic_reduction is not None

    def check_num_workers(self, num_workers: int) -> None:
        """Raise `IncompatibleComponents` if summing the payloads of `num_workers` could overflow."""
        limit = self.codec.max_workers
        if limit is not None and num_workers > limit and isinstance(self.exchange, AllReduce | Server):
            raise IncompatibleComponents(
                f"the sum of this codec's payloads supports at most {limit} workers; got {num_workers}.\n"
                f"  use at most {limit} workers, or exchange=all_gather"
            )


class SelectsParts(Protocol):
    """Options that select the parts of an exchange, such as a strategy with `ExchangeOptions`."""

    @property
    def exchange_parts(self) -> ExchangeParts: ...


def configured_codec(
    choice: object, settings: Mapping[str, object], required: Collection[str], *, rotates: bool
) -> Codec:
    """Return the codec for the value of the option `codec`, with those `settings` for which it has a field.

    Args:
        rotates: Whether "int4" rotates its blocks.

    Raises:
        IncompatibleComponents: If it has no field for a `required` setting.
    """
    codec = _find(choice, CODECS)
    if choice == "int4" and not rotates:
        # Changes of weights keep plain rounding, with which the leaderboard was recorded; so does error feedback.
        codec = UNROTATED_INT4
    for key, value in settings.items():
        if _has_setting(codec, key):
            codec = replace(codec, **{key: value})
        elif key in required:
            names = ", ".join(name for name, other in CODECS.items() if _has_setting(other, key))
            raise IncompatibleComponents(f"{key}={value} does not apply to codec={choice}.\n  use: codec={names}")
    configured: Codec = codec
    return configured


def select_parts(
    codec: Codec, *, error_feedback: bool | None, exchange: str, aggregator: object, strategy: object
) -> ExchangeParts:
    """Return the parts for the values of the options. Raise `IncompatibleComponents` if they have no meaning together.

    Args:
        strategy: Only for error messages.
    """
    rule = _find(aggregator, AGGREGATORS)
    if error_feedback is None:
        error_feedback = codec.needs_error_feedback
    if error_feedback:
        _check_error_feedback(codec, strategy)
        codec = codec.for_error_feedback()
    selected = _select_exchange(exchange, codec, rule, error_feedback, strategy)
    return ExchangeParts(codec=codec, exchange=selected, aggregator=rule, error_feedback=error_feedback)


def _codec_names(condition: Callable[[Codec], bool]) -> str:
    return ", ".join(name for name, codec in CODECS.items() if condition(codec))


def _find(value: object, by_name: dict[str, Any]) -> Any:
    return value.build() if isinstance(value, UserPart) else by_name[str(value)]


def _has_setting(codec: Codec, key: str) -> bool:
    return is_dataclass(codec) and any(field.name == key for field in fields(codec))


def _check_error_feedback(codec: Codec, strategy: object) -> None:
    if codec.is_lossless:
        reason = "is lossless"
    elif not codec.has_bounded_error:
        reason = "can have an error larger than the values, so the residual would grow"
    else:
        return
    names = _codec_names(lambda other: other.has_bounded_error and not other.is_lossless)
    raise IncompatibleComponents(
        f"error feedback needs a codec with a small error, but this one {reason}.\n"
        f"  got: {strategy}\n"
        f"  use: codec={names}; or error_feedback=false"
    )


def _select_exchange(
    name: str, codec: Codec, aggregator: Aggregator | None, error_feedback: bool, strategy: object
) -> Exchange:
    objections = {name: exchange.objection(codec, aggregator, error_feedback) for name, exchange in EXCHANGES.items()}
    fitting = [name for name, objection in objections.items() if objection is None]
    subject = f"exchange={name}"
    if name == "auto" and isinstance(codec, RotatedInt4) and aggregator is None:  # the codec that costs most
        return AllToAll(gathers_between_two=True)
    if name == "auto":
        name = fitting[0] if fitting else "all_gather"
        subject = f"no exchange fits these options. The most general one, {name},"
    if name in fitting:
        return EXCHANGES[name]

    alternatives = []
    if fitting:
        alternatives.append(f"exchange={', '.join(fitting)}")
    elif aggregator is not None:
        alternatives.append("aggregator=mean")
    names = _codec_names(lambda other: EXCHANGES[name].objection(other, aggregator, error_feedback) is None)
    if names:
        alternatives.append(f"codec={names}")
    raise IncompatibleComponents(
        f"{subject} {objections[name]}.\n  got: {strategy}\n  use: {'; or '.join(alternatives)}"
    )
