"""Traces a model's training-step costs from its Hugging Face configuration, without loading weights.

    hf:gpt2                     a built-in configuration
    hf:path/to/config.json      a configuration file, or the folder that has one
    hf:any/other-name           a model on the Hub; its `config.json` is downloaded unless it is cached

Standard GPT-2, Llama, BERT and T5 models use geartrain's own definitions, which load faster. All others are built by
the optional `transformers` package. Both have the same defaults.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from geartrain.common.errors import TaskError, UnknownNameError
from geartrain.common.usercode.trust_policy import check_download_trusted
from geartrain.models.hf_auto_model import (
    MAX_DEFAULT_SEQ_LEN,
    auto_model_preset,
    import_transformers,
    language_model_preset,
)
from geartrain.models.hf_builtin_configs import KNOWN_CONFIGS, HFConfig, find_builtin_hf_config
from geartrain.models.hf_config_file import read_hf_config, validate_builtin_architecture_config
from geartrain.models.tracing.model_preset import ModelPreset
from geartrain.models.workload_options import WorkloadOptions
from geartrain.models.zoo.bert import bert_preset
from geartrain.models.zoo.gpt2 import GPT2Size, gpt_preset
from geartrain.models.zoo.llama import LlamaSize, llama_preset
from geartrain.models.zoo.t5 import T5Size, t5_preset
from geartrain.perf.workload.spec import Workload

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
        ConfigurationError: If the model needs `transformers`, which is not installed.
    """
    if known := find_builtin_hf_config(hub_name):
        config = known.config
        preset = builtin_config_preset(known, f"config.json of {hub_name}")
    else:
        config = read_hf_config(find_config_file(hub_name))
        preset = _builtin_architecture_preset(config, hub_name) or auto_model_preset(config, hub_name)
    workload = preset.workload(name or f"hf:{hub_name}", options)
    return replace(workload, recipe=replace(workload.recipe, omitted_part=_describe_untraced_component(config)))


def _describe_untraced_component(config: Config) -> str:
    """Name the costly part of a configured model that tracing leaves out, or return "" if there is none."""
    if config.get("vision_config") or config.get("audio_config"):
        return "the image or audio encoder"
    if _has_task_head(config, "ForMaskedLM", "ForPreTraining"):
        return "the pretraining head and its logits"
    return "multi-token prediction" if config.get("num_nextn_predict_layers") else ""


def _has_task_head(config: Config, *suffixes: str) -> bool:
    """Return whether the configuration names a model class with one of these suffixes, such as "ForMaskedLM"."""
    classes = config.get("architectures")
    return isinstance(classes, list) and any(str(name).endswith(suffixes) for name in classes)


def builtin_config_preset(known: HFConfig, source: str) -> ModelPreset:
    """Return the preset for a built-in configuration, without importing Transformers."""
    preset = _builtin_architecture_preset(known.config, source) or language_model_preset(known.config, source)
    return replace(preset, num_parameters=known.num_parameters)


def find_config_file(hub_name: str) -> Path:
    """Return the `config.json` for a path, a model folder or a Hub name, downloading it if necessary.

    Raises:
        UnknownNameError: If it is neither cached nor available on the Hub.
    """
    if os.path.isdir(hub_name):
        return Path(hub_name, "config.json")
    if hub_name.endswith(".json") or os.path.exists(hub_name):
        return Path(hub_name)
    import_transformers(f"hf:{hub_name}")
    import huggingface_hub

    with suppress(OSError, ValueError):
        if isinstance(cached := huggingface_hub.try_to_load_from_cache(hub_name, "config.json"), str):
            return Path(cached)
    check_download_trusted(f"the configuration of {hub_name}")
    try:
        return Path(huggingface_hub.hf_hub_download(hub_name, "config.json"))
    except huggingface_hub.errors.GatedRepoError as error:
        raise TaskError(f"{hub_name} is gated; run `hf auth login`, or give hf:path/to/config.json") from error
    except Exception as error:  # the HTTP client has exception types of its own
        raise UnknownNameError("cached or downloadable Hugging Face model", hub_name, KNOWN_CONFIGS) from error


