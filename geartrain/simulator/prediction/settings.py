"""Applies the settings that practitioners change to a run. Jobs and the advice on them both go through here."""

from __future__ import annotations

import math
from dataclasses import replace

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.core.framework import FrameworkSpec
from geartrain.core.strategy import Strategy
from geartrain.core.strategy_parser import replace_options
from geartrain.simulator.cluster import Cluster
from geartrain.simulator.graph.framework_profiles import load_framework
from geartrain.simulator.models.hf_builtin_configs import NAMED_CONFIGS, find_builtin_hf_config
from geartrain.simulator.models.workloads import HF_PREFIX, get_workload
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.simulator.workload.spec import Workload
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.data_parallel.single import Single

TRANSFORMERS = FrameworkSpec("transformers")
DEEPSPEED = FrameworkSpec("deepspeed")

TRAINER_FRAMEWORKS = (TRANSFORMERS.name, DEEPSPEED.name)
"""The frameworks that are configured with `transformers.TrainingArguments`."""

# From `MODEL_TYPE_TO_APPLY_LIGER_FN` of liger-kernel 0.8. For other models, the Trainer ignores `use_liger_kernel`.
_LIGER_MODEL_TYPES = frozenset(
    {"deepseek_v2", "deepseek_v3", "deepseek_v4", "exaone4", "falcon_h1", "gemma", "gemma2", "gemma3", "gemma4"}
    | {"glm4", "gpt_oss", "granite", "llama", "llama4", "ministral", "mistral", "mixtral", "nemotron", "olmo2"}
    | {"olmo3", "phi3", "qwen2", "qwen3", "qwen3_5", "qwen3_5_moe", "qwen3_moe", "qwen3_next", "smollm3"}
)


def with_workload_options(workload: Workload, cluster: Cluster, **options: object) -> Workload:
    """Return the trace of the same model with these options changed. Those that are None are left as they are.

    Raises:
        ConfigurationError: If the workload is that of a task or a module, or an option is invalid for it.
    """
    if workload.spec is None:
        raise ConfigurationError("{} was not given by name, so it has no options to change", workload.name)
    devices = [group.device for group in cluster.nodes]
    return get_workload(workload.spec.with_options(**options), *devices)


def is_fine_tune(workload: Workload) -> bool:
    """Return whether a workload has adapters, or was named by a Hugging Face checkpoint or configuration."""
    if workload.recipe.lora is not None:
        return True
    if workload.spec is None:
        return False
    model = workload.spec.model
    is_known_checkpoint = model not in NAMED_CONFIGS and find_builtin_hf_config(model) is not None
    is_checkpoint = model.startswith(HF_PREFIX) or ("/" in model and bool(workload.recipe.model_type))
    return is_known_checkpoint or is_checkpoint


def trainer_framework(strategy: Strategy) -> FrameworkSpec | None:
    """Return the framework with which the Hugging Face Trainer runs `strategy`, or None if it cannot."""
    if strategy.name in ("single", "ddp"):
        plain = replace_options(strategy, num_microbatches=1, activation_checkpoint="none")
        return TRANSFORMERS if plain in (Single(), DDP()) else None
    if strategy.name in ("zero1", "zero2", "zero3"):
        return DEEPSPEED
    return TRANSFORMERS if strategy.name in ("fsdp", "hsdp") else None


def can_fuse_loss(workload: Workload, framework: FrameworkSpec) -> bool:
    """Return whether `use_liger_kernel=True` would give this job a fused loss that it does not have yet."""
    profile = load_framework(framework)
    if profile.name not in TRAINER_FRAMEWORKS or "loss" in profile.fused or workload.compute_element_size != 2:
        return False
    return workload.recipe.model_type.removesuffix("_text") in _LIGER_MODEL_TYPES


def with_fused_loss(workload: Workload, framework: FrameworkSpec) -> FrameworkSpec:
    """Return the framework with a fused loss. Raises `ConfigurationError` if this job cannot have one."""
    if "loss" in load_framework(framework).fused:
        return framework
    if not can_fuse_loss(workload, framework):
        raise ConfigurationError(
            "{} needs {} and a 16-bit model that Liger supports, not {} with {}",
            Option("fused_loss"),
            Option("framework", "transformers"),
            workload.name,
            str(framework),
        )
    added = load_framework(framework).fused - load_framework(framework.name).fused
    return framework.with_options(fused=(*sorted(added), "loss"))


def local_batch(spec: RunSpec) -> int:
    """Return the most samples that a data-parallel rank has in a step."""
    _, num_shards = spec.strategy.data_shard(0, spec.ranks)
    return math.ceil(spec.batch / num_shards)


def micro_batch_size(spec: RunSpec) -> int:
    """Return the samples of one forward pass on such a rank."""
    count = spec.strategy.num_microbatches or 1
    return spec.strategy.microbatch_size or math.ceil(local_batch(spec) / count)


def with_settings(
    spec: RunSpec, micro_batch: int | None, gradient_checkpointing: bool | None, fused_loss: bool | None
) -> RunSpec:
    """Return the run with these arguments of `predict`. Raises `ConfigurationError` if its strategy lacks one."""
    options: dict[str, object] = {}
    if micro_batch is not None:
        options["num_microbatches"] = math.ceil(local_batch(spec) / micro_batch)
        if spec.strategy.microbatch_size is not None:
            options = {"microbatch_size": micro_batch}
    if gradient_checkpointing is not None:
        options["activation_checkpoint"] = "full" if gradient_checkpointing else "none"
    if options:
        spec = replace(spec, strategy=replace_options(spec.strategy, **options))
    if fused_loss:
        spec = replace(spec, framework=with_fused_loss(spec.workload, spec.assumed_framework))
    return spec
