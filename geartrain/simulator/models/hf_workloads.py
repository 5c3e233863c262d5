"""Traces a model's training-step costs from its Hugging Face configuration, without loading weights.

    hf:gpt2                     a built-in configuration
    hf:path/to/config.json      a configuration file, or the folder that has one
    hf:any/other-name           a model on the Hub; its `config.json` is downloaded unless it is cached

The optional `transformers` package builds all of them, so a prediction is for the code that the user will train.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import torch

from geartrain.core.task.meta_model import SkipInitMode
from geartrain.simulator.models.hf_auto_model import (
    CONTRASTIVE_TYPES,
    auto_model_preset,
)
from geartrain.simulator.models.hf_builtin_configs import find_builtin_hf_config
from geartrain.simulator.models.hf_download import load_hf_config
from geartrain.simulator.models.workload_options import WorkloadOptions
from geartrain.simulator.workload.spec import Workload

Config = Mapping[str, Any]


def hf_workload(hub_name: str, options: WorkloadOptions | None = None, *, name: str = "") -> Workload:
    """Return the traced training-step costs of the model that a Hugging Face configuration describes.

    Args:
        hub_name: A built-in configuration, the path of a `config.json`, or a model on the Hub.
        options: Workload options.
        name: Workload name. Defaults to "hf:HUB_NAME".

    Raises:
        UnknownNameError: If the configuration is not found.
        TaskError: If the file is not a valid configuration.
        ConfigurationError: If `transformers` is not installed.
    """
    if known := find_builtin_hf_config(hub_name):
        config = known.config
        preset = replace(auto_model_preset(config, f"config.json of {hub_name}"), num_parameters=known.num_parameters)
    else:
        config = load_hf_config(hub_name)
        preset = auto_model_preset(config, hub_name)
    workload = preset.workload(name or f"hf:{hub_name}", options)
    recipe = replace(
        workload.recipe,
        omitted_part=_describe_untraced_component(config),
        is_contrastive=preset.model_type in CONTRASTIVE_TYPES,
    )
    if not recipe.seq_len:  # text models have token embeddings, and large ones are slow to build again
        with torch.device("meta"), SkipInitMode():
            model: Any = preset.model(**recipe.model_options).model
        recipe = replace(
            recipe,
            trainer_can_shard=_has_input_embeddings(model),
            trainer_can_checkpoint=model.supports_gradient_checkpointing,
        )
    return replace(workload, recipe=recipe)


def _has_input_embeddings(model: Any) -> bool:
    """Return whether a model names its input layer. Accelerate 1.16 asks for it when it applies FSDP2."""
    try:
        model.get_input_embeddings()
    except (NotImplementedError, AttributeError):
        return False
    return True


def _can_segment(model_type: str) -> bool:
    """Return whether classifiers of this type are also the checkpoints from which segmentation models start."""
    from transformers.models.auto.modeling_auto import MODEL_FOR_SEMANTIC_SEGMENTATION_MAPPING_NAMES

    return model_type in MODEL_FOR_SEMANTIC_SEGMENTATION_MAPPING_NAMES


def _describe_untraced_component(config: Config) -> str:
    """Name the costly part of a configured model that tracing leaves out, or return "" if there is none."""
    if config.get("model_type") in CONTRASTIVE_TYPES:
        return "the loss's exchange of embeddings between GPUs"
    if config.get("vision_config") or config.get("audio_config"):
        return "the image or audio encoder"
    for class_name in config.get("architectures") or ():
        if class_name.endswith(("ForMaskedLM", "ForPreTraining")):
            return "a pretraining head"
        if class_name.endswith("ForImageClassification") and _can_segment(config["model_type"]):
            return "a segmentation head"
        if class_name.endswith(("ForInstanceSegmentation", "ForUniversalSegmentation")):
            return "the head that predicts each pixel, and its loss"
    if config.get("num_nextn_predict_layers"):
        return "multi-token prediction"
    return ""
