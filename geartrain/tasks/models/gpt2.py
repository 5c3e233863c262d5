"""GPT-2: a pre-norm, decoder-only transformer with learned position embeddings.

    x = token(t) + position(0..T-1)
    x = x + attention(norm(x));   x = x + W2 gelu(W1 norm(x))        `num_layers` times
    logits = norm(x) E                                               E: the LM head, optionally tied

The small, medium and XL models have 124,439,808, 354,823,168 and 1,557,611,200 parameters with a tied head.

Source: Radford, Wu, Child, Luan, Amodei, Sutskever: Language models are unsupervised multitask learners (2019, section
2.3 and table 2; vocabulary of 50,257, context of 1,024). Differs from the released weights: queries, keys and values
use three linear layers instead of a fused one, which is the same arithmetic.

GPT-3-style models are a wider and deeper GPT-2 with a context of 2,048 tokens.

With d layers and hidden size w, the blocks have d (12 w^2 + 13 w) parameters and the rest (50,257 + 2,048 + 2) w.

Source: Brown et al.: Language models are few-shot learners (2020, arXiv 2005.14165, table 2.1). Differs from the
paper: all attention is dense, whereas the paper alternates dense and banded layers; no dropout.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from geartrain.tasks.models.attention import SelfAttention


@dataclass(frozen=True, kw_only=True)
class GPT2Size:
    """The dimensions of a GPT-2 model. `fused` selects the fused attention kernel.

    An `intermediate_size` of 0 means four times the hidden size.
    """

    hidden_size: int
    num_layers: int
    num_heads: int
    intermediate_size: int = 0
    vocab_size: int = 50_257
    seq_len: int = 1024
    dropout: float = 0.1
    tie_embeddings: bool = True
    fused: bool = False


class GPT2Embedding(nn.Module):
    """Embeds token ids `(batch, seq_len)` and their positions as `(batch, seq_len, hidden_size)`."""

    def __init__(self, size: GPT2Size) -> None:
        super().__init__()
        self.token = nn.Embedding(size.vocab_size, size.hidden_size)
        self.position = nn.Embedding(size.seq_len, size.hidden_size)
        self.dropout = nn.Dropout(size.dropout)

    def forward(self, tokens: Tensor) -> Tensor:
        positions = torch.arange(tokens.shape[1], device=tokens.device)
        out: Tensor = self.dropout(self.token(tokens) + self.position(positions))
        return out


class GPT2Block(nn.Module):
    """A pre-norm transformer block: attention and an MLP, each with a residual connection."""

    def __init__(self, size: GPT2Size) -> None:
        super().__init__()
        hidden_size = size.hidden_size
        intermediate_size = size.intermediate_size or 4 * hidden_size
        self.norm1 = nn.LayerNorm(hidden_size)
        self.attention = SelfAttention(
            hidden_size, size.num_heads, seq_len=size.seq_len, dropout=size.dropout, fused=size.fused
        )
        self.norm2 = nn.LayerNorm(hidden_size)
        self.up_proj = nn.Linear(hidden_size, intermediate_size)
        self.gelu = nn.GELU(approximate="tanh")
        self.down_proj = nn.Linear(intermediate_size, hidden_size)
        self.dropout = nn.Dropout(size.dropout)

    def forward(self, x: Tensor) -> Tensor:
        x = x + self.dropout(self.attention(self.norm1(x)))
        out: Tensor = x + self.dropout(self.down_proj(self.gelu(self.up_proj(self.norm2(x)))))
        return out


def gpt2(size: GPT2Size) -> nn.Sequential:
    """Build GPT-2, which maps token ids `(batch, seq_len)` to logits `(batch, seq_len, vocab_size)`.

    Weights are drawn from the global RNG: normal with standard deviation 0.02, scaled down for residual projections.
    """
    embedding = GPT2Embedding(size)
    head = nn.Linear(size.hidden_size, size.vocab_size, bias=False)
    if size.tie_embeddings:
        head.weight = embedding.token.weight
    model = nn.Sequential(
        OrderedDict(
            embedding=embedding,
            **{f"block{index}": GPT2Block(size) for index in range(size.num_layers)},
            norm=nn.LayerNorm(size.hidden_size),
            head=head,
        )
    )
    for name, parameter in model.named_parameters():
        if name.endswith("bias"):
            nn.init.zeros_(parameter)
        elif parameter.dim() == 2:
            std = 0.02
            if name.endswith(("down_proj.weight", "attention.out.weight")):
                std /= (2 * size.num_layers) ** 0.5  # each block adds two terms to the residual stream
            nn.init.normal_(parameter, std=std)
    return model
