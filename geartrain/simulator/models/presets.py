"""The definitions of all model presets. `geartrain.simulator.models.shipped_traces` describes them without PyTorch."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import asdict, replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from geartrain.simulator.models.hf_auto_model import language_model_preset
from geartrain.simulator.models.hf_builtin_configs import NAMED_CONFIGS
from geartrain.simulator.models.tracing.model_preset import (
    EMBEDDING_SKEW_OPTION,
    ModelPreset,
    check_seq_len,
    classification_loss,
    example_image,
    example_tokens,
    language_model_loss,
)
from geartrain.simulator.models.tracing.traceable_model import adamw
from geartrain.tasks.models.alexnet import alexnet
from geartrain.tasks.models.dlrm import DLRM, DLRMSize
from geartrain.tasks.models.googlenet import googlenet
from geartrain.tasks.models.gpt2 import GPT2Size, gpt2
from geartrain.tasks.models.inception import inception_v3
from geartrain.tasks.models.resnet import resnet18, resnet50, resnet152
from geartrain.tasks.models.vgg import vgg16


def _transformers_presets() -> dict[str, ModelPreset]:
    """Return the presets that Transformers builds. It is imported only when one of them is traced."""
    presets = {}
    for name, known in NAMED_CONFIGS.items():
        preset = language_model_preset(known.config, f"dimensions of {known.hub_names[0]}; AdamW", known.seq_len)
        presets[name] = replace(preset, num_parameters=known.num_parameters)
    return presets


def _resnet_preset(model: Callable[[], nn.Module], num_parameters: int) -> ModelPreset:
    return ModelPreset(
        model=model,
        example_input=example_image(),
        num_parameters=num_parameters,
        source="He et al. 2015, arXiv 1512.03385; 224x224x3 images, 1,000 classes, stride in the 3x3 convolution",
        loss=classification_loss,
    )


def _gpt3_preset(variant: str, hidden_size: int, num_layers: int, num_heads: int, num_parameters: int) -> ModelPreset:
    """Return a preset of GPT-3, which no library defines."""
    size = GPT2Size(hidden_size=hidden_size, num_layers=num_layers, num_heads=num_heads, seq_len=2048, dropout=0.0)
    dimensions = asdict(size)
    del dimensions["fused"]

    def model(
        seq_len: int = size.seq_len, n_positions: int = size.seq_len, attention: str = "fused", **dimensions: Any
    ) -> nn.Sequential:
        check_seq_len(seq_len, n_positions, "see its option n_positions")
        return gpt2(replace(size, seq_len=n_positions, fused=attention == "fused", **dimensions))

    return ModelPreset(
        model=model,
        example_input=example_tokens,
        num_parameters=num_parameters,
        source=(
            f"Brown et al. 2020, arXiv 2005.14165, table 2.1 ({variant}); "
            "dense attention, 2,048 tokens, tied head, AdamW"
        ),
        loss=language_model_loss,
        optimizer=adamw,
        options={**dimensions, "n_positions": size.seq_len, "attention": ("fused", "explicit")},
        is_transformer=True,
        repeat_blocks=True,
    )


def _click_loss(logits: Tensor) -> Tensor:
    return F.binary_cross_entropy_with_logits(logits, torch.empty_like(logits))


def _dlrm_preset(size: DLRMSize, num_parameters: int, source: str) -> ModelPreset:
    def model(lookups: int) -> DLRM:
        return DLRM(replace(size, lookups=lookups))

    def example(lookups: int, **_: Any) -> tuple[Tensor, Tensor]:
        indices = torch.empty(1, len(size.rows_per_table), lookups, dtype=torch.long)
        return torch.empty(1, size.bottom_mlp_sizes[0]), indices

    return ModelPreset(
        model=model,
        example_input=example,
        num_parameters=num_parameters,
        source=source,
        loss=_click_loss,
        options={"lookups": size.lookups, EMBEDDING_SKEW_OPTION: 0.0},
    )


_CRITEO_TABLE_ROWS = (
    *(39_884_406, 39_043, 17_289, 7_420, 20_263, 3, 7_120, 1_543, 63, 38_532_951, 2_953_546, 403_346, 10),
    *(2_208, 11_938, 155, 4, 976, 14, 39_979_771, 25_641_295, 39_664_984, 585_935, 12_972, 108, 36),
)
_DEFAULT_DLRM_SIZE = DLRMSize(
    bottom_mlp_sizes=(512, 512, 64), rows_per_table=(1_000_000,) * 8, top_mlp_sizes=(1024, 1024, 1024, 1), lookups=100
)
_MLPERF_DLRM_SIZE = DLRMSize(
    bottom_mlp_sizes=(13, 512, 256, 128),
    rows_per_table=_CRITEO_TABLE_ROWS,
    top_mlp_sizes=(1024, 1024, 512, 256, 1),
    lookups=1,
)
_DDP_DLRM_SIZE = DLRMSize(
    bottom_mlp_sizes=(128,) * 4, rows_per_table=(80_000,) * 8, top_mlp_sizes=(512, 512, 512, 256, 1), lookups=100
)

PRESETS: Mapping[str, ModelPreset] = {
    "alexnet": ModelPreset(
        model=alexnet,
        example_input=example_image(),
        num_parameters=61_100_840,
        source="Krizhevsky 2014, arXiv 1404.5997; one column, 224x224x3 images, 1,000 classes",
        loss=classification_loss,
    ),
    "vgg16": ModelPreset(
        model=vgg16,
        example_input=example_image(),
        num_parameters=138_357_544,
        source="Simonyan, Zisserman 2014, arXiv 1409.1556, table 1 (D); 224x224x3 images, 1,000 classes",
        loss=classification_loss,
    ),
    "googlenet": ModelPreset(
        model=googlenet,
        example_input=example_image(),
        num_parameters=6_998_552,
        source="Szegedy et al. 2014, arXiv 1409.4842, table 1; no auxiliary heads, 224x224x3 images, 1,000 classes",
        loss=classification_loss,
    ),
    "inception-v3": ModelPreset(
        model=inception_v3,
        example_input=example_image(299),
        num_parameters=23_834_568,
        source="Szegedy et al. 2015, arXiv 1512.00567; no auxiliary head, 299x299x3 images, 1,000 classes",
        loss=classification_loss,
    ),
    "resnet18": _resnet_preset(resnet18, 11_689_512),
    "resnet50": _resnet_preset(resnet50, 25_557_032),
    "resnet152": _resnet_preset(resnet152, 60_192_808),
    "gpt3-1.3b": _gpt3_preset(
        "XL, with 16 heads of size 128, since the paper's 24 do not match the hidden size", 2048, 24, 16, 1_315_723_264
    ),
    "gpt3-6.7b": _gpt3_preset("6.7B", 4096, 32, 32, 6_658_404_352),
    "gpt3-175b": _gpt3_preset("175B", 12_288, 96, 96, 174_604_259_328),
    **_transformers_presets(),
    "dlrm": _dlrm_preset(
        _DEFAULT_DLRM_SIZE,
        514_499_137,
        "Naumov et al. 2019, arXiv 1906.00091; 8 tables of 1,000,000 x 64, 100 lookups in each",
    ),
    "dlrm-ddp": _dlrm_preset(
        _DDP_DLRM_SIZE,
        82_710_913,
        "Naumov et al. 2019, arXiv 1906.00091; 8 tables of 80,000 x 128, 100 lookups in each (chosen)",
    ),
    "dlrm-mlperf": _dlrm_preset(
        _MLPERF_DLRM_SIZE,
        24_036_595_969,
        "MLPerf Training, DLRM on Criteo's click logs; 26 tables of at most 40 million rows x 128",
    ),
}
"""All model presets by name."""
