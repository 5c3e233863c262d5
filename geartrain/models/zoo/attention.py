"""Multi-head self-attention, shared by the transformer models.

    heads    q, k, v = x Wq, x Wk, x Wv          split into heads of size hidden_size / num_heads
    scores   s = q k' / sqrt(head_dim)           -inf at future positions, if causal
    out      (softmax(s) v) Wo

The explicit variant uses plain matmuls, so every device runs the same operators. Fused kernels differ between devices
in name and saved tensors, so their timing tables are not portable. The fused variant is one kernel that never
materializes the scores; it is traced as the CUDA kernel.

Where keys and values have fewer heads than queries, groups of queries share them (grouped-query attention).

Source: Vaswani et al.: Attention is all you need (2017, arXiv 1706.03762, section 3.2). Groups: Ainslie et al. 2023,
arXiv 2305.13245. Fused: Dao et al.: FlashAttention (2022, arXiv 2205.14135).
"""

from __future__ import annotations

import math

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from geartrain.common.errors import ConfigurationError


class SelfAttention(nn.Module):
    """Multi-head self-attention with input and output of shape `(batch, seq_len, hidden_size)`.

    Args:
        hidden_size: Size of the hidden states, a multiple of `num_heads`.
        num_heads: Number of query heads.
        seq_len: Maximum sequence length for causal attention, or None for bidirectional attention.
        dropout: Dropout probability of the attention weights.
        bias: Whether the four linear layers have biases.
        rotary: Module, such as RoPE, applied to queries and keys of shape `(batch, heads, seq_len, head_dim)`.
        num_kv_heads: Number of key and value heads. Defaults to `num_heads`.
        fused: Whether to use a fused attention kernel.
    """

    mask: Tensor | None

    def __init__(
        self,
        hidden_size: int,
        num_heads: int,
        *,
        seq_len: int | None = None,
        dropout: float = 0.0,
        bias: bool = True,
        rotary: nn.Module | None = None,
        num_kv_heads: int | None = None,
        fused: bool = False,
    ) -> None:
        super().__init__()
        if hidden_size % num_heads or num_heads % (num_kv_heads or num_heads):
            raise ConfigurationError(
                f"num_heads={num_heads} must divide hidden_size={hidden_size} "
                f"and be a multiple of num_kv_heads={num_kv_heads or num_heads}"
            )
        self.num_heads = num_heads
        self.num_kv_heads = num_kv_heads or num_heads
        self.head_dim = hidden_size // num_heads
        self.dropout = dropout
        self.rotary = rotary
        self.fused = fused
        self.causal = seq_len is not None
        kv_size = self.head_dim * self.num_kv_heads
        self.query = nn.Linear(hidden_size, hidden_size, bias=bias)
        self.key = nn.Linear(hidden_size, kv_size, bias=bias)
        self.value = nn.Linear(hidden_size, kv_size, bias=bias)
        self.out = nn.Linear(hidden_size, hidden_size, bias=bias)
        causal_mask = None
        if seq_len is not None and not fused:
            causal_mask = torch.ones(seq_len, seq_len, dtype=torch.bool).triu(1)
        self.register_buffer("mask", causal_mask, persistent=False)

    def forward(self, x: Tensor) -> Tensor:
        # Split by head size, not head count: under tensor parallelism a rank has only some heads.
        q = _split_heads(self.query(x), self.head_dim)
        k = _split_heads(self.key(x), self.head_dim)
        v = _split_heads(self.value(x), self.head_dim)
        if self.rotary is not None:
            q = self.rotary(q)
            k = self.rotary(k)
        attended = self._fused_attention(q, k, v) if self.fused else self._unfused_attention(q, k, v)
        out: Tensor = self.out(attended.transpose(1, 2).flatten(2))
        return out

    def _unfused_attention(self, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        if self.num_kv_heads != self.num_heads:
            group_size = self.num_heads // self.num_kv_heads
            k = k.repeat_interleave(group_size, dim=1)
            v = v.repeat_interleave(group_size, dim=1)
        scores = (q * (1 / math.sqrt(q.shape[-1]))) @ k.transpose(-2, -1)
        if self.mask is not None:
            seq_len = q.shape[-2]
            scores = scores.masked_fill(self.mask[:seq_len, :seq_len], -math.inf)
        return F.dropout(scores.softmax(-1), self.dropout, self.training) @ v

    def _fused_attention(self, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        dropout = self.dropout if self.training else 0.0
        # FlashAttention reads shared keys and values in place. Repeating them would keep the copies until backward.
        is_grouped = self.num_kv_heads != self.num_heads
        attended: Tensor = F.scaled_dot_product_attention(
            q, k, v, dropout_p=dropout, is_causal=self.causal, enable_gqa=is_grouped
        )
        return attended


def _split_heads(x: Tensor, head_dim: int) -> Tensor:
    heads: Tensor = x.unflatten(-1, (-1, head_dim)).transpose(1, 2)
    return heads
