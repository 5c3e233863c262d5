"""Built-in Hugging Face configurations, usable offline.

They hold only the keys of the public `config.json` files that determine shapes. Parameter counts are those of the
released models (for encoders, without task heads).
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from importlib import resources
from typing import Any


@dataclass(frozen=True, kw_only=True)
class HFConfig:
    """A Hugging Face configuration and the parameter count of the released model."""

    config: Mapping[str, Any]
    num_parameters: int
    hub_names: Sequence[str] = ()
    seq_len: int | None = None


def _load_configs() -> dict[str, HFConfig]:
    tables = tomllib.loads(resources.files("geartrain.simulator.models").joinpath("hf_presets.toml").read_text("utf-8"))
    configs = dict[str, HFConfig]()
    for name, table in tables.items():
        base = configs[table.pop("based_on")].config if "based_on" in table else {}
        fields = {key: table.pop(key) for key in ("hub_names", "num_parameters", "seq_len") if key in table}
        configs[name] = HFConfig(config={**base, **table}, **fields)
    return configs


_CONFIGS = _load_configs()

NAMED_CONFIGS: Mapping[str, HFConfig] = {name: known for name, known in _CONFIGS.items() if known.hub_names}
"""The configurations that are also workload presets, by preset name."""

KNOWN_CONFIGS: Mapping[str, HFConfig] = {
    **{name: known for name, known in _CONFIGS.items() if not known.hub_names},
    **{hub_name: known for known in NAMED_CONFIGS.values() if not known.seq_len for hub_name in known.hub_names},
}
"""Built-in configurations by Hub name."""

_OPTIONAL_ORG_PREFIXES = ("openai", "openai-community", "google-bert")
"""Hugging Face organizations that may be omitted from model names, as in "gpt2" for "openai-community/gpt2"."""


def find_builtin_hf_config(hub_name: str) -> HFConfig | None:
    """Return the built-in Hugging Face configuration for a Hub name, or None. Instruct variants use the base's."""
    owner, _, short = hub_name.rpartition("/")
    base_names = {strip_finetune_suffix(hub_name)}
    if owner in _OPTIONAL_ORG_PREFIXES:
        base_names.add(strip_finetune_suffix(short))
    for name, known in KNOWN_CONFIGS.items():
        if strip_finetune_suffix(name) in base_names:
            return known
    return None


def find_original(hub_name: str) -> str | None:
    """Return the built-in model of which a repository such as "unsloth/Qwen3-8B-bnb-4bit" is, by its name, a copy."""

    def model_name(name: str) -> str:
        return re.sub(r"^.*/(meta-)?|(-unsloth)?-bnb-4bit$|-hf$", "", strip_finetune_suffix(name).lower())

    return next((name for name in KNOWN_CONFIGS if model_name(name) == model_name(hub_name)), None)


def strip_finetune_suffix(model_name: str) -> str:
    """Remove a suffix such as "-Instruct" after a model's size, which does not change its architecture."""
    return re.sub(r"(?<=\db)-(instruct|chat|it|pt|base)\b", "", model_name, flags=re.IGNORECASE)
