"""Model definitions and their workloads, which are traced on first use and cached per process."""

import os
from collections.abc import Callable, Mapping
from functools import cache, partial
from pathlib import Path

from geartrain.common.errors import UnknownNameError
from geartrain.models.hf_configs import known_config
from geartrain.models.hf_workloads import hf_workload
from geartrain.models.trace_cache import cached_workload
from geartrain.models.tracing.model_preset import ModelPreset
from geartrain.models.user_model import user_workload
from geartrain.models.workload_options import parse_workload_name
from geartrain.models.zoo import alexnet, bert, dlrm, googlenet, gpt2, inception, llama, resnet, t5, vgg
from geartrain.perf.workload.spec import Workload

PRESETS: Mapping[str, ModelPreset] = {
    **alexnet.PRESETS,
    **vgg.PRESETS,
    **googlenet.PRESETS,
    **inception.PRESETS,
    **resnet.PRESETS,
    **bert.PRESETS,
    **gpt2.PRESETS,
    **gpt2.GPT3_PRESETS,
    **llama.PRESETS,
    **t5.PRESETS,
    **dlrm.PRESETS,
}
"""All model presets by name. Register a new one in the `PRESETS` of its model's file."""

WORKLOADS: Mapping[str, Callable[[], Workload]] = {
    name: partial(preset.workload, name) for name, preset in PRESETS.items()
}
"""Workload factories by preset name."""

WORKLOAD_SOURCES: Mapping[str, str] = {name: preset.source for name, preset in PRESETS.items()}
"""The citation for each built-in model, available without building the model."""

HF_PREFIX = "hf:"
"""Prefix that marks the name or path of a Hugging Face configuration."""


def get_workload(text: str) -> Workload:
    """Return the traced training-step costs of the model named by `text`, cached per process.

    Args:
        text: A preset name; "hf:ID" or "hf:path/config.json" (see `geartrain.models.hf_workloads`); or
            "path/to/file.py:function" (see `geartrain.models.user_model`). Options may follow, as in
            ":dtype=bf16,activation_checkpoint=blocks" (see `geartrain.models.workload_options`).

    Raises:
        UnknownNameError: If the name, an option or its value is unknown.
        TaskError: If the model cannot be traced.
    """
    return _build_workload(text, _source_mtime(parse_workload_name(text)[0]))


def _source_mtime(name: str) -> int:
    """Return the mtime in ns of the model file that a name such as "model.py:build" refers to, or 0 without a file."""
    path = Path(name.removeprefix(HF_PREFIX) if name.startswith(HF_PREFIX) else name.rpartition(":")[0])
    if name.startswith(HF_PREFIX) and os.path.isdir(path):  # Path.is_dir raises for long names
        path /= "config.json"
    return path.stat().st_mtime_ns if path.suffix in (".py", ".json") and path.is_file() else 0


@cache
def _build_workload(text: str, mtime: int) -> Workload:
    name, options = parse_workload_name(text)
    if name in PRESETS:
        return cached_workload(text, lambda: PRESETS[name].workload(text, options))
    if name.startswith(HF_PREFIX) and known_config(name.removeprefix(HF_PREFIX)):
        return cached_workload(text, lambda: hf_workload(name.removeprefix(HF_PREFIX), options, name=text))
    if name.startswith(HF_PREFIX):
        return hf_workload(name.removeprefix(HF_PREFIX), options, name=text)
    path, _, function = name.rpartition(":")
    if path.endswith(".py"):
        return user_workload(Path(path), function, options, name=text)
    raise UnknownNameError("workload", name, [*WORKLOADS, "hf:ID", "path/file.py:function"])
