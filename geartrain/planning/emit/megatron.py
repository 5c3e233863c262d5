"""Write a planned training configuration as the command line of Megatron-LM's `pretrain_gpt.py`."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from typing import Any

from geartrain.auto.layout_search.space import LAYOUTS_BY_FRAMEWORK, LayoutSearchSpace
from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.core.framework import FrameworkSpec
from geartrain.planning.emit.target import (
    HF_KEY_BY_MODEL_OPTION,
    LAUNCH_SCRIPT,
    TargetFramework,
    count_layers_per_chunk,
    planned_layout,
    render_launch_script,
    torchrun_command,
)
from geartrain.planning.export import ModelAndClusterNames
from geartrain.planning.rental_cost import JobEstimate
from geartrain.simulator.graph.model_structure import analyze_structure
from geartrain.simulator.models.hf_builtin_configs import NAMED_CONFIGS
from geartrain.simulator.workload.spec import Workload

_FLAGS_BY_PRECISION: Mapping[str, dict[str, Any]] = {
    "bf16_mixed": {"bf16": True},
    "fp16_mixed": {"fp16": True},
    "fp8": {"bf16": True, "fp8-format": "hybrid", "fp8-recipe": "tensorwise"},
    "mxfp8": {"bf16": True, "fp8-format": "e4m3", "fp8-recipe": "mxfp8"},
    "nvfp4": {"bf16": True, "fp4-format": "e2m1", "fp4-recipe": "nvfp4"},
}
_LLAMA_LIKE_MODEL_TYPES = ("llama", "mixtral", "qwen3", "qwen3_moe")
_REQUIRED_CONFIG_KEYS = {"num_hidden_layers", "hidden_size", "num_attention_heads", "num_key_value_heads", "vocab_size"}


def _supported_layouts(workload: Workload) -> LayoutSearchSpace:
    if not workload.recipe.seq_len:
        raise ConfigurationError(
            "{} needs a language model, which {} is not", Option("emit", "megatron"), workload.name
        )
    return LAYOUTS_BY_FRAMEWORK["megatron"]


def _render_pretrain_script(job: JobEstimate, names: ModelAndClusterNames) -> dict[str, str]:
    workload = job.plan.request.workload
    architecture = _architecture_flags(workload)
    flags = {
        **architecture,
        "seq-length": job.seq_len,
        "max-position-embeddings": job.seq_len,
        **_FLAGS_BY_PRECISION[workload.recipe.precision],
        **_layout_flags(job),
        # The prediction assumes this loss. The default one keeps a copy of the logits in fp32.
        "cross-entropy-loss-fusion": True,
        "cross-entropy-fusion-impl": "te",
        "train-iters": job.num_steps if job.length else None,
    }
    # Megatron-LM relies on this variable to order tensor-parallel collectives and kernels.
    command = ["CUDA_DEVICE_MAX_CONNECTIONS=1", *torchrun_command(job), "pretrain_gpt.py"]
    for name, value in flags.items():
        if value is not None and value is not False:
            command.append(f"--{name}" if value is True else f"--{name} {shlex.quote(str(value))}")
    model = "constants such as --rotary-base" if architecture else "the model's architecture"
    usage = (
        f"Usage, in a checkout of Megatron-LM: sh {LAUNCH_SCRIPT} FLAGS, with your flags for the data, the tokenizer, "
        f"the learning rate schedule and {model}."
    )
    return {LAUNCH_SCRIPT: render_launch_script(job, usage, command)}


def _layout_flags(job: JobEstimate) -> dict[str, Any]:
    layout = planned_layout(job)
    flags: dict[str, Any] = {
        "tensor-model-parallel-size": layout.tp,
        "pipeline-model-parallel-size": layout.pp,
        "context-parallel-size": layout.cp,
        **_expert_parallel_flags(job),
        "sequence-parallel": layout.tp > 1,
        "micro-batch-size": layout.microbatch_size,
        "global-batch-size": layout.batch,
        "use-distributed-optimizer": True,
        "overlap-grad-reduce": True,
        "overlap-param-gather": True,
    }
    if layout.pp > 1:  # E: embedding, t: transformer layer, L: loss
        chunks = "|".join(f"t*{count}" if count else "" for count in count_layers_per_chunk(job))
        flags["pipeline-model-parallel-layout"] = f"E{chunks}L"
    if layout.activation_checkpoint == "full":
        flags |= {"recompute-granularity": "full", "recompute-method": "uniform", "recompute-num-layers": 1}
    return flags


def _expert_parallel_flags(job: JobEstimate) -> dict[str, int]:
    """Return Megatron-LM's expert-parallel flags. Experts stay unsharded and, if possible, spread over TP ranks."""
    layout = planned_layout(job)
    layers = analyze_structure(job.plan.request.workload).layer_by_parameter.values()
    num_experts = next((layer.num_slices for layer in layers if layer.role == "experts"), 0)
    if not num_experts:
        return {}
    spans_tp = layout.sequence_parallel and num_experts % (layout.ep * layout.tp) == 0
    return {"expert-model-parallel-size": layout.ep * (layout.tp if spans_tp else 1), "expert-tensor-parallel-size": 1}


