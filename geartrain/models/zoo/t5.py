"""T5: a pre-norm encoder-decoder transformer with RMSNorm and a learned relative position bias.

    encoder     x = x + attention(norm(x));    x = x + W2 relu(W1 norm(x))          `num_layers` times
    decoder     y = y + causal_attention(norm(y));    y = y + attention(norm(y), encoded);
                y = y + W2 relu(W1 norm(y))                                         `num_layers` times
    logits      norm(y) / sqrt(hidden_size) E'    E: the embedding shared by encoder, decoder and LM head
    attention   softmax(q k' + b) v               b: by head and distance; one per stack, none in cross-attention

60,506,624 (small), 222,903,552 (base), 737,668,096 (large), 2,851,598,336 (3B) and 11,307,321,344 (11B) parameters.

Source: Raffel et al.: Exploring the limits of transfer learning (2019, arXiv 1910.10683, section 2.1 and 3.7;
vocabulary of 32,128 in the released models). Differs from the paper: a text of the same length goes in on both sides;
no dropout.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

import torch
from torch import Tensor, nn

from geartrain.models.tracing.model_preset import ModelPreset, example_tokens, language_model_loss
from geartrain.models.tracing.traceable_model import adamw

_RMS_NORM_EPS = 1e-6
_MAX_RELATIVE_DISTANCE = 128


@dataclass(frozen=True, kw_only=True)
class T5Size:
    """The dimensions of a T5 model. The encoder and decoder have `num_layers` blocks each."""

    hidden_size: int
    num_layers: int
    num_heads: int
    intermediate_size: int
    head_dim: int = 64
    vocab_size: int = 32_128
    seq_len: int = 512
    num_buckets: int = 32


class RelativePositionBias(nn.Module):
    """Attention bias `(heads, seq_len, seq_len)` by relative position. Far distances share buckets."""

    buckets: Tensor
    causal_mask: Tensor | None

    def __init__(self, size: T5Size, bidirectional: bool) -> None:
        super().__init__()
        self.table = nn.Embedding(size.num_buckets, size.num_heads)
        positions = torch.arange(size.seq_len)
        buckets = _relative_position_buckets(positions[None, :] - positions[:, None], size.num_buckets, bidirectional)
        self.register_buffer("buckets", buckets, persistent=False)
        causal_mask = None
        if not bidirectional:
            causal_mask = torch.ones(size.seq_len, size.seq_len, dtype=torch.bool).triu(1)
        self.register_buffer("causal_mask", causal_mask, persistent=False)

    def forward(self, seq_len: int) -> Tensor:
        bias: Tensor = self.table(self.buckets[:seq_len, :seq_len]).permute(2, 0, 1)
        if self.causal_mask is None:
            return bias
        return bias.masked_fill(self.causal_mask[:seq_len, :seq_len], -math.inf)


def _relative_position_buckets(distance: Tensor, count: int, bidirectional: bool) -> Tensor:
    """Map distances to buckets: half of them exact, half logarithmic up to `_MAX_RELATIVE_DISTANCE`."""
    first = torch.zeros_like(distance)
    if bidirectional:
        count //= 2
        first = (distance > 0).long() * count
        distance = distance.abs()
    else:
        distance = (-distance).clamp(min=0)
    exact = count // 2
    ratio = (distance.clamp(min=1) / exact).log() / math.log(_MAX_RELATIVE_DISTANCE / exact)
    far = (exact + (ratio * (count - exact)).long()).clamp(max=count - 1)
    return first + torch.where(distance < exact, distance, far)


class T5Attention(nn.Module):
    """Unscaled attention from `x` to `context`, both `(batch, seq_len, hidden_size)`; no linear biases."""

    def __init__(self, size: T5Size) -> None:
        super().__init__()
        intermediate_size = size.num_heads * size.head_dim
        self.num_heads = size.num_heads
        self.query = nn.Linear(size.hidden_size, intermediate_size, bias=False)
        self.key = nn.Linear(size.hidden_size, intermediate_size, bias=False)
        self.value = nn.Linear(size.hidden_size, intermediate_size, bias=False)
        self.out = nn.Linear(intermediate_size, size.hidden_size, bias=False)

    def forward(self, x: Tensor, context: Tensor, bias: Tensor | None) -> Tensor:
        q = self._split_heads(self.query(x))
        k = self._split_heads(self.key(context))
        v = self._split_heads(self.value(context))
        scores = q @ k.transpose(-2, -1)
        if bias is not None:
            scores = scores + bias
        out: Tensor = self.out((scores.softmax(-1) @ v).transpose(1, 2).flatten(2))
        return out

    def _split_heads(self, x: Tensor) -> Tensor:
        heads: Tensor = x.unflatten(-1, (self.num_heads, -1)).transpose(1, 2)
        return heads


class T5Block(nn.Module):
    """A T5 block: self-attention, cross-attention (decoder only) and an MLP."""

    def __init__(self, size: T5Size, is_decoder: bool) -> None:
        super().__init__()
        self.norm1 = nn.RMSNorm(size.hidden_size, eps=_RMS_NORM_EPS)
        self.attention = T5Attention(size)
        self.norm2 = nn.RMSNorm(size.hidden_size, eps=_RMS_NORM_EPS) if is_decoder else None
        self.cross_attention = T5Attention(size) if is_decoder else None
        self.norm3 = nn.RMSNorm(size.hidden_size, eps=_RMS_NORM_EPS)
        self.up_proj = nn.Linear(size.hidden_size, size.intermediate_size, bias=False)
        self.relu = nn.ReLU()
        self.down_proj = nn.Linear(size.intermediate_size, size.hidden_size, bias=False)

    def forward(self, x: Tensor, bias: Tensor, encoded: Tensor | None) -> Tensor:
        y = self.norm1(x)
        x = x + self.attention(y, y, bias)
        if self.norm2 is not None and self.cross_attention is not None and encoded is not None:
            x = x + self.cross_attention(self.norm2(x), encoded, None)
        out: Tensor = x + self.down_proj(self.relu(self.up_proj(self.norm3(x))))
        return out


class T5Stack(nn.Module):
    """The encoder or decoder: a stack of blocks and a final norm."""

    def __init__(self, size: T5Size, is_decoder: bool) -> None:
        super().__init__()
        self.bias = RelativePositionBias(size, bidirectional=not is_decoder)
        self.block = nn.ModuleList(T5Block(size, is_decoder) for _ in range(size.num_layers))
        self.norm = nn.RMSNorm(size.hidden_size, eps=_RMS_NORM_EPS)

    def forward(self, x: Tensor, encoded: Tensor | None = None) -> Tensor:
        bias = self.bias(x.shape[1])
        for block in self.block:
            x = block(x, bias, encoded)
        out: Tensor = self.norm(x)
        return out


class T5(nn.Module):
    """Feeds the same token ids to encoder and decoder, and returns logits `(batch, seq_len, vocab_size)`."""

    def __init__(self, size: T5Size) -> None:
        super().__init__()
        self.embedding = nn.Embedding(size.vocab_size, size.hidden_size)
        self.encoder = T5Stack(size, is_decoder=False)
        self.decoder = T5Stack(size, is_decoder=True)
        self.head = nn.Linear(size.hidden_size, size.vocab_size, bias=False)
        self.head.weight = self.embedding.weight
        self.scale = size.hidden_size**-0.5

    def forward(self, tokens: Tensor) -> Tensor:
        encoded = self.encoder(self.embedding(tokens))
        decoded = self.decoder(self.embedding(tokens), encoded)
        logits: Tensor = self.head(decoded * self.scale)
        return logits


def _preset(variant: str, size: T5Size, num_parameters: int) -> ModelPreset:
    source = f"Raffel et al. 2019, arXiv 1910.10683, section 3.7 ({variant}); 512 tokens in and out, AdamW"
    return ModelPreset(
        model=lambda seq_len: T5(replace(size, seq_len=seq_len)),
        example_input=example_tokens,
        num_parameters=num_parameters,
        source=source,
        loss=language_model_loss,
        optimizer=adamw,
        options={"seq_len": size.seq_len},
        is_transformer=True,
    )


PRESETS = {
    "t5-small": _preset(
        "small", T5Size(hidden_size=512, num_layers=6, num_heads=8, intermediate_size=2048), 60_506_624
    ),
    "t5-base": _preset(
        "base", T5Size(hidden_size=768, num_layers=12, num_heads=12, intermediate_size=3072), 222_903_552
    ),
    "t5-large": _preset(
        "large", T5Size(hidden_size=1024, num_layers=24, num_heads=16, intermediate_size=4096), 737_668_096
    ),
    "t5-3b": _preset(
        "3B",
        T5Size(hidden_size=1024, num_layers=24, num_heads=32, intermediate_size=16_384, head_dim=128),
        2_851_598_336,
    ),
    "t5-11b": _preset(
        "11B",
        T5Size(hidden_size=1024, num_layers=24, num_heads=128, intermediate_size=65_536, head_dim=128),
        11_307_321_344,
    ),
}
