"""Traces a step of the task `causal-lm` without loading its weights."""

from __future__ import annotations

from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.common.errors import UntraceableTaskError
from geartrain.common.torch_compat.autocast import meta_autocast
from geartrain.core.model.analysis.tp_analysis import is_linear
from geartrain.core.task.batch import Batch
from geartrain.core.task.definition import Task
from geartrain.core.task.large_model import should_load_lazily
from geartrain.core.task.meta_model import build_meta_model
from geartrain.simulator.models.tracing.lora import with_4bit_weights
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.simulator.models.workload_cache import cached_if_registered
from geartrain.simulator.workload.spec import Workload


def trace_causal_lm(task: Task, seed: int) -> Workload:
    """Return the costs of a step, with frozen weights at their stored size.

    Raises:
        UntraceableTaskError: If the model is large or quantized, and does not run on meta tensors.
    """
    return cached_if_registered(task, "meta step", partial(_trace, task, seed))


def _trace(task: Task, seed: int) -> Workload:
    try:
        workload = task_workload(_MetaTask(task), seed)
    except UntraceableTaskError:
        if task.quantized or should_load_lazily(task):
            raise
        return task_workload(task, seed)
    if task.quantized:
        return with_4bit_weights(workload, _quantized_weights(build_meta_model(task)), "nf4")
    return workload


class _MetaTask(Task):
    """Runs the step of a `CausalLM` on meta tensors, also with mixed precision and packed documents."""

    def __init__(self, task: Task) -> None:
        self._task = task
        self.name = task.name
        self.source = task.source

    def build_model(self, seed: int) -> nn.Module:
        return build_meta_model(self._task, seed)

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return self._task.build_optimizer(model)

    def example_batch(self, num_samples: int) -> Batch:
        return self._task.example_batch(num_samples)

    def batch_loss(self, model: nn.Module, batch: Batch) -> Tensor:
        inputs = dict(batch.data)
        if "position_ids" in inputs:  # Transformers would read their values to build this mask
            samples, length = inputs["input_ids"].shape
            inputs["attention_mask"] = inputs["input_ids"].new_ones((samples, 1, length, length), dtype=torch.bool)
        with meta_autocast(self._task.autocast):
            loss: Tensor = model(**inputs, use_cache=False).loss
        return loss


def _quantized_weights(model: Any) -> set[str]:
    """Return the weights that Transformers quantizes, by their names in a workload."""
    output_layers = set(model.get_output_embeddings().modules())
    names = set()
    for name, layer in model.named_modules():
        if is_linear(layer) and not layer.weight.requires_grad and layer not in output_layers:
            names.add(f"{name.removesuffix('.base_layer')}.weight")
    return names
