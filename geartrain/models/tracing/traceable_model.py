"""`Model` bundles a module with its inputs, loss and optimizer, for tracing into a workload."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.models.tracing.tracer import OptimizerFactory, module_blocks, module_tp_analysis, trace_workload
from geartrain.models.workload_options import WorkloadOptions
from geartrain.perf.workload.spec import Layer, Workload
from geartrain.perf.workload.transforms import with_activation_checkpointing, with_dtype, with_master_weights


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


_OPTIMIZERS: Mapping[str, OptimizerFactory] = {"sgd": sgd, "momentum": sgd_with_momentum, "adamw": adamw}
_HALF_DTYPES = {"bf16": torch.bfloat16, "bf16_mixed": torch.bfloat16, "fp16": torch.float16}


def trace_model(model: Model, options: WorkloadOptions, *, name: str, source: str) -> Workload:
    """Trace a model's step costs with the given dtype, optimizer and checkpointing. A meta model needs no memory.

    Args:
        model: Model to trace. Its module is cast in place if a 16-bit dtype is requested.
        options: Workload options. Model-specific ones are ignored.
        name, source: Name and source of the workload.
    """
    module, inputs = model.module, list(model.inputs)
    dtype = _HALF_DTYPES.get(options.dtype or "")
    if dtype is not None:
        module = module.to(dtype)
        inputs = [tensor.to(dtype) if tensor.is_floating_point() else tensor for tensor in inputs]
    optimizer = _OPTIMIZERS[options.optimizer] if options.optimizer else model.optimizer
    workload = trace_workload(module, inputs, model.loss, name=name, source=source, optimizer=optimizer)
    layers = tuple(_mark_attention_recomputation(layer) for layer in workload.layers)
    tp_pairs, sequence_blocks = module_tp_analysis(module, inputs)
    workload = replace(
        workload,
        layers=layers,
        blocks=module_blocks(module, inputs),
        tp_pairs=tp_pairs,
        sequence_blocks=sequence_blocks,
    )
    if options.dtype == "bf16_mixed":
        workload = with_master_weights(workload)
    elif options.dtype == "tf32":
        workload = with_dtype(workload, "tf32")
    return with_activation_checkpointing(workload, options.activation_checkpoint)


def _mark_attention_recomputation(layer: Layer) -> Layer:
    """Mark the attention scores that FlashAttention's backward recomputes, so that MFU excludes their FLOPs.

    They are one of the five matmuls of that backward pass.
    """
    flop = sum(
        kernel.count * kernel.flop[1] / 5
        for kernel in layer.backward_kernels
        if "flash_attention_backward" in kernel.op
    )
    return replace(layer, recomputed_flop=flop) if flop else layer
