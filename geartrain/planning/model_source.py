"""Which checkpoint and class of Transformers a workload stands for."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from geartrain.simulator.models.hf_builtin_configs import NAMED_CONFIGS, find_builtin_hf_config
from geartrain.simulator.models.hf_download import find_config_file, load_hf_config
from geartrain.simulator.models.workloads import HF_PREFIX, find_preset
from geartrain.simulator.workload.spec import Workload


@dataclass(frozen=True)
class PretrainedModel:
    """A name on the Hub or a folder, its `config.json`, and what follows "AutoModelFor" in its class, if known."""

    name: str
    config: Mapping[str, Any]
    head: str | None


def find_model_source(workload: Workload) -> PretrainedModel | None:
    """Return the source of a text model of Transformers, or None for any other model."""
    if workload.spec is None:
        return None
    name = workload.spec.model
    model = name.removeprefix(HF_PREFIX)
    if (preset := find_preset(name) or name) in NAMED_CONFIGS and "/" not in name:
        model = NAMED_CONFIGS[preset].hub_names[-1]
    if not workload.recipe.seq_len or not (find_builtin_hf_config(model) or name.startswith(HF_PREFIX)):
        return None
    config = load_hf_config(model)
    if os.path.exists(model):
        model = str(find_config_file(model).parent.absolute())
    classes = "".join(config.get("architectures") or ())
    head = None
    if config.get("is_encoder_decoder"):
        head = "Seq2SeqLM"
    elif any("lm_head" in layer.name for layer in workload.layers) or classes.endswith("ForCausalLM"):
        head = "CausalLM"
    elif not classes or classes.endswith(("ForMaskedLM", "ForSequenceClassification")):
        head = "SequenceClassification"
    return PretrainedModel(model, config, head)
