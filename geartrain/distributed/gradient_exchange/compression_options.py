"""The names of codecs, exchanges and kinds of error feedback."""

from __future__ import annotations

from typing import Literal

ErrorFeedbackMode = Literal["none", "error_feedback", "momentum_correction"]
ExchangeName = Literal["all_reduce", "gather_sum", "gtopk_tree"]
CodecName = Literal[
    "none", "fp16", "bf16", "top_k", "random_k", "qsgd", "terngrad", "terngrad_shared", "sign", "scaled_sign"
]
