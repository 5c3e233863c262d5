"""Causal multi-head self-attention, as in GPT-2.

    heads    q, k, v = x Wq, x Wk, x Wv          split into heads of size hidden_size / num_heads
    scores   s = q k' / sqrt(head_dim)           -inf at future positions
    out      (softmax(s) v) Wo

The explicit variant uses plain matmuls, so every device runs the same operators. Fused kernels differ between devices
in name and saved tensors, so their timing tables are not portable. The fused variant is one kernel that never
materializes the scores; it is traced as the CUDA kernel.

Source: Vaswani et al.: Attention is all you need (2017, arXiv 1706.03762, section 3.2). Fused: Dao et al.:
FlashAttention (2022, arXiv 2205.14135).
"""

from __future__ import annotations

import math

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from geartrain.common.errors import ConfigurationError


class SelfAttention(nn.Module):
    """Causal self-attention with input and output of shape `(batch, seq_len, hidden_size)`.

    Args:
        hidden_size: Size of the hidden states, a multiple of `num_heads`.
        num_heads: Number of heads.
        seq_len: Maximum sequence length.
        dropout: Dropout probability of the attention weights.
        fused: Whether to use a fused attention kernel.
    """

    mask: Tensor | None

    def __init__(
        self, hidden_size: int, num_heads: int, *, seq_len: int, dropout: float = 0.0, fused: bool = False
    ) -> None:
        super().__init__()
        if hidden_size % num_heads:
            raise ConfigurationError(f"num_heads={num_heads} must divide hidden_size={hidden_size}")
        self.num_heads = num_heads
        self.head_dim = hidden_size // num_heads
        self.dropout = dropout
        self.query = nn.Linear(hidden_size, hidden_size)
        self.key = nn.Linear(hidden_size, hidden_size)
        self.value = nn.Linear(hidden_size, hidden_size)
        self.out = nn.Linear(hidden_size, hidden_size)
        causal_mask = None if fused else torch.ones(seq_len, seq_len, dtype=torch.bool).triu(1)
        self.register_buffer("mask", causal_mask, persistent=False)

    def forward(self, x: Tensor) -> Tensor:
        # Split by head size, not head count: under tensor parallelism a rank has only some heads.
        q = _split_heads(self.query(x), self.head_dim)
        k = _split_heads(self.key(x), self.head_dim)
        v = _split_heads(self.value(x), self.head_dim)
        out: Tensor = self.out(self.attend(q, k, v).transpose(1, 2).flatten(2))
        return out

    def attend(self, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        """Return the attended values. All four tensors have the shape `(batch, heads, seq_len, head_dim)`."""
        if self.mask is None:
            dropout = self.dropout if self.training else 0.0
            return F.scaled_dot_product_attention(q, k, v, dropout_p=dropout, is_causal=True)
        seq_len = q.shape[-2]
        scores = (q * (1 / math.sqrt(self.head_dim))) @ k.transpose(-2, -1)
        scores = scores.masked_fill(self.mask[:seq_len, :seq_len], -math.inf)
        return F.dropout(scores.softmax(-1), self.dropout, self.training) @ v


def _split_heads(x: Tensor, head_dim: int) -> Tensor:
    heads: Tensor = x.unflatten(-1, (-1, head_dim)).transpose(1, 2)
    return heads
