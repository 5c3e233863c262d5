"""Workloads of any model that `transformers` can build, traced on the meta device without weights."""

from __future__ import annotations

import importlib
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.common.errors import ConfigurationError, TaskError, UnknownNameError
from geartrain.models.hf_config_file import hub_offline, load_transformers_config
from geartrain.models.hf_configs import KNOWN_CONFIGS
from geartrain.models.tracing.model_preset import classification_loss
from geartrain.models.tracing.traceable_model import Model, adamw, trace_model
from geartrain.models.workload_options import WorkloadOptions, resolve_model_options
from geartrain.perf.capture.trace_errors import explain_trace_errors
from geartrain.perf.workload.spec import Workload

DEFAULT_SEQ_LEN = 512
"""The sequence length used unless the `seq_len` option is given."""


def trace_auto_model(hub_name: str, options: WorkloadOptions, *, name: str) -> Workload:
    """Trace the training-step costs of a Hugging Face model from its cached or local configuration, offline.

    The model is a causal or sequence-to-sequence LM if the configuration says so, and the base model otherwise.

    Args:
        hub_name: Name on the Hugging Face Hub, or the path of a `config.json`.
        options: Workload options. Text models also accept `seq_len`.
        name: Workload name.

    Raises:
        ConfigurationError: If `transformers` is not installed.
        UnknownNameError: If the configuration is not found.
        TaskError: If the model cannot be built.
    """
    transformers = _import_transformers(hub_name)
    config = load_transformers_config(_find_config_file(hub_name))
    seq_len = resolve_model_options(name, options.model_options, {"seq_len": DEFAULT_SEQ_LEN})["seq_len"]
    with hub_offline():
        with explain_trace_errors(name):
            with torch.device("meta"):
                module = _auto_model_class(transformers, config).from_config(config, trust_remote_code=False)
            inputs = [_example_input(module, config, seq_len)]
        model = Model(module=_TensorOutputWrapper(module), inputs=inputs, loss=classification_loss, optimizer=adamw)
        source = f"config.json of {hub_name}, transformers {transformers.__version__}"
        return trace_model(model, options, name=name, source=source)


def _find_config_file(hub_name: str) -> Path:
    """Return the configuration file for a path, a model folder or the name of a cached model."""
    from huggingface_hub import try_to_load_from_cache

    if os.path.exists(hub_name):
        return Path(hub_name, "config.json") if os.path.isdir(hub_name) else Path(hub_name)
    with suppress(OSError, ValueError):
        if isinstance(cached := try_to_load_from_cache(hub_name, "config.json"), str):
            return Path(cached)
    raise UnknownNameError("cached configuration of transformers", hub_name, KNOWN_CONFIGS)


def _import_transformers(hub_name: str) -> Any:
    try:
        return importlib.import_module("transformers")
    except ImportError as error:
        known = ", ".join(KNOWN_CONFIGS)
        raise ConfigurationError(
            f"hf:{hub_name} needs the package transformers, which is not installed\n"
            f"  install it (pip install geartrain[transformers]), or give one that is known without it: {known}"
        ) from error


def _auto_model_class(transformers: Any, config: Any) -> Any:
    if config.is_encoder_decoder:
        return transformers.AutoModelForSeq2SeqLM
    causal = any(name.endswith("ForCausalLM") or name.endswith("LMHeadModel") for name in config.architectures or ())
    return transformers.AutoModelForCausalLM if causal else transformers.AutoModel


def _example_input(module: Any, config: Any, seq_len: int) -> Tensor:
    """Return one sample of token ids or pixel values, whichever the model takes."""
    match module.main_input_name:
        case "input_ids":
            return torch.empty(1, seq_len, dtype=torch.long)
        case "pixel_values":
            return torch.empty(1, config.num_channels, config.image_size, config.image_size)
    raise TaskError(
        f"a model whose input is called {module.main_input_name!r} takes neither text nor pictures; write a function "
        "that makes it with its inputs, and give path/file.py:function"
    )


class _TensorOutputWrapper(nn.Module):
    """Calls a `transformers` model on its main input and returns its logits or last hidden state."""

    def __init__(self, module: Any) -> None:
        super().__init__()
        self.model = module

    def forward(self, inputs: Tensor) -> Tensor:
        extra_inputs = {"decoder_input_ids": inputs} if self.model.config.is_encoder_decoder else {}
        output = self.model(**{self.model.main_input_name: inputs}, **extra_inputs)
        logits = getattr(output, "logits", None)
        result: Tensor = output.last_hidden_state if logits is None else logits
        return result