def _find_llama_like_config(workload: Workload) -> Mapping[str, Any] | None:
    """Return the Hugging Face configuration of a Llama, Qwen3 or Mixtral model, or None for other models."""
    for known in NAMED_CONFIGS.values():
        if known.num_parameters == workload.num_parameters:
            return known.config if known.config["model_type"] in _LLAMA_LIKE_MODEL_TYPES else None
    recipe = workload.recipe
    config: dict[str, Any] = {"model_type": "llama" if recipe.model_type == "mistral" else recipe.model_type}
    for option, value in recipe.model_options.items():
        config[HF_KEY_BY_MODEL_OPTION.get(option, option)] = value
    if config["model_type"] not in _LLAMA_LIKE_MODEL_TYPES or not config.keys() >= _REQUIRED_CONFIG_KEYS:
        return None
    if config.get("attention_bias") or config.get("mlp_bias") or config.get("sliding_window"):
        return None  # the flags would describe another model than the one that was planned
    return config


def _architecture_flags(workload: Workload) -> dict[str, Any]:
    """Return the Megatron-LM flags that give the model its shape, or none if its family is not known."""
    config = _find_llama_like_config(workload)
    if config is None:
        return {}
    flags = {
        "num-layers": config["num_hidden_layers"],
        "hidden-size": config["hidden_size"],
        "ffn-hidden-size": config.get("intermediate_size"),
        "num-attention-heads": config["num_attention_heads"],
        "group-query-attention": True,
        "num-query-groups": config["num_key_value_heads"] or config["num_attention_heads"],
        "kv-channels": config.get("head_dim"),
        "vocab-size": config["vocab_size"],
        "untie-embeddings-and-output-weights": not config.get("tie_word_embeddings"),
        "qk-layernorm": config["model_type"].startswith("qwen3"),
        "swiglu": True,
        "normalization": "RMSNorm",
        "position-embedding-type": "rope",
        "disable-bias-linear": True,
        "attention-dropout": 0,
        "hidden-dropout": 0,
    }
    if num_experts := config.get("num_experts") or config.get("num_local_experts"):
        flags |= {
            "num-experts": num_experts,
            "moe-router-topk": config["num_experts_per_tok"],
            "moe-ffn-hidden-size": config.get("moe_intermediate_size"),
            "moe-token-dispatcher-type": "alltoall",
            "moe-grouped-gemm": True,
        }
    return flags


MEGATRON_TARGET: TargetFramework = TargetFramework(
    framework=FrameworkSpec("megatron").with_options(dp_overlap=True),
    precisions=tuple(_FLAGS_BY_PRECISION),
    tunings=("full",),
    layout_space=_supported_layouts,
    render=_render_pretrain_script,
)
