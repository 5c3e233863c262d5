"""Workloads of Hugging Face configurations, without weights and without the network.

    hf:gpt2                     a name of the table `KNOWN`: the model is built here, of the families below
    hf:path/to/config.json      a configuration file, of the same families
    hf:any/other-name           with the optional package `transformers`, from its cache on this machine

Families are those of `model_type`: gpt2, llama and mistral (without the window on attention), bert, t5 (with relu). The
configuration's context is the length, at most 4,096 tokens; `length=` says another.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from geartrain.common.errors import ConfigurationError, TaskError
from geartrain.common.read import read_json
from geartrain.common.resource_limits import MOST
from geartrain.models.hf_auto import auto_workload
from geartrain.models.hf_known import known_config
from geartrain.models.settings import Settings
from geartrain.models.tracing.preset import Preset
from geartrain.models.zoo.bert import bert_preset
from geartrain.models.zoo.gpt2 import GPT2Size, gpt_preset
from geartrain.models.zoo.llama import LlamaSize, llama_preset
from geartrain.models.zoo.t5 import T5Size, t5_preset
from geartrain.perf.workload.spec import Workload

LONGEST = 4096
"""Tokens of a text, unless `length` says otherwise: contexts of many thousands are not what models are trained on."""

Config = Mapping[str, Any]

_LAYERS = ("n_layer", "num_decoder_layers", "num_hidden_layers", "num_layers")
_SIZES = (
    *("d_ff", "d_kv", "d_model", "hidden_size", "intermediate_size", "max_position_embeddings", "n_embd", "n_head"),
    *("n_inner", "n_positions", "num_attention_heads", "num_heads", "num_key_value_heads"),
    *("relative_attention_num_buckets", "vocab_size"),
)
_MAY_BE_NULL = ("n_inner", "num_key_value_heads")
_MOST_LAYERS = 1000  # several times those of the deepest models; each is traced (chosen)


def hf_workload(hub_name: str, settings: Settings | None = None, *, name: str = "") -> Workload:
    """The workload of a configuration.

    Args:
        hub_name: of the table `KNOWN`, the path of a `config.json`, or of a model in the cache of `transformers`.
        settings: behind the name.
        name: of the workload; "hf:HUB_NAME" if left out.

    Raises UnknownName for a name that is not in the table where `transformers` is not installed or does not know it,
    TaskError for a file that is no configuration, ConfigurationError for one of another shape than its family here.
    """
    settings, name = settings or Settings(), name or f"hf:{hub_name}"
    known = known_config(hub_name)
    if known is not None:
        return _preset(known.config, f"config.json of {hub_name}", known.num_parameters).workload(name, settings)
    if hub_name.endswith(".json"):
        config = _read(Path(hub_name))
        if config["model_type"] in FAMILIES:
            return _preset(config, hub_name).workload(name, settings)
    return auto_workload(hub_name, settings, name=name)


def _read(path: Path) -> Config:
    config = read_json(path, "configuration", TaskError)
    if not isinstance(config, dict) or not isinstance(config.get("model_type"), str):
        raise TaskError(f"{str(path)!r} is not a Hugging Face configuration: it has no model_type")
    return config


def _preset(config: Config, source: str, num_parameters: int | None = None) -> Preset:
    kind = config["model_type"]
    _check_sizes(config, source)
    try:
        preset = FAMILIES[kind](config, f"{source} ({kind})")
        return replace(preset, num_parameters=num_parameters)
    except KeyError as error:
        raise TaskError(f"{source}: a {kind} configuration gives {error.args[0]}, and this one does not") from None


def _check_sizes(config: Config, source: str) -> None:
    """TaskError where a size is no whole number above zero, or a model has more layers than any."""
    for key in (*_LAYERS, *_SIZES):
        if key not in config or (config[key] is None and key in _MAY_BE_NULL):
            continue
        value, most = config[key], _MOST_LAYERS if key in _LAYERS else MOST
        if type(value) is not int or not 1 <= value <= most:
            raise TaskError(f"{source}: {key} = {str(value)[:40]!r}; give an integer, 1 to {most:,}")
    dropout = config.get("attn_pdrop", 0.0)
    if not isinstance(dropout, int | float) or not 0 <= dropout <= 1:
        raise TaskError(f"{source}: attn_pdrop = {str(dropout)[:40]!r}; give a share, 0 to 1")


def _as_here(source: str, config: Config, wanted: Mapping[str, Any]) -> None:
    """ConfigurationError where a configuration has another shape than the family here; what it leaves out fits."""
    other = [
        f"{key} = {config[key]!r}, not {value!r}" for key, value in wanted.items() if config.get(key, value) != value
    ]
    if other:
        raise ConfigurationError(
            f"{source} has a shape that is not built here: {'; '.join(other)}\n"
            "  install transformers (pip install geartrain[transformers]) and give the model's name, or write a "
            "function that makes it and give path/file.py:function"
        )


def _gpt2(config: Config, source: str) -> Preset:
    width = config["n_embd"]
    inner = config.get("n_inner") or 4 * width
    _as_here(source, {**config, "n_inner": inner}, {"n_inner": 4 * width, "activation_function": "gelu_new"})
    size = GPT2Size(
        hidden_size=width,
        num_layers=config["n_layer"],
        num_heads=config["n_head"],
        vocab_size=config["vocab_size"],
        seq_len=config["n_positions"],
        dropout=config.get("attn_pdrop", 0.1),
        tie_embeddings=config.get("tie_word_embeddings", True),
    )
    return gpt_preset(size, None, source)


def _llama(config: Config, source: str) -> Preset:
    heads, width = config["num_attention_heads"], config["hidden_size"]
    _as_here(
        source, config, {"attention_bias": False, "mlp_bias": False, "head_dim": width // heads, "hidden_act": "silu"}
    )
    size = LlamaSize(
        hidden_size=width,
        num_layers=config["num_hidden_layers"],
        num_heads=heads,
        intermediate_size=config["intermediate_size"],
        vocab_size=config["vocab_size"],
        seq_len=min(config["max_position_embeddings"], LONGEST),
        num_kv_heads=config.get("num_key_value_heads", heads),
        tie_embeddings=config.get("tie_word_embeddings", False),
    )
    return llama_preset(size, None, source)


def _bert(config: Config, source: str) -> Preset:
    width = config["hidden_size"]
    _as_here(source, config, {"intermediate_size": 4 * width, "type_vocab_size": 2, "max_position_embeddings": 512})
    return bert_preset(
        width,
        config["num_hidden_layers"],
        config["num_attention_heads"],
        None,
        source,
        vocab_size=config["vocab_size"],
        seq_len=config["max_position_embeddings"],
    )


def _t5(config: Config, source: str) -> Preset:
    depth = config["num_layers"]
    _as_here(
        source,
        config,
        {"feed_forward_proj": "relu", "num_decoder_layers": depth, "tie_word_embeddings": True},
    )
    size = T5Size(
        hidden_size=config["d_model"],
        num_layers=depth,
        num_heads=config["num_heads"],
        intermediate_size=config["d_ff"],
        head_dim=config["d_kv"],
        vocab_size=config["vocab_size"],
        seq_len=config.get("n_positions", 512),
        num_buckets=config.get("relative_attention_num_buckets", 32),
    )
    return t5_preset(size, None, source)


FAMILIES: Mapping[str, Callable[[Config, str], Preset]] = {
    "gpt2": _gpt2,
    "llama": _llama,
    "mistral": _llama,
    "bert": _bert,
    "t5": _t5,
}
"""`model_type` -> what makes the preset of a configuration."""
