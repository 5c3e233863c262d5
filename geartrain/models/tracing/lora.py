"""LoRA and QLoRA for cost tracing: frozen linear layers with trainable low-rank adapters.

Adapters go on all linear layers except the output layer, as with PEFT's `target_modules="all-linear"`. Only shapes
are meaningful here; to train with LoRA, use PEFT.

Source: Hu et al. 2021, arXiv 2106.09685; Dettmers et al. 2023, arXiv 2305.14314.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from geartrain.common.errors import ConfigurationError
from geartrain.perf.capture.tp_analysis import is_linear, output_dim
from geartrain.perf.workload.spec import Workload

_NF4_BYTES_PER_WEIGHT = 4.127 / 8  # with doubly quantized scales (Dettmers et al., section 3)


class _Linear4BitFunction(torch.autograd.Function):
    """A linear layer that dequantizes its 4-bit weight in forward, and again in backward."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor) -> Tensor:
        ctx.save_for_backward(weight)
        return F.linear(x, _fake_dequantize_4bit(weight))

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, None]:
        return grad_outputs[0] @ _fake_dequantize_4bit(ctx.saved_tensors[0]), None


def _fake_dequantize_4bit(weight: Tensor) -> Tensor:
    """Return a new tensor shaped like `weight`, from a kernel that reads 4 bits per element."""
    ratio = 2 * weight.element_size()
    return weight[: -(-len(weight) // ratio)].repeat(ratio, 1)[: len(weight)]


class LoRALinear(nn.Linear):
    """The frozen linear layer `base` plus a trainable adapter of rank `rank`. `quantized` selects QLoRA."""

    def __init__(self, base: Any, rank: int, quantized: bool) -> None:
        nn.Module.__init__(self)
        weight = base.weight.T if output_dim(base) else base.weight
        self.out_features, self.in_features = weight.shape
        self.weight = nn.Parameter(weight, requires_grad=False)
        self.bias = base.bias
        self.adapter = nn.ParameterList(
            [weight.new_empty(rank, self.in_features), weight.new_empty(self.out_features, rank)]
        )
        self.quantized = quantized

    def forward(self, x: Tensor) -> Tensor:
        linear_4bit: Any = _Linear4BitFunction.apply
        output: Tensor = linear_4bit(x, self.weight) if self.quantized else super().forward(x)
        return output + F.linear(F.linear(x, self.adapter[0]), self.adapter[1])


def linear_layers_except_output(module: nn.Module) -> list[str]:
    """Return the names of the linear layers of `module`, except the last one, which is the output layer."""
    return [name for name, child in module.named_modules() if is_linear(child)][:-1]


def add_lora_adapters(module: nn.Module, layers: Collection[str], rank: int, quantized: bool) -> None:
    """Freeze `module` and add adapters to the named linear layers. Raises `ConfigurationError` if there are none."""
    if not layers:
        raise ConfigurationError("LoRA needs linear layers before the output layer, and this model has none")
    module.requires_grad_(False)
    for name in layers:
        module.set_submodule(name, LoRALinear(module.get_submodule(name), rank, quantized))


def with_4bit_weights(workload: Workload, layers: Collection[str]) -> Workload:
    """Return the workload with the frozen weights of the named linear layers stored in the NF4 format."""
    weights = {f"{name}.weight" for name in layers}
    frozen = tuple(
        replace(parameter, element_size=_NF4_BYTES_PER_WEIGHT) if parameter.name in weights else parameter
        for parameter in workload.frozen_parameters
    )
    quantized = replace(workload, frozen_parameters=frozen)
    assert workload.memory is not None, "a traced workload has a memory trace"
    buffers = workload.memory.buffers - workload.frozen_bytes + quantized.frozen_bytes
    return replace(quantized, memory=replace(workload.memory, buffers=buffers))
