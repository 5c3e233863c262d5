"""Costs of fp8, MXFP8 and NVFP4 training, in which only the matmuls of linear layers and experts use the narrow format.

Each operand is first quantized by a kernel that reads it in bf16 and writes it twice, by rows and by columns, since
backward needs the transpose. Source: Micikevicius et al. 2022, arXiv 2209.05433; NVIDIA 2025, arXiv 2506.08027 (MXFP8)
and 2509.25149 (NVFP4).

`with_8bit_adam_state` models quantized optimizer state.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from geartrain.common.errors import ConfigurationError
from geartrain.simulator.workload.spec import Kernel, Layer, Workload
from geartrain.simulator.workload.transforms import tensor_bytes, with_kernels

MATMUL_FORMATS: Mapping[str, float] = {"fp8": 1.0, "mxfp8": 1 + 1 / 32, "nvfp4": 0.5 + 1 / 16}
"""Bytes per element of each narrow format, including block scales."""

BITS_BY_QUANTIZER = {
    "nf4": 4.127,  # with doubly quantized scales (Dettmers et al., section 3)
    "fp4": 4.127,
    "gptq": 4 + (16 + 4) / 128,  # a scale and a zero point for each group of 128
    "awq": 4 + (16 + 4) / 128,
}
"""Stored bits per weight of each 4-bit format."""

BITSANDBYTES_QUANTIZERS = ("nf4", "fp4")

_QUANTIZE_OP = "aten._to_copy.quantize"
_GROUPED_MATMUL_OP = "aten._grouped_mm.default"
_INPUT_POSITIONS = {"aten.mm.default": 0, "aten.linear.default": 0, "aten.addmm.default": 1, _GROUPED_MATMUL_OP: 0}
"""Position of the input among the tensors of each matmul operator. The weight follows it."""


def with_low_precision_matmuls(workload: Workload, precision: str, linear_layers: Collection[str]) -> Workload:
    """Run the named linear layers and all MoE experts of a bf16 workload in a format of `MATMUL_FORMATS`.

    Raises:
        ConfigurationError: If there are no such layers.
    """
    layers = list(workload.layers)
    for index, layer in enumerate(layers):
        has_experts = any(kernel.op == _GROUPED_MATMUL_OP for kernel in layer.forward_kernels)
        if has_experts or layer.name.partition("#")[0] in linear_layers:
            layers[index] = add_quantization_kernels(replace(layer, matmul_format=precision))
    if not any(layer.matmul_format for layer in layers):
        raise ConfigurationError(
            f"{workload.name} has no inner linear layers to run in {precision}; give another dtype"
        )
    return replace(workload, layers=tuple(layers))


def add_quantization_kernels(layer: Layer, quantize_weights: bool = True) -> Layer:
    """Return the layer with its matmuls in its `matmul_format`, and with the kernels that quantize their operands.

    Args:
        quantize_weights: False if the weights are already stored in that format.
    """
    if layer.matmul_format is None:
        return layer
    element_size = MATMUL_FORMATS[layer.matmul_format]
    forward, backward = (
        [replace(kernel, dtype=layer.matmul_format) if kernel.op in _INPUT_POSITIONS else kernel for kernel in kernels]
        for kernels in (layer.forward_kernels, layer.backward_kernels)
    )
    for matmul in layer.forward_kernels:
        if (position := _INPUT_POSITIONS.get(matmul.op)) is not None:
            forward.insert(0, _quantization_kernel(matmul, position, element_size))
            backward.insert(0, _quantization_kernel(matmul, -1, element_size))
            if quantize_weights:
                forward.insert(0, _quantization_kernel(matmul, position + 1, element_size))
    return with_kernels(layer, forward, backward)


def remove_quantization_kernels(layer: Layer) -> Layer:
    """Return the layer without its quantization kernels, whose sizes change when it is sharded or fused."""
    if layer.matmul_format is None:
        return layer
    forward = [kernel for kernel in layer.forward_kernels if kernel.op != _QUANTIZE_OP]
    return with_kernels(layer, forward, [kernel for kernel in layer.backward_kernels if kernel.op != _QUANTIZE_OP])


def _quantization_kernel(matmul: Kernel, position: int, element_size: float) -> Kernel:
    traffic_per_bf16_byte = 1 + element_size
    fixed, per_sample = tensor_bytes(matmul, position)
    return Kernel(
        op=_QUANTIZE_OP,
        shapes=(matmul.shapes[position],) * 3,
        dtypes=("bfloat16", "uint8", "uint8"),
        flop=(0.0, 0.0),
        nbytes=(fixed * traffic_per_bf16_byte, per_sample * traffic_per_bf16_byte),
        dtype="bf16",
        count=matmul.count,
    )


def with_8bit_adam_state(workload: Workload) -> Workload:
    """Replace a workload's AdamW update with `AdamW8bit` of bitsandbytes: one fused kernel per tensor.

    Each of the two moments takes a byte per element and an fp32 scale per block. Small tensors keep fp32 moments.

    Source: Dettmers et al.: 8-bit optimizers via block-wise quantization (2021, arXiv 2110.02861).
    """
    block_numel = 256
    min_quantized_numel = 4096
    moment_bytes = sum(
        4 * numel if numel < min_quantized_numel else numel + 4 * -(-numel // block_numel)
        for numel in (parameter.numel for parameter in workload.parameters)
    )
    state = 2 * moment_bytes / workload.gradient_bytes
    return replace(
        workload,
        recipe=replace(workload.recipe, optimizer="adamw8bit"),
        optimizer_state=state,
        update_traffic=3 + 2 * state,  # reads the gradient; reads and writes the parameter and its state
        update_kernels=len(workload.parameters),
        update_operations=(),
        memory=workload.memory and replace(workload.memory, update=0),
    )