def _builtin_architecture_preset(config: Config, source: str) -> ModelPreset | None:
    """Return geartrain's own definition of the configured model, or None if it has none."""
    kind = config["model_type"]
    if kind not in PRESET_BUILDERS_BY_MODEL_TYPE:
        return None
    validate_builtin_architecture_config(config, source)
    if kind != "bert" and _has_task_head(config, "Classification", "QuestionAnswering"):  # no LM head
        return None
    try:
        return PRESET_BUILDERS_BY_MODEL_TYPE[kind](config, source)
    except KeyError as error:
        raise TaskError(f"{source}: a {kind} configuration needs {error.args[0]}, which is missing") from None


def _config_differs_from(config: Config, **expected: Any) -> bool:
    """Return whether a Hugging Face configuration sets any of the given keys to a value other than the given one."""
    return any(config.get(key) not in (None, value) for key, value in expected.items())


def _gpt2_preset_from_config(config: Config, source: str) -> ModelPreset | None:
    hidden_size = config["n_embd"]
    if _config_differs_from(config, activation_function="gelu_new"):
        return None
    size = GPT2Size(
        hidden_size=hidden_size,
        num_layers=config["n_layer"],
        num_heads=config["n_head"],
        intermediate_size=config.get("n_inner") or 0,
        vocab_size=config["vocab_size"],
        seq_len=config["n_positions"],
        dropout=config.get("attn_pdrop", 0.1),
        tie_embeddings=config.get("tie_word_embeddings", True),
    )
    return gpt_preset(size, None, source)


def _llama_preset_from_config(config: Config, source: str) -> ModelPreset | None:
    heads = config["num_attention_heads"]
    hidden_size = config["hidden_size"]
    standard = {"attention_bias": False, "mlp_bias": False, "hidden_act": "silu", "sliding_window": None}
    if _config_differs_from(config, head_dim=hidden_size // heads, **standard):
        return None
    size = LlamaSize(
        hidden_size=hidden_size,
        num_layers=config["num_hidden_layers"],
        num_heads=heads,
        intermediate_size=config["intermediate_size"],
        vocab_size=config["vocab_size"],
        seq_len=min(config["max_position_embeddings"], MAX_DEFAULT_SEQ_LEN),
        num_kv_heads=config.get("num_key_value_heads") or heads,
        tie_embeddings=config.get("tie_word_embeddings", False),
    )
    return llama_preset(size, None, source)


def _bert_preset_from_config(config: Config, source: str) -> ModelPreset | None:
    hidden_size = config["hidden_size"]
    if _config_differs_from(config, intermediate_size=4 * hidden_size, type_vocab_size=2, max_position_embeddings=512):
        return None
    return bert_preset(
        hidden_size,
        config["num_hidden_layers"],
        config["num_attention_heads"],
        None,
        source,
        vocab_size=config["vocab_size"],
        seq_len=config["max_position_embeddings"],
    )


def _t5_preset_from_config(config: Config, source: str) -> ModelPreset | None:
    num_layers = config["num_layers"]
    if _config_differs_from(config, feed_forward_proj="relu", num_decoder_layers=num_layers, tie_word_embeddings=True):
        return None
    size = T5Size(
        hidden_size=config["d_model"],
        num_layers=num_layers,
        num_heads=config["num_heads"],
        intermediate_size=config["d_ff"],
        head_dim=config["d_kv"],
        vocab_size=config["vocab_size"],
        seq_len=config.get("n_positions", 512),
        num_buckets=config.get("relative_attention_num_buckets", 32),
    )
    return t5_preset(size, None, source)


PRESET_BUILDERS_BY_MODEL_TYPE: Mapping[str, Callable[[Config, str], ModelPreset | None]] = {
    "gpt2": _gpt2_preset_from_config,
    "llama": _llama_preset_from_config,
    "mistral": _llama_preset_from_config,
    "bert": _bert_preset_from_config,
    "t5": _t5_preset_from_config,
}
"""Functions that turn a Hugging Face configuration into a built-in model definition, by `model_type`."""
