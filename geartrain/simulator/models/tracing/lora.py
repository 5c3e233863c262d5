"""LoRA and QLoRA for cost tracing. PEFT adds the adapters.

The 4-bit kernels of bitsandbytes need a GPU, so they are traced as operators with the same memory traffic.

Source: Hu et al. 2021, arXiv 2106.09685; Dettmers et al. 2023, arXiv 2305.14314.
"""

from __future__ import annotations

import warnings
from collections.abc import Collection
from dataclasses import replace
from types import MethodType
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.common.errors import ConfigurationError, UnknownNameError
from geartrain.core.model.analysis.tp_analysis import is_linear, output_dim
from geartrain.core.task.meta_model import SkipInitMode
from geartrain.simulator.models.hf_download import import_library
from geartrain.simulator.models.hf_gpu_kernels import frozen_matmul, use_expert_and_mamba_kernels
from geartrain.simulator.models.workload_options import target_name
from geartrain.simulator.workload.low_precision import BITS_BY_QUANTIZER, BITSANDBYTES_QUANTIZERS
from geartrain.simulator.workload.spec import LoRASettings, Workload

_TARGETS_BY_EXPERT_WEIGHT = {"gate_up_proj": ("gate", "up"), "up_proj": ("up",), "down_proj": ("down",)}


def _quantized_forward(layer: Any, x: Tensor) -> Tensor:
    weight = layer.weight if output_dim(layer) else layer.weight.T
    return frozen_matmul(x, weight, torch.matmul, layer.quantizer)


def _clone_output(layer: nn.Module, inputs: Any, output: Any) -> Any:
    return output.clone() if is_linear(layer) else output


def linear_layer_names(module: nn.Module) -> list[str]:
    """Return the names of the linear layers of `module`. The last one is taken for the output layer."""
    return [name for name, child in module.named_modules() if is_linear(child)]


def unadaptable_layers(module: nn.Module) -> list[str]:
    """Return the layers that PEFT's "all-linear" selects, but on which its adapters fail or have no effect."""
    names = []
    for name in linear_layer_names(module):
        layer = module.get_submodule(name)
        parent = module.get_submodule(name.rpartition(".")[0])
        is_router_or_grouped = type(layer).__name__.endswith(("Router", "GroupedLinear"))
        is_inside_mamba_kernel = name.endswith(".out_proj") and hasattr(parent, "A_log") and hasattr(parent, "D")
        if is_router_or_grouped or is_inside_mamba_kernel:
            names.append(name)
    return names


def apply_lora(module: nn.Module, settings: LoRASettings, adapter_dtype: torch.dtype) -> set[str]:
    """Freeze `module`, add its adapters, and return the names of the weights that are stored in 4 bits.

    Raises:
        ConfigurationError: If the model has no layers to adapt, no experts to quantize, or a quantized module to save.
        UnknownNameError: If a target or a module to save matches no layer.
    """
    layers = linear_layer_names(module)
    if len(layers) < 2:
        raise ConfigurationError("LoRA needs linear layers before the output layer, and this model has none")
    expert_weights = _expert_weights(module)
    if settings.quantize_experts and not expert_weights:
        raise ConfigurationError("quantize_experts=true: this model has no experts; leave it out")
    quantized = set(expert_weights if settings.quantize_experts else ())
    for name in layers[:-1] if settings.quantizer else ():
        layer = module.get_submodule(name)
        vars(layer)["forward"] = MethodType(_quantized_forward, layer)
        quantized.add(f"{name}.weight")
    _check_modules_to_save(module, settings.modules_to_save, quantized)
    if settings.quantize_experts:
        use_expert_and_mamba_kernels(module)
    for name, parameter in module.named_parameters():
        if name in quantized:
            vars(module.get_submodule(name.rpartition(".")[0]))["quantizer"] = settings.quantizer
        elif settings.prepare_for_kbit:
            parameter.data = parameter.data.float()

    module.requires_grad_(False)
    adapted = getattr(module, "pretrained_model", module)
    peft = import_library("peft", "LoRA")
    config = peft.LoraConfig(
        r=settings.rank,
        lora_dropout=settings.dropout,
        modules_to_save=list(settings.modules_to_save) or None,
        **_peft_targets(adapted, settings),
    )
    with torch.device("meta"), SkipInitMode(), warnings.catch_warnings(action="ignore"):
        try:
            peft.get_peft_model(adapted, config)
        except ValueError as error:
            raise ConfigurationError(f"PEFT cannot adapt this model; give lora_targets=q+k+v+o\n  {error}") from error
    for parameter in module.parameters():
        if parameter.requires_grad:  # on the meta device, PEFT does not set their dtype
            parameter.data = parameter.data.to(adapter_dtype)
    if settings.quantizer in BITSANDBYTES_QUANTIZERS:
        for layer in module.modules():
            if hasattr(layer, "lora_A"):  # for bitsandbytes, PEFT leaves the input to autocast and copies the output
                vars(layer)["cast_input_dtype_enabled"] = False
                layer.get_submodule("base_layer").register_forward_hook(_clone_output)
    return quantized


