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
from geartrain.common.read import read_json
from geartrain.common.resource_limits import MAX_INT_OPTION
from geartrain.models.hf_auto import auto_workload
from geartrain.models.hf_configs import known_config
from geartrain.models.options import WorkloadOptions
from geartrain.models.tracing.preset import ModelPreset
from geartrain.models.zoo.bert import bert_preset
from geartrain.models.zoo.gpt2 import GPT2Size, gpt_preset
from geartrain.models.zoo.llama import LlamaSize, llama_preset
from geartrain.models.zoo.t5 import T5Size, t5_preset
from geartrain.perf.workload.spec import Workload

MAX_DEFAULT_SEQ_LEN = 4096
"""Cap on the default sequence length, since models are rarely trained at their full context length."""

Config = Mapping[str, Any]

_LAYER_COUNT_KEYS = ("n_layer", "num_decoder_layers", "num_hidden_layers", "num_layers")
_SIZE_KEYS = (
    *("d_ff", "d_kv", "d_model", "hidden_size", "intermediate_size", "max_position_embeddings", "n_embd", "n_head"),
    *("n_inner", "n_positions", "num_attention_heads", "num_heads", "num_key_value_heads"),
    *("relative_attention_num_buckets", "vocab_size"),
)
_MAY_BE_NULL = ("n_inner", "num_key_value_heads")
_MAX_LAYERS = 1000  # arbitrary limit, several times the deepest models; every layer is traced


def hf_workload(hub_name: str, options: WorkloadOptions | None = None, *, name: str = "") -> Workload:
    """Return the workload of a Hugging Face configuration.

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
        return _preset(known.config, f"config.json of {hub_name}", known.num_parameters).workload(name, options)
    if hub_name.endswith(".json"):
        config = _read_config(Path(hub_name))
        if config["model_type"] in FAMILIES:
            return _preset(config, hub_name).workload(name, options)
    return auto_workload(hub_name, options, name=name)


def _read_config(path: Path) -> Config:
    config = read_json(path, "configuration", TaskError)
    if not isinstance(config, dict) or not isinstance(config.get("model_type"), str):
        raise TaskError(f"{str(path)!r} is not a Hugging Face configuration: it has no model_type")
    return config


def _preset(config: Config, source: str, num_parameters: int | None = None) -> ModelPreset:
    kind = config["model_type"]
    _check_sizes(config, source)
    try:
        preset = FAMILIES[kind](config, f"{source} ({kind})")
        return replace(preset, num_parameters=num_parameters)
    except KeyError as error:
        raise TaskError(f"{source}: a {kind} configuration gives {error.args[0]}, and this one does not") from None


def _check_sizes(config: Config, source: str) -> None:
    """Raise `TaskError` if a size is not a positive integer or the model has too many layers."""
    for key in (*_LAYER_COUNT_KEYS, *_SIZE_KEYS):
        if key not in config or (config[key] is None and key in _MAY_BE_NULL):
            continue
        value, maximum = config[key], _MAX_LAYERS if key in _LAYER_COUNT_KEYS else MAX_INT_OPTION
        if type(value) is not int or not 1 <= value <= maximum:
            raise TaskError(f"{source}: {key} = {str(value)[:40]!r}; give an integer, 1 to {maximum:,}")
    dropout = config.get("attn_pdrop", 0.0)
    if not isinstance(dropout, int | float) or not 0 <= dropout <= 1:
        raise TaskError(f"{source}: attn_pdrop = {str(dropout)[:40]!r}; give a share, 0 to 1")


def _check_supported(source: str, config: Config, expected: Mapping[str, Any]) -> None:
    """Raise `ConfigurationError` if `config` differs from `expected`. Missing keys are accepted."""
    mismatches = [
        f"{key} = {config[key]!r}, not {value!r}" for key, value in expected.items() if config.get(key, value) != value
    ]
    if mismatches:
        raise ConfigurationError(
            f"{source} has a shape that is not built here: {'; '.join(mismatches)}\n"
            "  install transformers (pip install geartrain[transformers]) and give the model's name, or write a "
            "function that makes it and give path/file.py:function"
        )


def _gpt2(config: Config, source: str) -> ModelPreset:
    hidden_size = config["n_embd"]
    intermediate_size = config.get("n_inner") or 4 * hidden_size
    _check_supported(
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


def _llama(config: Config, source: str) -> ModelPreset:
    heads, hidden_size = config["num_attention_heads"], config["hidden_size"]
    _check_supported(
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
        num_kv_heads=config.get("num_key_value_heads", heads),
        tie_embeddings=config.get("tie_word_embeddings", False),
    )
    return llama_preset(size, None, source)


def _bert(config: Config, source: str) -> ModelPreset:
    hidden_size = config["hidden_size"]
    _check_supported(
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


def _t5(config: Config, source: str) -> ModelPreset:
    num_layers = config["num_layers"]
    _check_supported(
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


FAMILIES: Mapping[str, Callable[[Config, str], ModelPreset]] = {
    "gpt2": _gpt2,
    "llama": _llama,
    "mistral": _llama,
    "bert": _bert,
    "t5": _t5,
}
"""Preset builders by `model_type`."""
