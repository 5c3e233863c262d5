"""`ModelPreset`, a named built-in model for performance prediction, with its expected parameter count."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from geartrain.common.errors import ConfigurationError
from geartrain.core.task.meta_model import SkipInitMode
from geartrain.simulator.capture.trace_errors import explain_trace_errors
from geartrain.simulator.models.model_trace import ModelTrace
from geartrain.simulator.models.tracing.meta_device import FusedDropoutMode
from geartrain.simulator.models.tracing.traceable_model import Model, record_trace
from geartrain.simulator.models.tracing.tracer import OptimizerFactory
from geartrain.simulator.models.workload_options import WorkloadOptions, resolve_model_options, resolve_preset_options
from geartrain.simulator.workload.spec import Workload
from geartrain.simulator.workload.transforms import with_zipf_embedding_lookups

EMBEDDING_SKEW_OPTION = "skew"
"""Name of the option for the Zipf exponent of embedding lookups. It affects no shapes."""


@dataclass(frozen=True, kw_only=True)
class ModelPreset:
    """A built-in model with the example input, loss and optimizer needed to trace its training step.

    Attributes:
        model: Model factory. It is called on the meta device and allocates nothing.
        example_input: Factory for the input or inputs of one sample.
        num_parameters: Published parameter count, checked after tracing; None if unknown.
        source: Source of the definition, and the sample size.
        loss: Function from the model's output to a scalar.
        optimizer: Optimizer factory. Defaults to SGD with momentum.
        options: Model-specific options with their defaults. A tuple lists the allowed values, default first. All except
            `EMBEDDING_SKEW_OPTION` are passed to `model` and `example_input` as keywords.
        is_transformer: Whether the model defaults to mixed precision and fused attention where the device has them.
        repeat_blocks: Whether nothing runs between its blocks, so that identical ones need to be traced only once.
        model_type: See `TrainingRecipe`.
    """

    model: Callable[..., nn.Module]
    example_input: Callable[..., Tensor | tuple[Tensor, ...]]
    num_parameters: int | None
    source: str
    loss: Callable[[Any], Tensor]
    optimizer: OptimizerFactory | None = None
    options: Mapping[str, Any] = field(default_factory=dict)
    is_transformer: bool = False
    repeat_blocks: bool = False
    model_type: str = ""

    def workload(self, name: str, options: WorkloadOptions | None = None) -> Workload:
        """Trace one training step as workload `name`. This takes under ten seconds and no tensor memory."""
        options = resolve_preset_options(
            name, options or WorkloadOptions(), self.options, is_transformer=self.is_transformer
        )
        return self.trace(name, options).workload(name, options)

    def trace(self, name: str, options: WorkloadOptions) -> ModelTrace:
        """Run one training step of the model, which error messages call `name`."""
        options = resolve_preset_options(name, options, self.options, is_transformer=self.is_transformer)
        model_options: dict[str, Any] = dict(options.model_options)
        skew = model_options.pop(EMBEDDING_SKEW_OPTION, 0.0)
        with explain_trace_errors(name), torch.device("meta"), SkipInitMode():
            module = self.model(**model_options)
            example = self.example_input(**model_options)
        if self.num_parameters is not None and options.model_options == resolve_model_options(name, {}, self.options):
            # A mismatch is a bug in the model definition, not a user error.
            count = sum(parameter.numel() for parameter in module.parameters())
            assert count == self.num_parameters, f"{name}: {count} != {self.num_parameters}"
        inputs = example if isinstance(example, tuple) else (example,)
        model = Model(module=module, inputs=inputs, loss=self.loss, optimizer=self.optimizer)
        with FusedDropoutMode() if self.is_transformer else nullcontext():
            trace = record_trace(model, options, name=name, source=self.source, repeat_blocks=self.repeat_blocks)
        recipe = replace(trace.step.recipe, model_type=self.model_type, model_options=model_options)
        if "text_len" in model_options:  # a sample is an image or a clip, whatever text comes with it
            recipe = replace(recipe, seq_len=0)
        step = replace(trace.step, recipe=recipe)
        return replace(trace, step=with_zipf_embedding_lookups(step, skew) if skew else step)


def classification_loss(logits: Tensor) -> Tensor:
    """Return the cross-entropy of logits of shape `(..., classes)` against dummy labels."""
    rows = logits.flatten(0, -2)
    return F.cross_entropy(rows, rows.new_empty(len(rows), dtype=torch.long))


def language_model_loss(logits: Tensor) -> Tensor:
    """Return the cross-entropy of logits `(batch, seq_len, vocab_size)` in fp32, as Transformers and autocast do."""
    return classification_loss(logits.float())


def example_image(size: int = 224) -> Callable[[], Tensor]:
    """Return a factory for an example image of shape `(1, 3, size, size)`."""
    return lambda: torch.empty(1, 3, size, size)


def check_seq_len(seq_len: int, num_positions: int | None, source: str) -> None:
    """Raise `ConfigurationError` if a sequence is longer than the model's table of positions. None means no table."""
    if num_positions is not None and seq_len > num_positions:
        raise ConfigurationError(
            "seq_len={} is too long: the model has only {} positions ({})\n  give at most {}",
            seq_len,
            f"{num_positions:,}",
            source,
            num_positions,
        )


def example_tokens(seq_len: int, **unused_options: Any) -> Tensor:
    """Return example token ids of shape `(1, seq_len)`, ignoring other model options."""
    return torch.empty(1, seq_len, dtype=torch.long)
