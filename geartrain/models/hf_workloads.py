"""Workloads from Hugging Face configurations, without weights or network access.

    hf:gpt2                     a built-in configuration, using our implementation of its model family
    hf:path/to/config.json      a configuration file of one of these families
    hf:any/other-name           a model in the local cache of the optional `transformers` package

The families, by `model_type`, are gpt2, llama, mistral (without sliding-window attention), bert and t5 (with ReLU). The
sequence length defaults to the context length, up to 4,096 tokens; override it with `seq_len=`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from geartrain.common.errors import ConfigurationError, TaskError
from geartrain.models.hf_auto_model import trace_auto_model
from geartrain.models.hf_config_file import check_family_config, read_config
from geartrain.models.hf_configs import known_config
from geartrain.models.tracing.model_preset import ModelPreset
from geartrain.models.workload_options import WorkloadOptions
from geartrain.models.zoo.bert import bert_preset
from geartrain.models.zoo.gpt2 import GPT2Size, gpt_preset
from geartrain.models.zoo.llama import LlamaSize, llama_preset
from geartrain.models.zoo.t5 import T5Size, t5_preset
from geartrain.perf.workload.spec import Workload

MAX_DEFAULT_SEQ_LEN = 4096
"""Cap on the default sequence length, since models are rarely trained at their full context length."""

Config = Mapping[str, Any]


def hf_workload(hub_name: str, options: WorkloadOptions | None = None, *, name: str = "") -> Workload:
    """Return the traced training-step costs of the model that a Hugging Face configuration describes.

    Args:
        hub_name: A built-in configuration, the path of a `config.json`, or a model in the `transformers` cache.
        options: Workload options.
        name: Workload name. Defaults to "hf:HUB_NAME".

    Raises:
        UnknownNameError: If the name is not built in, and `transformers` is missing or does not know it.
        TaskError: If the file is not a valid configuration.
        ConfigurationError: If it is an unsupported variant of its model family.
    """
    options, name = options or WorkloadOptions(), name or f"hf:{hub_name}"
    known = known_config(hub_name)
    if known is not None:
        return _preset_from_config(known.config, f"config.json of {hub_name}", known.num_parameters).workload(
            name, options
        )
    if hub_name.endswith(".json"):
        config = read_config(Path(hub_name))
        if config["model_type"] in PRESET_BUILDERS_BY_MODEL_TYPE:
            return _preset_from_config(config, hub_name).workload(name, options)
    return trace_auto_model(hub_name, options, name=name)


def _preset_from_config(config: Config, source: str, num_parameters: int | None = None) -> ModelPreset:
    kind = config["model_type"]
    check_family_config(config, source)
    try:
        preset = PRESET_BUILDERS_BY_MODEL_TYPE[kind](config, f"{source} ({kind})")
        return replace(preset, num_parameters=num_parameters)
    except KeyError as error:
        raise TaskError(f"{source}: a {kind} configuration gives {error.args[0]}, and this one does not") from None


def _check_architecture_supported(source: str, config: Config, expected: Mapping[str, Any]) -> None:
    """Raise `ConfigurationError` if a Hugging Face config sets a key to other than its supported value in
    `expected`.
    """
    mismatches = [
        f"{key} = {config[key]!r}, not {value!r}" for key, value in expected.items() if config.get(key, value) != value
    ]
    if mismatches:
        raise ConfigurationError(
            f"{source} has a shape that is not built here: {'; '.join(mismatches)}\n"
            "  install transformers (pip install geartrain[transformers]) and give the model's name, or write a "
            "function that makes it and give path/file.py:function"
        )


def _gpt2_from_config(config: Config, source: str) -> ModelPreset:
    hidden_size = config["n_embd"]
    intermediate_size = config.get("n_inner") or 4 * hidden_size
    _check_architecture_supported(
        source,
        {**config, "n_inner": intermediate_size},
        {"n_inner": 4 * hidden_size, "activation_function": "gelu_new"},
    )
    size = GPT2Size(
        hidden_size=hidden_size,
        num_layers=config["n_layer"],
        num_heads=config["n_head"],
        vocab_size=config["vocab_size"],
        seq_len=config["n_positions"],
        dropout=config.get("attn_pdrop", 0.1),
        tie_embeddings=config.get("tie_word_embeddings", True),
    )
    return gpt_preset(size, None, source)


def _llama_from_config(config: Config, source: str) -> ModelPreset:
    heads, hidden_size = config["num_attention_heads"], config["hidden_size"]
    _check_architecture_supported(
        source,
        config,
        {"attention_bias": False, "mlp_bias": False, "head_dim": hidden_size // heads, "hidden_act": "silu"},
    )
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


def _bert_from_config(config: Config, source: str) -> ModelPreset:
    hidden_size = config["hidden_size"]
    _check_architecture_supported(
        source, config, {"intermediate_size": 4 * hidden_size, "type_vocab_size": 2, "max_position_embeddings": 512}
    )
    return bert_preset(
        hidden_size,
        config["num_hidden_layers"],
        config["num_attention_heads"],
        None,
        source,
        vocab_size=config["vocab_size"],
        seq_len=config["max_position_embeddings"],
    )


def _t5_from_config(config: Config, source: str) -> ModelPreset:
    num_layers = config["num_layers"]
    _check_architecture_supported(
        source,
        config,
        {"feed_forward_proj": "relu", "num_decoder_layers": num_layers, "tie_word_embeddings": True},
    )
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


PRESET_BUILDERS_BY_MODEL_TYPE: Mapping[str, Callable[[Config, str], ModelPreset]] = {
    "gpt2": _gpt2_from_config,
    "llama": _llama_from_config,
    "mistral": _llama_from_config,
    "bert": _bert_from_config,
    "t5": _t5_from_config,
}
"""Functions that turn a Hugging Face configuration into a built-in model definition, by `model_type`."""
