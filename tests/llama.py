"""A Llama as an `nn.Sequential`, for tests: RMSNorm, RoPE, gated MLPs and no biases (arXiv 2302.13971)."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from geartrain.tasks.models.attention import SelfAttention

_ROPE_BASE = 10_000.0
_RMS_NORM_EPS = 1e-6


@dataclass(frozen=True, kw_only=True)
class LlamaSize:
    """The dimensions of a Llama-style model.

    Attributes:
        hidden_size, num_layers, num_heads: Hidden size, number of blocks and number of query heads.
        intermediate_size: Inner size of the gated MLP.
        vocab_size, seq_len: Vocabulary size and sequence length in tokens.
        num_kv_heads: Number of key and value heads. Defaults to `num_heads`.
        tie_embeddings: Whether the LM head shares the token embedding.
        fused: Whether to use a fused attention kernel.
    """

    hidden_size: int = 4096
    num_layers: int = 32
    num_heads: int = 32
    intermediate_size: int = 11_008
    vocab_size: int = 32_000
    seq_len: int = 2048
    num_kv_heads: int | None = None
    tie_embeddings: bool = False
    fused: bool = False


class RotaryEmbedding(nn.Module):
    """Rotary position embedding (RoPE) for tensors of shape `(..., seq_len, head_dim)`."""

    cos: Tensor
    sin: Tensor

    def __init__(self, head_dim: int, seq_len: int) -> None:
        super().__init__()
        frequencies = _ROPE_BASE ** (-torch.arange(0, head_dim, 2) / head_dim)
        angles = torch.outer(torch.arange(seq_len), frequencies).repeat(1, 2)
        self.register_buffer("cos", angles.cos(), persistent=False)
        self.register_buffer("sin", angles.sin(), persistent=False)

    def forward(self, x: Tensor) -> Tensor:
        seq_len = x.shape[-2]
        first, second = x.chunk(2, dim=-1)
        return x * self.cos[:seq_len] + torch.cat([-second, first], dim=-1) * self.sin[:seq_len]


class LlamaAttention(SelfAttention):
    """Self-attention with RoPE, grouped queries and no biases."""

    def __init__(self, size: LlamaSize) -> None:
        super().__init__(size.hidden_size, size.num_heads, seq_len=size.seq_len, fused=size.fused)
        self.rotary = RotaryEmbedding(self.head_dim, size.seq_len)
        self.group_size = size.num_heads // (size.num_kv_heads or size.num_heads)
        self.query = nn.Linear(size.hidden_size, size.hidden_size, bias=False)
        self.key = nn.Linear(size.hidden_size, size.hidden_size // self.group_size, bias=False)
        self.value = nn.Linear(size.hidden_size, size.hidden_size // self.group_size, bias=False)
        self.out = nn.Linear(size.hidden_size, size.hidden_size, bias=False)

    def attend(self, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        k = self.rotary(k)
        if self.group_size > 1:
            k = k.repeat_interleave(self.group_size, dim=1)
            v = v.repeat_interleave(self.group_size, dim=1)
        return super().attend(self.rotary(q), k, v)


class GatedMLP(nn.Module):
    """The SwiGLU MLP: `W2 (silu(W1 x) * W3 x)`."""

    def __init__(self, hidden_size: int, intermediate_size: int) -> None:
        super().__init__()
        self.gate_proj = nn.Linear(hidden_size, intermediate_size, bias=False)
        self.up_proj = nn.Linear(hidden_size, intermediate_size, bias=False)
        self.down_proj = nn.Linear(intermediate_size, hidden_size, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        out: Tensor = self.down_proj(F.silu(self.gate_proj(x)) * self.up_proj(x))
        return out


class LlamaBlock(nn.Module):
    """A pre-norm transformer block: attention and a gated MLP, each with a residual connection."""

    def __init__(self, size: LlamaSize) -> None:
        super().__init__()
        hidden_size = size.hidden_size
        self.norm1 = nn.RMSNorm(hidden_size, eps=_RMS_NORM_EPS)
        self.attention = LlamaAttention(size)
        self.norm2 = nn.RMSNorm(hidden_size, eps=_RMS_NORM_EPS)
        self.mlp = GatedMLP(hidden_size, size.intermediate_size)

    def forward(self, x: Tensor) -> Tensor:
        x = x + self.attention(self.norm1(x))
        out: Tensor = x + self.mlp(self.norm2(x))
        return out


def llama(size: LlamaSize) -> nn.Sequential:
    """Build Llama, which maps up to `seq_len` token ids to logits `(batch, seq_len, vocab_size)`.

    Weights use PyTorch's default initialization and the global RNG. Build large models under `torch.device("meta")`:
    the weights of 7B take 27 GB.
    """
    embedding = nn.Embedding(size.vocab_size, size.hidden_size)
    head = nn.Linear(size.hidden_size, size.vocab_size, bias=False)
    if size.tie_embeddings:
        head.weight = embedding.weight
    blocks = {f"block{index}": LlamaBlock(size) for index in range(size.num_layers)}
    return nn.Sequential(
        OrderedDict(
            embedding=embedding,
            **blocks,
            norm=nn.RMSNorm(size.hidden_size, eps=_RMS_NORM_EPS),
            head=head,
        )
    )
