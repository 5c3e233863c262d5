"""Workloads by name. Each is shipped with the package, or else traced on first use and cached."""

import os
import re
from dataclasses import replace
from functools import cache, partial
from pathlib import Path

from geartrain.common.errors import UnknownNameError
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.models.hf_builtin_configs import (
    KNOWN_CONFIGS,
    NAMED_CONFIGS,
    find_builtin_hf_config,
    strip_finetune_suffix,
)
from geartrain.simulator.models.hf_download import load_hf_config
from geartrain.simulator.models.shipped_traces import load_shipped_trace, preset_metadata
from geartrain.simulator.models.trace_cache import cached_workload
from geartrain.simulator.models.workload_options import (
    TIMM_PREFIX,
    OptionValue,
    WorkloadOptions,
    check_devices_support_dtype,
    default_transformer_dtype,
    parse_workload_spec,
    resolve_workload_options,
)
from geartrain.simulator.workload.spec import TrainingRecipe, Workload, WorkloadSpec
from geartrain.simulator.workload.transforms import with_tf32_convolutions

HF_PREFIX = "hf:"
"""Prefix that marks the name or path of a Hugging Face configuration."""


def get_workload(model: str | WorkloadSpec, *devices: Device) -> Workload:
    """Return the traced training-step costs of a model, cached per process.

    Args:
        model: A preset name; "hf:ID" or "hf:path/config.json" (see `geartrain.simulator.models.hf_workloads`);
            "timm:NAME"; or
            "path/to/file.py:function" (see `geartrain.simulator.models.user_model`). Options may follow, as in
            ":dtype=bf16,activation_checkpoint=blocks" (see `geartrain.simulator.models.workload_options`).
        devices: The devices that will run it. Transformers default to bf16 mixed precision, unless
            one of them lacks it. Convolutions of fp32 models default to tf32 if all of them have that.

    Raises:
        UnknownNameError: If the name, an option or its value is unknown.
        TaskError: If the model cannot be traced.
    """
    spec = parse_workload_spec(model) if isinstance(model, str) else model
    options = resolve_workload_options(spec)
    name = spec.model
    _check_model_name(name)
    check_devices_support_dtype(options.dtype, devices)
    preset = find_preset(name)
    if preset is None and _is_unprefixed_hf_name(name):
        name = HF_PREFIX + name
        spec = replace(spec, model=name)
    if name.startswith((HF_PREFIX, TIMM_PREFIX)) or (preset and preset_metadata()[preset].is_transformer):
        workload = _build_workload(spec, default_transformer_dtype(devices), _source_mtime(name))
    else:  # the trace is the same on all devices
        workload = _build_workload(spec, default_transformer_dtype(()), _source_mtime(name))
    has_tf32 = bool(devices) and all("tf32" in device.flops for device in devices)
    if has_tf32 and options.dtype is None and workload.dtype == "fp32":
        return with_tf32_convolutions(workload)
    return workload


def find_preset(name: str) -> str | None:
    """Return the listed name of a preset, or None. "Llama3.1-8B" and its name on the Hub are llama3-8b."""
    if name in preset_metadata():
        return name
    if builtin := find_builtin_hf_config(name.removeprefix(HF_PREFIX)):
        return next((preset for preset, known in NAMED_CONFIGS.items() if known is builtin), None)
    normalized = _normalize_name(name)
    for preset_name in preset_metadata():
        if _normalize_name(preset_name) == normalized:
            return preset_name
    for preset_name, known in NAMED_CONFIGS.items():
        for hub_name in known.hub_names:
            if _normalize_name(hub_name.rpartition("/")[2]) == normalized:
                return preset_name
    return None


def check_workload_name(text: str) -> None:
    """Raise `ConfigurationError` if `text` cannot name a workload. Nothing is traced, read or downloaded."""
    spec = parse_workload_spec(text)
    resolve_workload_options(spec)
    _check_model_name(spec.model)


