"""Parsing of the options that follow a workload's name: `NAME:key=value,key=value`.

dtype                   fp32, tf32, bf16, fp16, bf16_mixed, fp16_mixed, fp8, mxfp8, nvfp4
autocast                true, or false if mixed precision casts the whole model, as FSDP does
activation_checkpoint   none, blocks (or full), all, or block indices such as 0-11+20
optimizer               sgd, momentum, adamw, adamw8bit
tuning                  full, lora, qlora
lora_rank, lora_dropout, lora_targets                the adapters, e.g. lora_targets=q+v
modules_to_save         modules that LoRA trains in full, e.g. modules_to_save=embed_tokens+lm_head
quantizer, quantize_experts, prepare_for_kbit        the frozen weights of qlora
anything else           a model-specific option, such as seq_len=512 for a text model
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from geartrain.common.errors import ConfigurationError, UnknownNameError
from geartrain.common.option_strings import GivenOption, GivenOptions, parse_float, parse_int, parse_key_values
from geartrain.common.resource_limits import MAX_LAYERS
from geartrain.core.options.fields import OptionType, Range
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.workload.low_precision import BITS_BY_QUANTIZER, BITSANDBYTES_QUANTIZERS, MATMUL_FORMATS
from geartrain.simulator.workload.spec import LoRASettings, WorkloadSpec
from geartrain.simulator.workload.transforms import CHECKPOINTING_MODES, DTYPES, is_checkpointing_mode

TIMM_PREFIX = "timm:"
"""Prefix that marks the name of a model of timm."""


_SHORT_NAMES = {"query": "q", "key": "k", "value": "v", "out": "o", "lm_head": "head"}


OPTIMIZERS = ("sgd", "momentum", "adamw", "adamw8bit")

COMMON_OPTIONS: Mapping[str, tuple[str, ...]] = {
    "dtype": (*DTYPES, *MATMUL_FORMATS),
    "activation_checkpoint": CHECKPOINTING_MODES,
    "autocast": ("true", "false"),
    "optimizer": OPTIMIZERS,
    "tuning": ("full", "lora", "qlora"),
}
"""The options that every workload accepts, with their allowed values."""

_LORA_DEFAULTS: Mapping[str, Any] = {"lora_rank": LoRASettings.rank, "lora_dropout": 0.0}
_QLORA_DEFAULTS: Mapping[str, Any] = {
    "quantizer": tuple(BITS_BY_QUANTIZER),
    "quantize_experts": False,
    "prepare_for_kbit": False,
}
_MODULE_LIST_OPTIONS = ("lora_targets", "modules_to_save")
_LORA_OPTIONS = (*_MODULE_LIST_OPTIONS, *_LORA_DEFAULTS, *_QLORA_DEFAULTS)

OptionValue = int | float | str | bool

_OPTION_TYPES = {bool: OptionType(bool), float: OptionType(float), int: OptionType(int, range=Range(1))}


@dataclass(frozen=True, kw_only=True)
class WorkloadOptions:
    """The options of a workload. None means the model's default.

    Attributes:
        dtype, autocast, optimizer, activation_checkpoint, tuning: See `COMMON_OPTIONS`.
        lora: The adapters; None if `tuning` is "full".
        transformer_dtype: The dtype of a transformer preset or Hugging Face model if `dtype` is None.
        model_options: Model-specific options by name.
    """

    dtype: str | None = None
    autocast: bool = True
    optimizer: str | None = None
    activation_checkpoint: str = "none"
    tuning: str = "full"
    lora: LoRASettings | None = None
    transformer_dtype: str = "bf16_mixed"
    model_options: Mapping[str, OptionValue] = field(default_factory=dict)


def parse_workload_spec(text: str) -> WorkloadSpec:
    """Split a workload string into its model and the options after its last colon, if any.

    The options are not checked, since they may be valid only together with others that a job adds.

    Raises:
        ConfigurationError: If an option is not `key=value` or is repeated.
    """
    name, colon, tail = text.rpartition(":")
    for key, allowed in COMMON_OPTIONS.items():
        if colon and tail in allowed and not name.endswith(".py"):
            raise ConfigurationError(f"{text}: options are written as key=value, like {name}:{key}={tail}")
    if not colon or "=" not in tail:
        return WorkloadSpec(text)
    options = []
    for key, spelling in parse_key_values(tail, text, ConfigurationError).items():
        is_choice = key in COMMON_OPTIONS or key in _MODULE_LIST_OPTIONS
        value = spelling if is_choice else _parse_option_value(spelling)
        options.append(GivenOption(key, value, spelling))
    return WorkloadSpec(name, GivenOptions(tuple(options)))


def resolve_workload_options(spec: WorkloadSpec) -> WorkloadOptions:
    """Check the common options and those of the adapters, and add their defaults.

    Raises:
        ConfigurationError: If one of them has an invalid value, or needs another option.
    """
    pairs = spec.options.as_dict()
    if pairs.get("activation_checkpoint") == "full":  # its name in parallel strategies
        pairs["activation_checkpoint"] = "blocks"
    for key, allowed in COMMON_OPTIONS.items():
        if key == "activation_checkpoint" and is_checkpointing_mode(pairs.get(key, "none")):
            continue
        if key in pairs and pairs[key] not in allowed:
            raise UnknownNameError(f"{key} of a workload", pairs[key], allowed)
    common: dict[str, Any] = {key: pairs.pop(key) for key in COMMON_OPTIONS if key in pairs}
    common["autocast"] = common.get("autocast") != "false"
    lora_options = {key: pairs.pop(key) for key in _LORA_OPTIONS if key in pairs}
    lora = _resolve_lora_settings(spec.model, common.get("tuning", "full"), lora_options)
    return WorkloadOptions(**common, lora=lora, model_options=pairs)


def _resolve_lora_settings(name: str, tuning: str, options: Mapping[str, Any]) -> LoRASettings | None:
    for key in options:
        if key in _QLORA_DEFAULTS and tuning != "qlora":
            raise ConfigurationError(f"{name}: {key} needs tuning=qlora")
        if tuning == "full":
            raise ConfigurationError(f"{name}: {key} needs tuning=lora or tuning=qlora")
    if tuning == "full":
        return None
    given = {key: value for key, value in options.items() if key not in _MODULE_LIST_OPTIONS}
    values = resolve_model_options(name, given, {**_LORA_DEFAULTS, **_QLORA_DEFAULTS})
    if not 0 <= values["lora_dropout"] < 1:
        raise ConfigurationError(f"{name}: lora_dropout={values['lora_dropout']} must be at least 0 and below 1")
    if values["prepare_for_kbit"] and values["quantizer"] not in BITSANDBYTES_QUANTIZERS:
        raise ConfigurationError(f"{name}: PEFT does not upcast a {values['quantizer']} model; drop prepare_for_kbit")
    targets = options.get("lora_targets", "all-linear")
    return LoRASettings(
        rank=values["lora_rank"],
        dropout=float(values["lora_dropout"]),
        targets=() if targets == "all-linear" else tuple(targets.split("+")),
        quantizer=values["quantizer"] if tuning == "qlora" else "",
        quantize_experts=values["quantize_experts"],
        prepare_for_kbit=values["prepare_for_kbit"] if "prepare_for_kbit" in given else None,
        modules_to_save=tuple(options["modules_to_save"].split("+")) if "modules_to_save" in options else (),
    )


def default_transformer_dtype(devices: Sequence[Device]) -> str:
    """Return mixed precision in a 16-bit dtype that all `devices` accelerate, preferably bf16, or else "fp32"."""
    for dtype in ("bf16", "fp16"):
        if all(device.flops.get(dtype, 0.0) > device.flops.get("fp32", 0.0) for device in devices):
            return f"{dtype}_mixed"
    return "fp32"


def check_devices_support_dtype(dtype: str | None, devices: Sequence[Device]) -> None:
    """Raise `ConfigurationError` if `dtype` is an 8-bit or 4-bit format that one of the devices cannot multiply."""
    for device in devices:
        if dtype in MATMUL_FORMATS and dtype not in device.flops:
            raise ConfigurationError(
                f"dtype={dtype}: {device.name} has no {dtype} matmuls; "
                f"give dtype={default_transformer_dtype(devices)} or another device"
            )


def resolve_preset_options(
    name: str, options: WorkloadOptions, defaults: Mapping[str, Any], *, is_transformer: bool
) -> WorkloadOptions:
    """Return `options` with the dtype and all model-specific options of a preset; see `resolve_model_options`."""
    model_options = resolve_model_options(name.partition(":")[0], options.model_options, defaults)
    if "attention" in model_options and options.transformer_dtype == "fp32":
        model_options["attention"] = options.model_options.get("attention", "explicit")
    if is_transformer:
        options = replace(
            options, dtype=options.dtype or options.transformer_dtype, optimizer=options.optimizer or "adamw"
        )
    return replace(options, model_options=model_options)


def resolve_model_options(
    name: str, overrides: Mapping[str, OptionValue], defaults: Mapping[str, Any]
) -> dict[str, Any]:
    """Validate model-specific options and merge them with their defaults.

    Args:
        name: Workload name for error messages.
        overrides: Options given by the user.
        defaults: All options. A value must have the type of its default; a tuple lists the allowed values.

    Raises:
        UnknownNameError: If an option or choice is unknown.
        ConfigurationError: If a value has the wrong type or is out of range.
    """
    values = {key: default[0] if isinstance(default, tuple) else default for key, default in defaults.items()}
    for key, value in overrides.items():
        if key not in defaults:
            raise UnknownNameError(f"option of workload {name!r}", key, {*COMMON_OPTIONS, *_LORA_OPTIONS, *defaults})
        default = defaults[key]
        if type(value) is type(default) and value == default:  # which may be 0, unlike other sizes
            continue
        if isinstance(default, tuple):
            if value not in default:
                raise UnknownNameError(f"{key} of workload {name!r}", str(value), default)
        elif problem := _OPTION_TYPES[type(default)].validation_error(value):
            raise ConfigurationError(f"{name}: {key}={value!r} {problem}")
        elif key == "num_layers" and int(value) > MAX_LAYERS:
            raise ConfigurationError(f"{name}: {key}={value!r} is too large; give at most {MAX_LAYERS}")
        values[key] = value
    return values


def _parse_option_value(text: str) -> OptionValue:
    if text in ("true", "false"):
        return text == "true"
    for read in (parse_int, parse_float):
        try:
            return read(text)
        except ValueError:
            continue
    return text


def target_name(layer: str) -> str:
    """Return the name by which `lora_targets` selects a layer: "q" for "attention.query" and for "self_attn.q_proj"."""
    name = layer.rpartition(".")[2]
    if name != "c_proj":  # GPT-2's name for two layers
        name = name.removesuffix("_proj")
    return _SHORT_NAMES.get(name, name)
