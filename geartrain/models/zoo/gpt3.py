"""GPT-3-style models: wider and deeper GPT-2 with a context of 2,048 tokens.

With d layers and hidden size w, the blocks have d (12 w^2 + 13 w) parameters and the rest (50,257 + 2,048 + 2) w.

Source: Brown et al.: Language models are few-shot learners (2020, arXiv 2005.14165, table 2.1). Differs from the
paper: all attention is dense, whereas the paper alternates dense and banded layers; no dropout.
"""

from __future__ import annotations

from geartrain.models.tracing.preset import ModelPreset
from geartrain.models.zoo.gpt2 import GPT2Size, gpt_preset


def _preset(variant: str, hidden_size: int, num_layers: int, num_heads: int, num_parameters: int) -> ModelPreset:
    size = GPT2Size(hidden_size=hidden_size, num_layers=num_layers, num_heads=num_heads, seq_len=2048, dropout=0.0)
    source = (
        f"Brown et al. 2020, arXiv 2005.14165, table 2.1 ({variant}); dense attention, 2,048 tokens, tied head, AdamW"
    )
    return gpt_preset(size, num_parameters, source)


PRESETS = {
    "gpt3-1.3b": _preset(
        "XL, with 16 heads of 128 for the 24 there, which do not fill the width", 2048, 24, 16, 1_315_723_264
    ),
    "gpt3-6.7b": _preset("6.7B", 4096, 32, 32, 6_658_404_352),
    "gpt3-175b": _preset("175B", 12_288, 96, 96, 174_604_259_328),
}