def _check_model_name(name: str) -> None:
    if find_preset(name) or _is_unprefixed_hf_name(name):
        return
    if not name.startswith((HF_PREFIX, TIMM_PREFIX)) and not name.rpartition(":")[0].endswith(".py"):
        known = {*preset_metadata(), *(hub_name for hub_name in KNOWN_CONFIGS if "/" not in hub_name)}
        raise UnknownNameError("workload", name, [*known, "hf:ID", "timm:NAME", "FILE.py:FUNCTION"])


def _is_unprefixed_hf_name(name: str) -> bool:
    """Return whether `name` is a Hub name or a configuration file that was given without "hf:"."""
    if ":" in name or name.endswith(".py"):
        return False
    return "/" in name or name.endswith(".json") or find_builtin_hf_config(name) is not None


def _normalize_name(name: str) -> str:
    # The point in a size is kept: gpt3-13b is not gpt3-1.3b.
    return re.sub(r"[-_]|\.(?!\d+b)", "", strip_finetune_suffix(name).lower())


def _source_mtime(name: str) -> int:
    """Return the mtime in ns of the model file that a name such as "model.py:build" refers to, or 0 without a file."""
    if name.startswith(HF_PREFIX):
        path = Path(name.removeprefix(HF_PREFIX))
        if os.path.isdir(path):  # Path.is_dir raises for long names
            path /= "config.json"
    else:
        path = Path(name.rpartition(":")[0])
    if path.suffix in (".py", ".json") and path.is_file():
        return path.stat().st_mtime_ns
    return 0


@cache
def _build_workload(spec: WorkloadSpec, transformer_dtype: str, mtime: int) -> Workload:
    options = replace(resolve_workload_options(spec), transformer_dtype=transformer_dtype)
    workload = replace(_load_or_trace(spec, options), spec=spec)
    if workload.compute_element_size != 2:
        return workload
    return replace(workload, retrace=partial(_cast_workload, spec, transformer_dtype, mtime))


@cache
def _cast_workload(spec: WorkloadSpec, transformer_dtype: str, mtime: int, fused_kernels: bool) -> Workload:
    """See `Workload.retrace`."""
    workload = _build_workload(spec, transformer_dtype, mtime)
    options = resolve_workload_options(spec)
    changes = fused_kernel_options(workload.recipe) if fused_kernels else {}
    if not (changes or workload.autocast):
        return workload
    model_options = {**changes, **options.model_options}
    options = replace(options, transformer_dtype=transformer_dtype, autocast=False, model_options=model_options)
    return replace(_load_or_trace(spec, options), spec=spec)


def fused_kernel_options(recipe: TrainingRecipe) -> dict[str, OptionValue]:
    """Return the model options that replace the reference code of Transformers, where a trace has run any."""
    options: dict[str, OptionValue] = {}
    if recipe.model_options.get("attention") == "auto" and recipe.attention != "fused":
        options["attention"] = "fused"
    if recipe.model_options.get("fused_layers") is False:
        options["fused_layers"] = True
    return options


def _load_or_trace(spec: WorkloadSpec, options: WorkloadOptions) -> Workload:
    name = spec.model
    text = str(spec)
    cache_key = f"{text} {options}"
    trace = partial(_trace, name, options, text)
    if preset := find_preset(name):
        return load_shipped_trace(preset, options, name=text) or cached_workload(cache_key, trace)
    if name.startswith(HF_PREFIX):
        config = load_hf_config(name.removeprefix(HF_PREFIX))
        return cached_workload(f"{cache_key} {config}", trace)
    return trace()


def _trace(name: str, options: WorkloadOptions, text: str) -> Workload:
    """Trace the model called `name` as the workload `text`. Only this step needs PyTorch."""
    from geartrain.simulator.models.hf_workloads import hf_workload
    from geartrain.simulator.models.presets import PRESETS
    from geartrain.simulator.models.timm_models import timm_preset
    from geartrain.simulator.models.user_model import user_workload

    if preset := find_preset(name):
        return PRESETS[preset].workload(text, options)
    if name.startswith(HF_PREFIX):
        return hf_workload(name.removeprefix(HF_PREFIX), options, name=text)
    if name.startswith(TIMM_PREFIX):
        return timm_preset(name.removeprefix(TIMM_PREFIX)).workload(text, options)
    path, _, function = name.rpartition(":")
    return user_workload(Path(path), function, options, name=text)
