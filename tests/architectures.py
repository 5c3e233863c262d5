"""Tiny, unmodified Transformers and timm models, with data and a loss for each. This module uses no geartrain code."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

VOCAB_SIZE, SEQ_LEN, IMAGE_SIZE, NUM_CLASSES = 40, 8, 16, 6
_SIZES = {
    "vocab_size": VOCAB_SIZE,
    "hidden_size": 16,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "initializer_range": 0.2,
}
_AUTO_CLASSES = {
    "decoder": "AutoModelForCausalLM",
    "MoE": "AutoModelForCausalLM",
    "encoder": "AutoModelForMaskedLM",
    "encoder-decoder": "AutoModelForSeq2SeqLM",
    "vision": "AutoModelForImageClassification",
}


@dataclass(frozen=True)
class Architecture:
    """A Transformers model type, or a timm model if `name` starts with "timm/"."""

    name: str
    family: str
    options: dict[str, Any] = field(default_factory=dict)

    def build(self, dropout: float = 0.0, **options: Any) -> nn.Module:
        """Return the model, always with the same weights."""
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(0)
            if self.name.startswith("timm/"):
                import timm

                return timm.create_model(self.name.removeprefix("timm/"), num_classes=NUM_CLASSES, **self.options)
            import transformers

            config = transformers.AutoConfig.for_model(self.name, **{**_SIZES, **self.options, **options})
            for name, value in config.to_dict().items():
                if "drop" in name and "layerdrop" not in name and isinstance(value, float):
                    setattr(config, name, dropout)
            return getattr(transformers, _AUTO_CLASSES[self.family]).from_config(config)

    def samples(self, count: int) -> list[dict[str, Tensor]]:
        """Return images, or right-padded token sequences of different lengths."""
        generator = torch.Generator().manual_seed(1)
        if self.family == "vision":
            images = torch.randn(count, 3, IMAGE_SIZE, IMAGE_SIZE, generator=generator)
            return [{"pixel_values": x, "labels": torch.tensor(i % NUM_CLASSES)} for i, x in enumerate(images)]
        tokens = torch.randint(3, VOCAB_SIZE, (count, SEQ_LEN), generator=generator)
        masks = torch.arange(SEQ_LEN) < torch.randint(3, SEQ_LEN + 3, (count, 1), generator=generator)
        return [
            {"input_ids": ids * mask, "attention_mask": mask.long(), "labels": ids.where(mask, -100)}
            for ids, mask in zip(tokens, masks, strict=True)
        ]

    def loss(self, model: nn.Module, batch: dict[str, Tensor]) -> tuple[Tensor, int]:
        """Return the mean loss and the number of labels that it averages."""
        labels = batch["labels"]
        if self.name.startswith("timm/"):
            return F.cross_entropy(model(batch["pixel_values"]), labels), len(labels)
        counted = labels[:, 1:] if self.family in ("decoder", "MoE") else labels
        return model(**batch).loss, int((counted != -100).sum())


_MLP = {"intermediate_size": 24, "max_position_embeddings": 12}
_GQA = {**_MLP, "num_key_value_heads": 2, "head_dim": 4}
_BART = {"decoder_layers": 2, "decoder_attention_heads": 4, "encoder_ffn_dim": 24, "decoder_ffn_dim": 24}
_PATCHES = {"img_size": IMAGE_SIZE, "patch_size": 8, "embed_dim": 16}
ARCHITECTURES = {
    architecture.name: architecture
    for architecture in (
        Architecture("llama", "decoder", _GQA),
        Architecture("qwen3", "decoder", _GQA),
        Architecture("gemma2", "decoder", {**_GQA, "sliding_window": 3}),
        Architecture("phi3", "decoder", _GQA),
        Architecture("gpt2", "decoder", {"n_positions": 12}),
        Architecture("gpt_neox", "decoder", {**_MLP, "rotary_pct": 0.5}),
        Architecture("opt", "decoder", {**_MLP, "ffn_dim": 24}),
        Architecture("bloom", "decoder"),
        Architecture("falcon", "decoder"),
        Architecture("mixtral", "MoE", {**_GQA, "num_local_experts": 4}),
        Architecture(
            "qwen2_moe",
            "MoE",
            {**_GQA, "num_experts": 8, "moe_intermediate_size": 8, "shared_expert_intermediate_size": 24},
        ),
        Architecture("bert", "encoder", _MLP),
        Architecture("distilbert", "encoder", {**_MLP, "hidden_dim": 24}),
        Architecture(
            "t5", "encoder-decoder", {"d_kv": 4, "d_ff": 24, "num_decoder_layers": 2, "decoder_start_token_id": 0}
        ),
        Architecture("bart", "encoder-decoder", {**_MLP, **_BART}),
        Architecture("vit", "vision", {**_MLP, "image_size": IMAGE_SIZE, "patch_size": 8, "num_labels": NUM_CLASSES}),
        Architecture("timm/vit_tiny_patch16_224", "vision", {**_PATCHES, "depth": 2, "num_heads": 4}),
        Architecture(
            "timm/convnext_tiny",
            "vision",
            {"depths": (1, 1, 1, 1), "dims": (8, 8, 16, 16), "patch_size": 1, "ls_init_value": 0.5},
        ),
    )
}
