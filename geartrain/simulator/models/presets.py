"""The definitions of all model presets. `geartrain.simulator.models.shipped_traces` describes them without PyTorch."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from geartrain.simulator.models.hf_auto_model import language_model_preset
from geartrain.simulator.models.hf_builtin_configs import NAMED_CONFIGS
from geartrain.simulator.models.tracing.model_preset import ModelPreset
from geartrain.tasks.models import alexnet, dlrm, googlenet, gpt2, inception, resnet, vgg


def _transformers_presets() -> dict[str, ModelPreset]:
    """Return the presets that Transformers builds. It is imported only when one of them is traced."""
    presets = {}
    for name, known in NAMED_CONFIGS.items():
        preset = language_model_preset(known.config, f"dimensions of {known.hub_names[0]}; AdamW", known.seq_len)
        presets[name] = replace(preset, num_parameters=known.num_parameters)
    return presets


PRESETS: Mapping[str, ModelPreset] = {
    **alexnet.PRESETS,
    **vgg.PRESETS,
    **googlenet.PRESETS,
    **inception.PRESETS,
    **resnet.PRESETS,
    **gpt2.PRESETS,
    **_transformers_presets(),
    **dlrm.PRESETS,
}
"""All model presets by name. Register a new one in the `PRESETS` of its model's file."""
