"""The assumptions, error range and caveats of a prediction."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict
from typing import Any

from geartrain.common.options import Option
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.prediction.error_range import ErrorRange, has_experts
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.simulator.workload.spec import LoRASettings, Workload

_DISPLAY_NAMES = {
    "fused": "fused attention",
    "explicit": "unfused attention",
    "padded": "fused attention with a mask",
    "adamw": "AdamW",
    "adamw8bit": "8-bit AdamW",
    "adam": "Adam",
    "sgd": "SGD",
    "momentum": "SGD with momentum",
}


def describe_training_settings(workload: Workload, casts_parameters: bool = False) -> str:
    """Return the precision, attention kernel, sequence length, optimizer and adapters of a workload as text."""
    recipe = workload.recipe
    precision = _effective_precision(workload).replace("_mixed", " mixed precision")
    if casts_parameters:
        precision += " with 16-bit parameters"
    parts = [precision]
    if recipe.attention:
        parts.append(_DISPLAY_NAMES[recipe.attention])
    if recipe.seq_len:
        parts.append(f"sequence length {recipe.seq_len}")
    elif size := recipe.model_options.get("image_size"):
        parts.append(f"image size {size}")
    parts.append(_DISPLAY_NAMES.get(recipe.optimizer, recipe.optimizer))
    if recipe.lora:
        parts.append(_describe_lora(recipe.lora))
    return ", ".join(parts)


def _describe_lora(lora: LoRASettings) -> str:
    text = f"{'QLoRA' if lora.quantizer else 'LoRA'} of rank {lora.rank}"
    if lora.targets:
        text += f" on {'+'.join(lora.targets)}"
    if lora.dropout:
        text += f" with dropout {lora.dropout:g}"
    if lora.modules_to_save:
        text += f", {'+'.join(lora.modules_to_save)} trained in full"
    if lora.prepare_for_kbit:
        text += ", other weights in fp32"
    return text


def _effective_precision(workload: Workload) -> str:
    """Return the workload's precision, which a strategy's `param_dtype` may have changed since it was traced."""
    traced = workload.recipe.precision
    if workload.has_master_weights and traced in ("fp32", "tf32"):
        return f"{workload.dtype}_mixed"
    return traced


def format_prediction_interval(
    value: float, bounds: tuple[float, float] | None, format_value: Callable[[float], str]
) -> str:
    """Format a predicted time with its error range, such as "5 hours (likely 4.5 to 6.2 hours)"."""
    if bounds is None:
        return format_value(value)
    low = format_value(bounds[0])
    high = format_value(bounds[1])
    unit = high.partition(" ")[2]
    low = low.removesuffix(f" {unit}")  # a unit that both bounds share is written once
    return f"{format_value(value)} (likely {low} to {high})"


def list_caveats(spec: RunSpec) -> list[str]:
    """Return what may change the answer for a run, and is not covered by its range."""
    caveats = []
    if spec.workload.unmodeled_ops:
        operators = ", ".join(spec.workload.unmodeled_ops)
        caveats.append(f"not modeled: {operators}; counted as one pass over their tensors")
    if spec.workload.recipe.omitted_part:
        omitted = spec.workload.recipe.omitted_part
        caveats.append(f"not modeled: {omitted}; a job that uses it needs more time and memory")
    if spec.workload.sparse_gradient_modules and not CostModel.of(spec.strategy).includes_sparse_gradients:
        caveats.append(
            "only table_wise models sparse gradients; others count them as dense, and only ddp sends them sparse"
        )
    if spec.workload.recipe.optimizer == "muon" and spec.strategy.splits_model:
        caveats.append("not modeled: Muon gathers each sharded matrix for its update, which takes more time")
    if spec.has_default_batch and spec.offloads_state and not spec.strategy.may_use_microbatches(spec.ranks):
        caveats.append(f"offloading is slow with the small default batch; give {Option('batch')} and micro-batches")
    lora = spec.workload.recipe.lora
    if lora and lora.quantizer and not lora.quantize_experts and has_experts(spec.workload):
        caveats.append("Transformers keeps experts in 16 bits; for other trainers, try MODEL:quantize_experts=true")
    if "bf16" not in spec.cluster.nodes[0].device.flops and _has_fused_grouped_attention(spec.workload):
        caveats.append("use PyTorch 2.14 or newer; on this GPU, older ones cannot fuse this attention, and may not fit")
    return caveats


def _has_fused_grouped_attention(workload: Workload) -> bool:
    """Return whether a 16-bit attention kernel gets fewer key heads than query heads."""
    for layer in workload.layers:
        for kernel in layer.forward_kernels:
            if "_scaled_dot_product" in kernel.op and kernel.shapes[0][1] != kernel.shapes[1][1]:
                return workload.compute_element_size == 2
    return False


def describe_assumptions(spec: RunSpec) -> str:
    """Return the framework of a run and the settings of its workload."""
    options = spec.assumed_framework.options
    framework = spec.framework_profile.source
    if options.as_dict() == {"fused": ("loss",)}:
        framework += " with a fused loss"
    elif options.items:
        framework += f" ({options.join(', ')})"
    return f"{framework}, {describe_training_settings(spec.workload_in_compute_dtype, spec.casts_parameters)}"


def describe_devices(spec: RunSpec) -> str:
    """Return the kinds of device in the cluster of a run."""
    return " and ".join(dict.fromkeys(group.device.name for group in spec.cluster.nodes))


def describe_accuracy(spec: RunSpec, errors: ErrorRange | None) -> str:
    """Say what the range of a run means, and what widens it."""
    if errors is None:
        return f"unknown: not validated on these devices with compute model {spec.compute_model}"
    text = f"80% of such runs take {errors.low:.2f} to {errors.high:.2f} times the prediction"
    return f"{text}: {errors.describe_causes()}" if errors.causes else text


def assumptions_as_json(spec: RunSpec, errors: ErrorRange | None) -> dict[str, Any]:
    """Return the JSON entries "assumptions", "accuracy" and "unmodeled_ops" of a predicted run."""
    recipe = spec.workload.recipe
    return {
        "assumptions": {
            "precision": _effective_precision(spec.workload_in_compute_dtype),
            "casts_parameters": spec.casts_parameters,
            "attention": recipe.attention or None,
            "seq_len": recipe.seq_len or None,
            "image_size": recipe.model_options.get("image_size"),
            "batch": spec.batch,
            "optimizer": recipe.optimizer,
            "tuning": recipe.tuning,
            "lora": asdict(recipe.lora) if recipe.lora else None,
            "framework": str(spec.assumed_framework),
        },
        "accuracy": asdict(errors) if errors else None,
        "unmodeled_ops": list(spec.workload.unmodeled_ops),
    }