def _check_modules_to_save(module: nn.Module, saved: Collection[str], quantized: Collection[str]) -> None:
    """Reject a name that PEFT would silently ignore, or whose weights cannot be trained. It matches ends of names."""
    names = [name for name, child in module.named_modules() if name and list(child.parameters())]
    for suffix in saved:
        matches = [name for name in names if suffix and name.endswith(suffix)]
        if not matches:
            known = {name.rpartition(".")[2] for name in names}
            raise UnknownNameError("module to save", suffix, {name for name in known if not name.isdigit()})
        if any(weight.startswith(f"{name}.") for name in matches for weight in quantized):
            raise ConfigurationError(f"modules_to_save={suffix}: 4-bit weights cannot be trained; give tuning=lora")


def _peft_targets(module: nn.Module, settings: LoRASettings) -> dict[str, Any]:
    """Return the arguments of `peft.LoraConfig` that select the adapted layers."""
    layers = linear_layer_names(module)
    if not settings.targets:  # PEFT recognizes the output layer only in models of Transformers
        selected = "all-linear" if hasattr(module, "get_output_embeddings") else layers[:-1]
        return {"target_modules": selected, "exclude_modules": unadaptable_layers(module)}
    targets = {target_name(target) for target in settings.targets}
    known = {target_name(layer) for layer in layers}
    ranks = {}
    for weight in _expert_weights(module):
        parts = _TARGETS_BY_EXPERT_WEIGHT[weight.rpartition(".")[2]]
        known.update(parts)
        if adapted_parts := targets.intersection(parts):  # a fused weight gets the ranks of all its parts
            ranks[weight] = len(adapted_parts) * settings.rank
    if targets - known:
        raise UnknownNameError("LoRA target", min(targets - known), known)
    modules = [layer for layer in layers if target_name(layer) in targets]
    if any(layer.endswith(".o_proj") for layer in layers) and "out_proj" not in settings.targets:
        modules = [layer for layer in modules if not layer.endswith(".out_proj")]  # "o" is not Mamba's output layer
    return {"target_modules": modules, "target_parameters": list(ranks), "rank_pattern": ranks}


def _expert_weights(module: nn.Module) -> list[str]:
    """Return the names of the stacked weights of MoE experts."""
    names = []
    for name, parameter in module.named_parameters():
        if parameter.dim() == 3 and name.rpartition(".")[2] in _TARGETS_BY_EXPERT_WEIGHT:
            names.append(name)
    return names


def with_4bit_weights(workload: Workload, names: Collection[str], quantizer: str) -> Workload:
    """Return the workload with the named frozen weights stored in the format `quantizer`."""
    element_size = BITS_BY_QUANTIZER[quantizer] / 8
    frozen = tuple(
        replace(parameter, element_size=element_size) if parameter.name in names else parameter
        for parameter in workload.frozen_parameters
    )
    quantized = replace(workload, frozen_parameters=frozen)
    assert workload.memory is not None, "a traced workload has a memory trace"
    buffers = workload.memory.buffers - workload.frozen_bytes + quantized.frozen_bytes
    return replace(quantized, memory=replace(workload.memory, buffers=buffers))
