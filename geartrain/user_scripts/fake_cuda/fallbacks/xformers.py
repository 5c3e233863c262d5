"""The attention of xFormers, built on `scaled_dot_product_attention`."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise
from types import SimpleNamespace
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from geartrain.user_scripts.fake_cuda.fallbacks.usage import report_fallback
from geartrain.user_scripts.fake_cuda.unsupported import reject_unsupported_options


class LowerTriangularMask:
    """The causal mask."""


class BlockDiagonalMask:
    """The mask of sequences that are packed into one row. Its attributes have the names of xFormers' own class."""

    def __init__(self, q_seqinfo: Any, k_seqinfo: Any) -> None:
        self.q_seqinfo = q_seqinfo
        self.k_seqinfo = k_seqinfo

    @classmethod
    def from_seqlens(cls, q_seqlen: Sequence[int], kv_seqlen: Sequence[int] | None = None, device: Any = None) -> Any:
        queries = SimpleNamespace(seqstart_py=[0, *accumulate(q_seqlen)])
        keys = SimpleNamespace(seqstart_py=[0, *accumulate(kv_seqlen or q_seqlen)])
        return cls(queries, keys)

    def make_causal(self) -> BlockDiagonalCausalMask:
        return BlockDiagonalCausalMask(self.q_seqinfo, self.k_seqinfo)

    def split(self, packed: Tensor) -> list[Tensor]:
        """Undo the packing. DINOv2 sets `_batch_sizes`, the number of sequences of each tensor."""
        starts = self.q_seqinfo.seqstart_py
        batch_sizes = vars(self).get("_batch_sizes") or [1] * (len(starts) - 1)
        lengths = [starts[end] - starts[begin] for begin, end in pairwise([0, *accumulate(batch_sizes)])]
        parts = zip(torch.split(packed, lengths, dim=1), batch_sizes, strict=True)
        return [part.reshape(size, -1, *packed.shape[2:]) for part, size in parts]


class BlockDiagonalCausalMask(BlockDiagonalMask):
    """The same, with causal attention within each sequence."""


def _attend_packed(query: Tensor, key: Tensor, value: Tensor, mask: Any, p: float, scale: Any) -> Tensor:
    starts = mask.q_seqinfo.seqstart_py, mask.k_seqinfo.seqstart_py
    bounds = [torch.tensor(side, dtype=torch.int32).to(query.device, non_blocking=True) for side in starts]
    longest = [max(end - begin for begin, end in pairwise(side)) for side in starts]
    is_causal = type(mask).__name__ == BlockDiagonalCausalMask.__name__
    inputs = [tensor.squeeze(0) for tensor in (query, key, value)]
    out: Tensor = torch.ops.aten._flash_attention_forward(*inputs, *bounds, *longest, p, is_causal, False, scale=scale)[
        0
    ]
    return out.unsqueeze(0)


def memory_efficient_attention(
    query: Tensor, key: Tensor, value: Tensor, attn_bias: Any = None, p: float = 0.0, scale: Any = None, op: Any = None
) -> Tensor:
    """Attend. Inputs have shape (batch, length, heads, head size), or lack the heads."""
    report_fallback("xFormers' attention")
    if type(attn_bias).__name__ in _PACKED_MASKS and query.dim() == 4:
        return _attend_packed(query, key, value, attn_bias, p, scale)
    is_causal = type(attn_bias).__name__ == LowerTriangularMask.__name__
    mask = attn_bias if isinstance(attn_bias, Tensor) and not is_causal else None
    if not is_causal and mask is None:
        reject_unsupported_options("xFormers' attention", {"this attn_bias": attn_bias})
    if query.dim() == 3:
        inputs = [tensor.unsqueeze(1) for tensor in (query, key, value)]
        mask = None if mask is None else mask.unsqueeze(-3)
    else:
        inputs = [tensor.transpose(1, 2) for tensor in (query, key, value)]
    out = F.scaled_dot_product_attention(inputs[0], inputs[1], inputs[2], mask, p, is_causal, scale=scale)
    return out.squeeze(1) if query.dim() == 3 else out.transpose(1, 2).contiguous()


_PACKED_MASKS = {"BlockDiagonalMask": BlockDiagonalMask, "BlockDiagonalCausalMask": BlockDiagonalCausalMask}
_MASKS = {"LowerTriangularMask": LowerTriangularMask, **_PACKED_MASKS}
XFORMERS_MODULES: dict[str, dict[str, Any]] = {
    "xformers.ops": {"memory_efficient_attention": memory_efficient_attention, "unbind": torch.unbind, **_MASKS},
    "xformers.ops.fmha": {"memory_efficient_attention": memory_efficient_attention, **_MASKS},
    "xformers.ops.fmha.attn_bias": _MASKS,
}
"""The contents of the stand-in modules, by module name."""
