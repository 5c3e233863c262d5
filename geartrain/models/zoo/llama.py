"""Llama-style models: decoder-only transformers with RMSNorm, RoPE, gated MLPs and no biases.

    x = x + attention(norm(x))                    with RoPE on queries and keys
    x = x + W2 (silu(W1 norm(x)) * W3 norm(x))    `num_layers` times
    logits = norm(x) E                            E is not tied to the token embedding

RoPE rotates the pair (x_i, x_(i + d/2)) of a head of size d at position p by the angle p * 10000^(-2i/d).

The original 7B has 6,738,415,616 parameters: hidden size 4,096, 32 heads, intermediate size 11,008 and a vocabulary of
32,000. Llama 2 7B has the same shape. Its 13B and 70B have 13,015,864,320 and 68,976,648,192 parameters, the latter
with eight key-value heads.

Source: Touvron et al.: LLaMA (2023, arXiv 2302.13971, section 2.2 and table 2; 2,048 tokens), and Llama 2 (2023, arXiv
2307.09288, section 2.2 and table 1; 4,096 tokens; intermediate sizes 13,824 and 28,672 from the released models). Llama
3 70B: Grattafiori et al. 2024, arXiv 2407.21783, table 3. RoPE: Su et al. 2021, arXiv 2104.09864. Differs from the
papers: the RoPE base of Llama 3.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import asdict, dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from geartrain.models.tracing.model_preset import TEXT_MODEL_OPTIONS, ModelPreset, example_tokens, language_model_loss
from geartrain.models.tracing.traceable_model import adamw
from geartrain.models.zoo.attention import SelfAttention, share_buffers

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
        # Traced on the meta device, this norm saves two bytes more per element than that of Transformers. The memory
        # model was fitted with it; see docs/decisions.md before changing it.
        self.norm1 = nn.RMSNorm(hidden_size, eps=_RMS_NORM_EPS)
        self.attention = SelfAttention(
            hidden_size,
            size.num_heads,
            seq_len=size.seq_len,
            bias=False,
            rotary=RotaryEmbedding(hidden_size // size.num_heads, size.seq_len),
            num_kv_heads=size.num_kv_heads,
            fused=size.fused,
        )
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
    share_buffers(list(blocks.values()))
    return nn.Sequential(
        OrderedDict(
            embedding=embedding,
            **blocks,
            norm=nn.RMSNorm(size.hidden_size, eps=_RMS_NORM_EPS),
            head=head,
        )
    )


def llama_preset(size: LlamaSize, num_parameters: int | None, source: str) -> ModelPreset:
    """Return a Llama preset of the given size, trained with AdamW. Its dimensions are options."""
    dimensions = asdict(replace(size, num_kv_heads=size.num_kv_heads or size.num_heads))
    del dimensions["fused"]

    def model(attention: str = "fused", **dimensions: Any) -> nn.Sequential:
        return llama(replace(size, fused=attention == "fused", **dimensions))

    return ModelPreset(
        model=model,
        example_input=example_tokens,
        num_parameters=num_parameters,
        source=source,
        loss=language_model_loss,
        optimizer=adamw,
        options={**dimensions, **TEXT_MODEL_OPTIONS},
        is_transformer=True,
        repeat_blocks=True,
        model_type="llama",
    )


def _llama2_preset(size: LlamaSize, num_parameters: int, variant: str) -> ModelPreset:
    source = f"Touvron et al. 2023, arXiv 2307.09288, table 1 ({variant}); 4,096 tokens, AdamW"
    return llama_preset(replace(size, seq_len=4096), num_parameters, source)


def _llama3_preset(size: LlamaSize, num_parameters: int, hub_name: str) -> ModelPreset:
    size = replace(size, vocab_size=128_256, seq_len=8192, num_kv_heads=8)
    return llama_preset(size, num_parameters, f"dimensions of meta-llama/{hub_name}; AdamW")


_SIZE_1B = LlamaSize(hidden_size=2048, num_layers=16, num_heads=32, intermediate_size=8192, tie_embeddings=True)
_SIZE_3B = LlamaSize(hidden_size=3072, num_layers=28, num_heads=24, intermediate_size=8192, tie_embeddings=True)
_SIZE_8B = LlamaSize(intermediate_size=14_336)
_SIZE_13B = LlamaSize(hidden_size=5120, num_layers=40, num_heads=40, intermediate_size=13_824)
_SIZE_70B = LlamaSize(hidden_size=8192, num_layers=80, num_heads=64, intermediate_size=28_672, num_kv_heads=8)
_SIZE_405B = LlamaSize(hidden_size=16_384, num_layers=126, num_heads=128, intermediate_size=53_248)

PRESETS = {
    "llama-7b": llama_preset(
        LlamaSize(), 6_738_415_616, "Touvron et al. 2023, arXiv 2302.13971, table 2 (7B); 2,048 tokens, AdamW"
    ),
    "llama2-7b": _llama2_preset(LlamaSize(), 6_738_415_616, "7B"),
    "llama2-13b": _llama2_preset(_SIZE_13B, 13_015_864_320, "13B"),
    "llama2-70b": _llama2_preset(_SIZE_70B, 68_976_648_192, "70B"),
    "llama3-8b": _llama3_preset(_SIZE_8B, 8_030_261_248, "Meta-Llama-3-8B"),
    "llama3-70b": _llama3_preset(_SIZE_70B, 70_553_706_496, "Meta-Llama-3-70B"),
    "llama3-405b": _llama3_preset(_SIZE_405B, 405_853_388_800, "Llama-3.1-405B"),
    "llama3.2-1b": _llama3_preset(_SIZE_1B, 1_235_814_400, "Llama-3.2-1B"),
    "llama3.2-3b": _llama3_preset(_SIZE_3B, 3_212_749_824, "Llama-3.2-3B"),
}
