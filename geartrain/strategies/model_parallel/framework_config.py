"""Read DeepSpeed and Accelerate config files as parallel layouts.

Each setting is either translated, known not to affect a training step, or reported. Settings that would make the
layout plainly wrong are errors, and the others are named in a warning.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, TypeVar

from geartrain.common.errors import StrategyError
from geartrain.common.input_files import read_json, read_text, record_input_file
from geartrain.core.framework import FrameworkSpec
from geartrain.core.options.fields import option_types
from geartrain.core.strategy_parser import parse_options
from geartrain.strategies.model_parallel.parallel import Parallel

_ValueT = TypeVar("_ValueT")
_MAX_NESTING_DEPTH = 4

_OPTIONS_BY_ZERO_STAGE: Mapping[int, Mapping[str, Any]] = {
    0: {},
    1: {"dp_shard": 0, "param_shard": "off", "grad_shard": "off"},
    2: {"dp_shard": 0, "param_shard": "off"},
    3: {"dp_shard": 0},
}
_DEEPSPEED_MODEL_PARALLEL_SETTINGS = (
    "tensor_parallel.autotp_size",
    "tensor_parallel.tp.tp_size",
    "sequence_parallel_size",
    "pipeline.stages",
)
_FSDP1_STRATEGIES = ("FULL_SHARD", "SHARD_GRAD_OP", "NO_SHARD", "HYBRID_SHARD", "HYBRID_SHARD_ZERO2")

_SETTINGS_WITHOUT_COST = (
    "compute_environment",
    "machine_rank",
    "main_*",
    "rdzv_backend",
    "same_network",
    "gpu_ids",
    "tpu_*",
    "*.deepspeed_multinode_launcher",
    "*.deepspeed_hostfile",
    "*.zero3_init_flag",
    "*.zero3_save_16bit_model",
    "*.fsdp_state_dict_type",
    "*.fsdp_cpu_ram_efficient_loading",
    "*.fsdp_sync_module_states",
    "*.fsdp_version",
    "*.fsdp_use_orig_params",
    "*.fsdp_transformer_layer_cls_to_wrap",
    "*_on_model_save",
    "*gradient_clipping",
    "steps_per_print",
    "scheduler.*",
    "optimizer.params.*",
    "fp16.*",
    "tensorboard.*",
    "wandb.*",
    "csv_monitor.*",
)
"""Patterns of settings for launching, logging, saving and hyperparameters, which leave step time and memory alone."""

_ASSUMED_VALUES: Mapping[str, tuple[Any, ...]] = {
    "overlap_comm": (True,),
    "contiguous_gradients": (True,),
    "reduce_scatter": (True,),
    "allgather_partitions": (True,),
    "pin_memory": (True,),
    "type": ("Adam", "AdamW"),
    "fsdp_auto_wrap_policy": ("TRANSFORMER_BASED_WRAP",),
    "fsdp_backward_prefetch": ("BACKWARD_PRE",),
}
"""The values that predictions assume for settings without a layout option. All other settings are assumed off."""
_OFF_VALUES = (False, "no", "NO", "none")


@dataclass
class ParsedFrameworkConfig:
    """The contents of a DeepSpeed or Accelerate config that matter for performance.

    Attributes:
        options: Options of the equivalent `Parallel` strategy.
        ranks, batch, batch_per_worker: World size and samples per optimizer step, where the file states them.
        gpus_per_node: Processes per node, if the file names several nodes.
        unmodeled: Settings that may affect time or memory but are ignored, as "key=value".
    """

    options: dict[str, Any] = field(default_factory=dict)
    ranks: int | None = None
    batch: int | None = None
    batch_per_worker: int | None = None
    gpus_per_node: int | None = None
    unmodeled: list[str] = field(default_factory=list)


def strategy_from_framework_config(path: Path, overrides: Mapping[str, str]) -> Parallel:
    """Return the layout in a DeepSpeed or Accelerate config with `overrides` applied. Warns of ignored settings."""
    config = read_framework_config(path)
    if config.unmodeled:
        warnings.warn(f"{path}: these settings are not modeled: {', '.join(config.unmodeled)}", stacklevel=2)
    changes = parse_options(Parallel.name, overrides, option_types(Parallel))
    return Parallel(**(config.options | changes))


def read_framework_config(path: Path) -> ParsedFrameworkConfig:
    """Read a DeepSpeed or Accelerate config. Raises `StrategyError` if it is invalid or cannot be modeled."""
    settings = _FlattenedConfig(path)
    config = ParsedFrameworkConfig()
    if "distributed_type" in settings.unread:
        _read_accelerate(settings, config)
    else:
        _read_deepspeed(settings, config)
    return config


class _FlattenedConfig:
    """A config file's settings by dotted key. Reading a setting removes it, so that the unused ones remain."""

    def __init__(self, path: Path) -> None:
        self.path = path
        content = _read_config_file(path)
        if not isinstance(content, dict):
            raise StrategyError(f"{path} is not a DeepSpeed or Accelerate config: it holds no mapping of settings")
        record_input_file(path)
        self.sections = set(content)
        self.unread = dict(_flatten_settings(content))

    def pop_positive_int(self, key: str) -> int | None:
        """Return the positive integer at `key`, or None if it is not set."""
        value: int | None = self.unread.pop(key, None)
        if value is not None and (type(value) is not int or value < 1):
            raise StrategyError(f"{self.path}: {key} is {value!r}; expected a positive integer")
        return value

    def pop_choice(self, key: str, *choices: _ValueT) -> _ValueT:
        """Return the value at `key`, which must be one of `choices`. The first is the default."""
        value: _ValueT = self.unread.pop(key, choices[0])
        if value not in choices:
            supported = ", ".join(str(choice) for choice in choices if choice is not None)
            raise StrategyError(f"{self.path}: {key}={value} is not modeled; supported values: {supported}")
        return value

    def list_ignored_settings(self) -> Iterator[str]:
        """Yield "key=value" for each unread setting that may affect time or memory."""
        for key, value in self.unread.items():
            is_assumed = value in _ASSUMED_VALUES.get(key.rpartition(".")[2], _OFF_VALUES)
            if not is_assumed and not any(fnmatchcase(key, pattern) for pattern in _SETTINGS_WITHOUT_COST):
                yield f"{key}={value}"


