"""Uncased BERT: a post-norm, encoder-only transformer with a pooler on the first token.

    x = norm(word(t) + position(0..T-1) + segment(0))
    x = norm(x + attention(x));   x = norm(x + W2 gelu(W1 x))        `num_layers` times
    pooled = tanh(W x_0)

The base and large models have 109,482,240 and 335,141,888 parameters with the pooler and without any head. The step is
that of fine-tuning: the loss looks at the pooled vector alone.

Source: Devlin, Chang, Lee, Toutanova: BERT (2018, arXiv 1810.04805, section 3 and appendix A.2; vocabulary of 30,522).
Differs from the paper: the fine-tuning classifier, a few thousand parameters, is omitted.
"""

from __future__ import annotations

from collections import OrderedDict

import torch
from torch import Tensor, nn

from geartrain.models.tracing.model_preset import TEXT_MODEL_OPTIONS, ModelPreset, classification_loss, example_tokens
from geartrain.models.tracing.traceable_model import adamw
from geartrain.models.zoo.attention import SelfAttention

_DROPOUT = 0.1
_LAYER_NORM_EPS = 1e-12


class BertEmbedding(nn.Module):
    """Embeds single-segment token ids `(batch, seq_len)` as `(batch, seq_len, hidden_size)`."""

    def __init__(self, hidden_size: int, vocab_size: int, seq_len: int) -> None:
        super().__init__()
        self.word = nn.Embedding(vocab_size, hidden_size)
        self.position = nn.Embedding(seq_len, hidden_size)
        self.segment = nn.Embedding(2, hidden_size)
        self.norm = nn.LayerNorm(hidden_size, eps=_LAYER_NORM_EPS)
        self.dropout = nn.Dropout(_DROPOUT)

    def forward(self, tokens: Tensor) -> Tensor:
        positions = torch.arange(tokens.shape[1], device=tokens.device)
        embedded = self.word(tokens) + self.position(positions) + self.segment(torch.zeros_like(tokens))
        out: Tensor = self.dropout(self.norm(embedded))
        return out


class BertBlock(nn.Module):
    """A post-norm transformer block: attention and an MLP, each with a residual connection."""

    def __init__(self, hidden_size: int, num_heads: int, fused: bool) -> None:
        super().__init__()
        self.attention = SelfAttention(hidden_size, num_heads, dropout=_DROPOUT, fused=fused)
        self.norm1 = nn.LayerNorm(hidden_size, eps=_LAYER_NORM_EPS)
        self.up_proj = nn.Linear(hidden_size, 4 * hidden_size)
        self.gelu = nn.GELU()
        self.down_proj = nn.Linear(4 * hidden_size, hidden_size)
        self.norm2 = nn.LayerNorm(hidden_size, eps=_LAYER_NORM_EPS)
        self.dropout = nn.Dropout(_DROPOUT)

    def forward(self, x: Tensor) -> Tensor:
        x = self.norm1(x + self.dropout(self.attention(x)))
        out: Tensor = self.norm2(x + self.dropout(self.down_proj(self.gelu(self.up_proj(x)))))
        return out


class BertPooler(nn.Module):
    """Pools `(batch, seq_len, hidden_size)` to `(batch, hidden_size)` from the first token."""

    def __init__(self, hidden_size: int) -> None:
        super().__init__()
        self.dense = nn.Linear(hidden_size, hidden_size)

    def forward(self, x: Tensor) -> Tensor:
        out: Tensor = self.dense(x[:, 0]).tanh()
        return out


def bert(
    hidden_size: int, num_layers: int, num_heads: int, vocab_size: int = 30_522, seq_len: int = 512, fused: bool = False
) -> nn.Sequential:
    """Build BERT, which maps up to `seq_len` token ids per sample to `(batch, hidden_size)`.

    Weights use PyTorch's default initialization and the global RNG.
    """
    return nn.Sequential(
        OrderedDict(
            embedding=BertEmbedding(hidden_size, vocab_size, seq_len),
            **{f"block{index}": BertBlock(hidden_size, num_heads, fused) for index in range(num_layers)},
            pooler=BertPooler(hidden_size),
        )
    )


def _preset(hidden_size: int, num_layers: int, num_heads: int, num_parameters: int, seq_len: int) -> ModelPreset:
    """Return a BERT preset with AdamW. Sequences over 512 tokens extend the position embeddings."""
    source = f"Devlin et al. 2018, arXiv 1810.04805; uncased, with pooler; fine-tuning, {seq_len} tokens, AdamW"
    defaults = {"hidden_size": hidden_size, "num_layers": num_layers, "num_heads": num_heads, "vocab_size": 30_522}

    def model(seq_len: int = seq_len, attention: str = "fused", **dimensions: int) -> nn.Sequential:
        return bert(**(defaults | dimensions), seq_len=max(seq_len, 512), fused=attention == "fused")

    return ModelPreset(
        model=model,
        example_input=example_tokens,
        num_parameters=num_parameters,
        source=source,
        loss=classification_loss,
        optimizer=adamw,
        options={"seq_len": seq_len, **defaults, **TEXT_MODEL_OPTIONS},
        is_transformer=True,
        repeat_blocks=True,
    )


PRESETS = {
    "bert-base": _preset(768, 12, 12, 109_482_240, 128),
    "bert-base-512": _preset(768, 12, 12, 109_482_240, 512),
    "bert-large": _preset(1024, 24, 16, 335_141_888, 128),
    "bert-large-512": _preset(1024, 24, 16, 335_141_888, 512),
}
