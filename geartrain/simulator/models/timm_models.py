"""Presets for the image classifiers of timm, which are named like `timm:convnext_base`."""

from __future__ import annotations

import inspect

import torch
from torch import Tensor, nn

from geartrain.common.errors import UnknownNameError
from geartrain.simulator.models.hf_download import import_library
from geartrain.simulator.models.tracing.model_preset import ModelPreset, classification_loss
from geartrain.simulator.models.tracing.traceable_model import adamw
from geartrain.simulator.models.workload_options import TIMM_PREFIX

_DEFAULT_INPUT_SIZE = (3, 224, 224)
_DEFAULT_CLASSES = 1000


def timm_preset(name: str) -> ModelPreset:
    """Return a preset with the options `image_size` and `num_classes`, for AdamW and mixed precision.

    Raises:
        ConfigurationError: If timm is not installed.
        UnknownNameError: If timm does not define the model. Names on the Hub are not accepted, so nothing is loaded.
    """
    timm = import_library("timm", f"{TIMM_PREFIX}{name}")
    if not timm.is_model(name):
        raise UnknownNameError("model of timm", name, timm.list_models())
    try:
        config = timm.models.get_pretrained_cfg(name)
    except RuntimeError as error:  # the part after the dot names unknown weights
        raise UnknownNameError("model of timm", name, timm.list_pretrained()) from error
    channels, default_size, _ = config.input_size if config else _DEFAULT_INPUT_SIZE

    def model(image_size: int, num_classes: int) -> nn.Module:
        module: nn.Module = timm.create_model(name, num_classes=num_classes)
        if image_size != default_size and "img_size" in inspect.signature(type(module)).parameters:
            module = timm.create_model(name, num_classes=num_classes, img_size=image_size)
        return module

    def example(image_size: int, num_classes: int) -> Tensor:
        return torch.empty(1, channels, image_size, image_size)

    return ModelPreset(
        model=model,
        example_input=example,
        num_parameters=None,
        source=f"{name} of timm {timm.__version__}",
        loss=classification_loss,
        optimizer=adamw,
        options={"image_size": default_size, "num_classes": _DEFAULT_CLASSES},
        is_transformer=True,  # for the default precision; timm's recipes train all models in mixed precision
    )