def _read_config_file(path: Path) -> Any:
    if path.suffix == ".json":
        return read_json(path, "config file", StrategyError)
    import yaml

    text = read_text(path, "config file", StrategyError)
    try:
        if any(isinstance(token, yaml.AliasToken) for token in yaml.scan(text)):  # they can expand exponentially
            raise StrategyError(f"{path} uses YAML aliases, which are not supported; write their values out")
        return yaml.safe_load(text)
    except (yaml.YAMLError, RecursionError, ValueError) as error:
        raise StrategyError(f"{path} is not valid YAML: {error}") from error


def _flatten_settings(content: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield (dotted key, value) of nested settings, except those left to the Hugging Face Trainer with "auto"."""
    for key, value in content.items():
        if isinstance(value, dict) and prefix.count(".") < _MAX_NESTING_DEPTH:
            yield from _flatten_settings(value, f"{prefix}{key}.")
        elif value not in (None, "auto"):
            yield f"{prefix}{key}", value


def _read_deepspeed(settings: _FlattenedConfig, config: ParsedFrameworkConfig) -> None:
    if not settings.sections & {"zero_optimization", "train_batch_size", "train_micro_batch_size_per_gpu"}:
        raise StrategyError(
            f"{settings.path} is not a DeepSpeed or Accelerate config: it has no zero_optimization, batch size or "
            "distributed_type"
        )
    for key in _DEEPSPEED_MODEL_PARALLEL_SETTINGS:
        settings.pop_choice(key, 1, 0)  # raises unless it is off
    _read_zero_stage(settings, config, "zero_optimization.stage", "zero_optimization.offload_{}.device", 0)
    for dtype in ("bf16", "fp16"):
        if settings.pop_choice(f"{dtype}.enabled", False, True):
            config.options["param_dtype"] = dtype
    reduce_dtype = settings.pop_choice("communication_data_type", None, "fp32", "bf16", "fp16")
    if reduce_dtype:
        config.options["reduce_dtype"] = reduce_dtype
    _read_deepspeed_batch(settings, config)
    config.unmodeled += settings.list_ignored_settings()


def _read_deepspeed_batch(settings: _FlattenedConfig, config: ParsedFrameworkConfig) -> None:
    """Read the batch settings, which satisfy: global batch = micro-batch size x accumulation steps x ranks."""
    config.batch = settings.pop_positive_int("train_batch_size")
    size = settings.pop_positive_int("train_micro_batch_size_per_gpu")
    steps = settings.pop_positive_int("gradient_accumulation_steps")
    if config.batch and size:
        if not steps and config.ranks:
            steps = config.batch // (size * config.ranks)
        if not steps or config.batch % (size * steps):
            raise StrategyError(
                f"{settings.path}: set gradient_accumulation_steps to train_batch_size / "
                "(train_micro_batch_size_per_gpu x number of GPUs)"
            )
        config.ranks = config.batch // (size * steps)
    elif size:
        config.batch_per_worker = size * (steps or 1)
    if steps and steps > 1:
        config.options["num_microbatches"] = steps


def _read_zero_stage(
    settings: _FlattenedConfig, config: ParsedFrameworkConfig, stage_key: str, offload_key: str, default_stage: int
) -> None:
    """Read the ZeRO stage and offloading. `offload_key` has a placeholder for "optimizer" or "param"."""
    other_stages = [stage for stage in _OPTIONS_BY_ZERO_STAGE if stage != default_stage]
    stage = settings.pop_choice(stage_key, default_stage, *other_stages)
    optimizer = settings.pop_choice(offload_key.format("optimizer"), "none", "cpu")
    parameters = settings.pop_choice(offload_key.format("param"), "none", "cpu")
    framework = FrameworkSpec("deepspeed")
    if optimizer == "cpu" and (stage < 3 or parameters == "none"):
        framework = framework.with_options(offloads_parameters=False)
    config.options |= {**_OPTIONS_BY_ZERO_STAGE[stage], "framework": framework, "cpu_offload": optimizer == "cpu"}
    if stage == 3 and parameters == "cpu" and optimizer == "none":
        config.unmodeled.append(f"{offload_key.format('param')}={parameters} (assumed: {optimizer})")


def _read_accelerate(settings: _FlattenedConfig, config: ParsedFrameworkConfig) -> None:
    # YAML reads an unquoted NO as False.
    kind = settings.pop_choice("distributed_type", "NO", False, "MULTI_GPU", "FSDP", "DEEPSPEED")
    config.options["framework"] = FrameworkSpec("transformers")
    config.ranks = settings.pop_positive_int("num_processes")
    num_nodes = settings.pop_positive_int("num_machines") or 1
    if config.ranks and num_nodes > 1:
        config.gpus_per_node = (config.ranks + num_nodes - 1) // num_nodes
    precision = settings.pop_choice("mixed_precision", None, "no", False, "bf16", "fp16")
    if precision in ("bf16", "fp16"):
        config.options["param_dtype"] = precision
    elif precision is not None:
        config.unmodeled.append("mixed_precision=no (the workload's dtype applies)")
    if kind == "DEEPSPEED":
        _read_accelerate_deepspeed(settings, config)
    elif kind == "FSDP":
        _read_accelerate_fsdp(settings, config, num_nodes)
    if "parallelism_config" in settings.sections:
        _read_accelerate_mesh(settings, config)
    if settings.pop_choice("dynamo_config.dynamo_backend", "NO", False, "INDUCTOR") == "INDUCTOR":
        config.options["framework"] = config.options["framework"].with_options(compile=True)
    config.unmodeled += settings.list_ignored_settings()


def _read_accelerate_deepspeed(settings: _FlattenedConfig, config: ParsedFrameworkConfig) -> None:
    steps = settings.pop_positive_int("deepspeed_config.gradient_accumulation_steps")
    if steps:
        config.options["num_microbatches"] = steps
    name = settings.unread.pop("deepspeed_config.deepspeed_config_file", None)
    if name:
        path = Path(str(name))  # Accelerate looks in the working directory
        if not path.exists():
            path = settings.path.parent / path
        _read_deepspeed(_FlattenedConfig(path), config)
    else:
        _read_zero_stage(settings, config, "deepspeed_config.zero_stage", "deepspeed_config.offload_{}_device", 2)


def _read_accelerate_fsdp(settings: _FlattenedConfig, config: ParsedFrameworkConfig, num_nodes: int) -> None:
    strategy = settings.pop_choice("fsdp_config.fsdp_sharding_strategy", *_FSDP1_STRATEGIES, 1, 2, 3, 4, 5)
    if isinstance(strategy, int):
        strategy = _FSDP1_STRATEGIES[strategy - 1]
    # Newer configs use this key, which holds a boolean for FSDP2 and the name of a strategy for FSDP1.
    reshard = settings.pop_choice("fsdp_config.fsdp_reshard_after_forward", strategy, True, False, *_FSDP1_STRATEGIES)
    dp_shard = 1 if reshard == "NO_SHARD" else 0
    if str(reshard).startswith("HYBRID"):
        if config.ranks is None:
            raise StrategyError(f"{settings.path}: hybrid sharding needs num_processes and num_machines")
        dp_shard = config.ranks // num_nodes
    checkpointing = settings.pop_choice("fsdp_config.fsdp_activation_checkpointing", False, True)
    config.options |= {
        "dp_shard": dp_shard,
        "reshard_after_forward": reshard not in (False, "SHARD_GRAD_OP", "HYBRID_SHARD_ZERO2"),
        "cpu_offload": settings.pop_choice("fsdp_config.fsdp_offload_params", False, True),
        "activation_checkpoint": "full" if checkpointing else "none",
    }


def _read_accelerate_mesh(settings: _FlattenedConfig, config: ParsedFrameworkConfig) -> None:
    key = "parallelism_config.parallelism_config_{}_size"
    settings.pop_choice(key.format("sp"), 1)
    for axis in ("dp_replicate", "dp_shard", "tp", "cp"):
        degree = settings.pop_positive_int(key.format(axis))
        if degree:
            config.options[axis] = degree
