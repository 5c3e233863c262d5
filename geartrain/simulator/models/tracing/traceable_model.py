"""`Model` bundles a module with its inputs, loss and optimizer, for tracing into a workload."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.common.errors import ConfigurationError, TaskError
from geartrain.common.torch_compat.autocast import meta_autocast
from geartrain.simulator.capture.trace_errors import explain_trace_errors
from geartrain.simulator.models.model_trace import ModelTrace, traced_options
from geartrain.simulator.models.tracing.lora import apply_lora, linear_layer_names, with_4bit_weights
from geartrain.simulator.models.tracing.meta_device import copy_to_meta
from geartrain.simulator.models.tracing.repeated_blocks import (
    copy_without_repeats,
    find_repeated_blocks,
)
from geartrain.simulator.models.tracing.tracer import (
    OptimizerFactory,
    meta_batch,
    module_blocks,
    module_tp_analysis,
    trace_step,
)
from geartrain.simulator.models.workload_options import WorkloadOptions
from geartrain.simulator.workload.spec import Layer, Workload


@dataclass(frozen=True, kw_only=True)
class Model:
    """A module with the inputs, loss and optimizer of its training step.

    Return one from the function named by `--workload path/to/file.py:function`. Tensor values are ignored, so the
    module may be on the meta device.

        Model(module=nn.Linear(4, 2), inputs=[torch.empty(1, 4)], loss=lambda out: out.sum())

    Args:
        module: Module to train.
        inputs: Example arguments of its forward, with any batch size along dim 0.
        loss: Function from the module's output to a scalar.
        optimizer: Function from parameters to an optimizer. Defaults to SGD with momentum.
    """

    module: nn.Module
    inputs: Sequence[Tensor]
    loss: Callable[[Any], Tensor]
    optimizer: OptimizerFactory | None = None


def sgd(params: Any) -> torch.optim.Optimizer:
    """Create a multi-tensor (foreach) SGD optimizer."""
    return torch.optim.SGD(params, lr=0.1, foreach=True)


def sgd_with_momentum(params: Any) -> torch.optim.Optimizer:
    """Create a multi-tensor (foreach) SGD optimizer with momentum."""
    return torch.optim.SGD(params, lr=0.1, momentum=0.9, foreach=True)


def adamw(params: Any) -> torch.optim.Optimizer:
    """Create a multi-tensor (foreach) AdamW optimizer."""
    return torch.optim.AdamW(params, lr=1e-4, foreach=True)


_OPTIMIZERS: Mapping[str, OptimizerFactory] = {
    "sgd": sgd,
    "momentum": sgd_with_momentum,
    "adamw": adamw,
}
_HALF_DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16}


def trace_model(model: Model, options: WorkloadOptions, *, name: str, source: str) -> Workload:
    """Trace a model's step costs with the given dtype, optimizer and checkpointing. A meta model needs no memory."""
    return record_trace(model, options, name=name, source=source).workload(name, options)


def record_trace(
    model: Model, options: WorkloadOptions, *, name: str, source: str, repeat_blocks: bool = False
) -> ModelTrace:
    """Run a training step on a meta copy of a model.

    Args:
        model: Model to trace.
        options: Workload options. Model-specific ones are ignored.
        name, source: Name and source of the workload.
        repeat_blocks: Whether to trace identical blocks only once. Nothing may run between the blocks.
    """
    if options.lora and options.lora.prepare_for_kbit and not str(options.dtype).endswith("_mixed"):
        raise ConfigurationError(
            f"prepare_for_kbit=true keeps fp32 weights, unlike dtype={options.dtype or 'fp32'}; "
            "give dtype=bf16_mixed or fp16_mixed"
        )
    record = partial(_record_trace, model, traced_options(options), name, source)
    if repeat_blocks:
        with suppress(TaskError):  # the blocks do not simply pass one hidden state along
            return record(find_repeated_blocks(model.module))
    return record({})


def _record_trace(
    model: Model, options: WorkloadOptions, name: str, source: str, traced_as: Mapping[str, str]
) -> ModelTrace:
    dtype, is_mixed, _ = (options.dtype or "").partition("_mixed")
    half = _HALF_DTYPES.get(dtype)
    model = replace(model, module=copy_without_repeats(model.module, traced_as))
    # Parallel layouts divide the model as it is before it gets adapters, and cast it.
    plain = replace(model, module=copy_to_meta(model.module))
    if half:
        plain = _cast_model(plain, half)
    with explain_trace_errors(name):
        tp_pairs, sequence_blocks = module_tp_analysis(plain.module, plain.inputs)
        blocks = module_blocks(plain.module, plain.inputs)
    linear_layers = tuple(linear_layer_names(plain.module)[:-1])
    if options.lora or not is_mixed:  # a frozen model is loaded in 16 bits
        model = plain
    adapter_dtype = half if half and not is_mixed else torch.float32
    quantized = apply_lora(model.module, options.lora, adapter_dtype) if options.lora else set()

    def step(module: nn.Module, samples: int) -> Tensor:
        with meta_autocast(half if is_mixed else None):
            return model.loss(module(*(meta_batch(example, samples) for example in model.inputs)))

    optimizer = _OPTIMIZERS[options.optimizer] if options.optimizer else model.optimizer
    try:
        workload = trace_step(model.module, step, name=name, source=source, optimizer=optimizer, all_peaks=True)
    except TaskError as error:
        if options.lora is None or options.lora.targets:
            raise
        raise TaskError(f"{error}\n  it runs without PEFT's adapters; select fewer, like lora_targets=q+v") from error
    layers = tuple(_mark_attention_recomputation(layer) for layer in workload.layers)
    workload = replace(workload, layers=layers, blocks=blocks, tp_pairs=tp_pairs, sequence_blocks=sequence_blocks)
    if is_mixed:
        workload = replace(workload, dtype=dtype, gradient_dtype=workload.dtype, autocast=True)
    if options.lora and quantized:
        workload = with_4bit_weights(workload, quantized, options.lora.quantizer)
    if traced_as and workload.memory:  # these hold only for the blocks that ran
        memory = replace(workload.memory, forward=(), backward_fresh=(), backward_kept=())
        workload = replace(workload, memory=memory, update_operations=())
    return ModelTrace(workload, traced_as, linear_layers)


def _cast_model(model: Model, dtype: torch.dtype) -> Model:
    """Cast the module and its inputs. Unlike with `Module.to` alone, buffers that modules share stay shared."""
    cast = cache(lambda tensor: tensor.to(dtype) if tensor.is_floating_point() else tensor)
    for module in model.module.modules():
        for name, buffer in module.named_buffers(recurse=False):
            setattr(module, name, cast(buffer))
    return replace(model, module=model.module.to(dtype), inputs=[cast(tensor) for tensor in model.inputs])


def _mark_attention_recomputation(layer: Layer) -> Layer:
    """Mark the attention scores that FlashAttention's backward recomputes, so that MFU excludes their FLOPs.

    They are one of the five matmuls of that backward pass.
    """
    flop = sum(
        kernel.count * kernel.flop[1] / 5 for kernel in layer.backward_kernels if "attention_backward" in kernel.op
    )
    return replace(layer, recomputed_flop=flop) if flop else layer
